"""Runs a function on ranks that have GPUs. For mock ones, the caller must have loaded the mock."""

import importlib
import os
import tempfile
from pathlib import Path

import conftest
import mock_gpu
import pytest
import real_gpu
from mock_gpu import build

REAL_SECONDS = 200  # so that a hang leaves time for other tests
_USES_OF_MOCK = {  # every function of mock_gpu leads to one of these
    "_library": "their counters, trace or controls",
    "settings": "their settings",
    "nccl_bytes": "their model of NCCL's memory",
    "planted_faults": "their findings",
}


def prepare_to_fork():
    """PyTorch refuses CUDA in a child once the parent has asked the runtime for its devices."""
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"
    if real_gpu.found():
        os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(real_gpu.found())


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


def run_on_real_gpus(function, *arguments, env=(), imports=(), synchronizes=True, **options):
    """Like `run_on_gpus`. It skips the test if that sets, observes or controls the mock."""
    for variables in env if isinstance(env, list) else [env]:
        real_gpu.skip_if_mock_is_set(variables)
    for name in imports:
        importlib.import_module(name)

    def main():
        rank = int(os.environ["RANK"])
        gpus = len(real_gpu.found())
        os.environ["LOCAL_RANK"] = str(rank % gpus)
        os.environ.update(env[rank] if isinstance(env, list) else env)
        if int(os.environ["WORLD_SIZE"]) > gpus:
            real_gpu.share_gpus()
        for name, need in _USES_OF_MOCK.items():
            setattr(mock_gpu, name, lambda *_, need=need, **__: real_gpu.skip_for_mock(need))
        return _on_own_gpu(function, arguments, synchronizes)

    with tempfile.TemporaryDirectory(prefix="real-gpu-") as folder:
        return conftest.run_ranks(Path(folder), main, seconds=REAL_SECONDS, **options)


def _on_own_gpu(function, arguments, synchronizes):
    import torch

    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    torch.manual_seed(0)
    result = function(*arguments)
    if synchronizes:
        torch.cuda.synchronize()
    return result
