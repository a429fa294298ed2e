"""A script for one GPU under SEQSYNC_SPLIT=single, beside its plain run and a turn under DDP.

Only the script's process is traced. Its helpers run the same kernels on as many tokens.
"""

import os
import pickle
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import mock_gpu
from mock_gpu import build
from result_rows import Target, TimeTarget, exact_row

from dry_run import host, operations, timeline, workloads
from dry_run.operations import Operation

LAYERS = 30
_DEADLINE_SECONDS = 3600
_TORCHRUN = "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"


class Measured(NamedTuple):
    step: list[Operation]  # with the least time of the host that was seen before each launch
    peak: int

    @property
    def host_seconds(self) -> float:
        return sum(x.host_seconds for x in self.step)

    def seconds(self, host_factor: float) -> float:
        (rank,) = timeline.replay([operations.with_kernel(self.step, "cudnn")], host_factor)
        return rank.seconds


def measure(task: str, layers: int, split: str = "", launcher: tuple[str, ...] = ()) -> Measured:
    with tempfile.TemporaryDirectory() as folder:
        variables = os.environ | build.variables_of_run(folder)
        variables |= mock_gpu.settings(without_values=1, longest_index=workloads.LONGEST_INDEX)
        variables["SEQSYNC_SPLIT"] = split
        if split and layers < LAYERS:  # So few layers might run whole.
            variables["SEQSYNC_SPLIT_ABOVE"] = "0"
        output = Path(folder, "result")
        script = "-m", "dry_run.single_script", task, str(layers), output
        command = [sys.executable, *launcher, *script]
        subprocess.run(command, env=variables, check=True, timeout=_DEADLINE_SECONDS)
        steps, peak = pickle.loads(output.read_bytes())
    alike = [step for step in steps if len(step) == len(steps[-1])]
    step = []
    for position, (first, *others) in enumerate(zip(*alike, strict=True)):
        host_seconds = min(x.host_seconds for x in (first, *others))
        transfer = first.transfer and first.transfer._replace(meetings=[(position,)])  # no wait
        step.append(first._replace(host_seconds=host_seconds, transfer=transfer))
    return Measured(step, peak)


def run(name: str, layers: int | None = None) -> Iterator[dict]:
    """Yields the rows. The targets hold for the real depth."""

    def row(title: str, value: float, unit: str, target: object = None) -> dict:
        return exact_row(f"{name}: {title}", value, unit, None if layers else target)

    depth = layers or LAYERS
    peak_targets = {("lora", 2): Target(10.2), ("lora", 4): Target(7)}
    for task in "lora", "denoising":
        plain = measure(task, depth)
        factors = host.factors([plain.step])
        yield row(f"{task}, peak on one GPU", plain.peak / 2**30, "GiB")
        for gpus in 2, 4:
            split = measure(task, depth, f"single:{gpus}")
            title = f"{task} on {gpus} GPUs"
            yield row(f"{title}, peak", split.peak / 2**30, "GiB", peak_targets.get((task, gpus)))
            for speed, factor in factors.items():
                share = split.seconds(factor) / plain.seconds(factor)
                target = TimeTarget(1 / 1.8) if gpus == 2 else None
                yield row(f"{title}, {speed} host, step over plain", share, "ratio", target)
            over_plain = split.host_seconds / plain.host_seconds
            yield row(f"{title}, CPU time over plain", over_plain, "ratio")
            if (task, gpus) == ("lora", 2):
                of_turn = measure(task, depth, "2", _TORCHRUN).host_seconds / 2
                over_turn = split.host_seconds / of_turn
                yield row(
                    f"{title}, CPU time over a turn of DDP", over_turn, "ratio", TimeTarget(1.2)
                )
