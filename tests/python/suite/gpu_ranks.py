"""Runs a function on ranks that have a mock GPU each. The calling process must have the mock."""

import importlib
import os
import tempfile
from pathlib import Path

import conftest
import mock_gpu
import pytest
from mock_gpu import build


def prepare_to_fork():
    """PyTorch refuses CUDA in a child once the parent has asked the runtime for its devices."""
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"


def run_on_gpus(function, *arguments, env=(), imports=(), synchronizes=True, **options):
    """Like the fixture `ranks`, but it also fails if the mock has found a fault.

    Args:
        env: Variables of the ranks, such as `mock_gpu.settings(capability=80)`. A list has those
            of each rank.
        imports: Modules to import once, before the fork.
        synchronizes: Whether each rank waits for its GPU at the end, which a hung one cannot.
    """
    prepare_to_fork()
    for name in imports:
        importlib.import_module(name)
    with tempfile.TemporaryDirectory(prefix="mock-gpu-") as folder:
        variables = build.variables_of_run(folder)

        def main():
            rank = int(os.environ["RANK"])
            os.environ.update(variables, LOCAL_RANK=str(rank % mock_gpu.DEVICES))
            os.environ.update(mock_gpu.settings(node=int(os.environ["TEST_NODE"])))
            os.environ.update(env[rank] if isinstance(env, list) else env)
            return _on_own_gpu(function, arguments, synchronizes)

        try:
            return conftest.run_ranks(Path(folder), main, **options)
        finally:
            findings = Path(variables["MOCK_GPU_FINDINGS"])
            if findings.exists():
                pytest.fail(f"the mock GPUs have found:\n{findings.read_text()}", pytrace=False)


def _on_own_gpu(function, arguments, synchronizes):
    import torch

    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    torch.manual_seed(0)
    result = function(*arguments)
    if synchronizes:
        torch.cuda.synchronize()
    return result
