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

from dry_run import costs, host, operations, timeline, workloads
from dry_run.operations import Operation
from dry_run.single_script import TASKS

SLOW_LINK = 12e9  # bytes per second between two GPUs on PCIe
_DEADLINE_SECONDS = 3600
_TORCHRUN = "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"

# By task and number of GPUs
_PEAKS = {("lora", 2): Target(10.2), ("lora", 4): Target(7)}
_HELPER_PEAKS = {("lora", 2): Target(8.1)}
# By task and link, on 2 GPUs
_SPEEDS = {
    ("lora", costs.NVLINK): TimeTarget(1.9),
    ("lora", SLOW_LINK): TimeTarget(1.48),
    ("denoising-14b", costs.NVLINK): TimeTarget(1.9),
    ("denoising-14b", SLOW_LINK): TimeTarget(1.18),
    ("padded", costs.NVLINK): TimeTarget(1.89),
}


class Measured(NamedTuple):
    step: list[Operation]  # with the least time of the host that was seen before each launch
    peak: int
    helper_peak: int

    @property
    def host_seconds(self) -> float:
        return sum(x.host_seconds for x in self.step)

    def seconds(self, host_factor: float) -> float:
        (rank,) = timeline.replay([operations.with_kernel(self.step, "cudnn")], host_factor)
        return rank.seconds

    def seconds_without_python(self) -> float:
        return self._replace(step=host.evenly(self.step)).seconds(1)


def measure(
    task: str,
    layers: int | None,
    split: str = "",
    launcher: tuple[str, ...] = (),
    link: float = costs.NVLINK,
) -> Measured:
    """Without `layers`, the model has the task's own depth."""
    with tempfile.TemporaryDirectory() as folder:
        variables = os.environ | build.variables_of_run(folder)
        variables |= mock_gpu.settings(
            without_values=1, longest_index=workloads.LONGEST_INDEX, link=link
        )
        variables["SEQSYNC_SPLIT"] = split
        depth = layers or TASKS[task].model.layers
        if split and depth < TASKS["lora"].model.layers:  # So few layers might run whole.
            variables["SEQSYNC_SPLIT_ABOVE"] = "0"
        output = Path(folder, "result")
        script = "-m", "dry_run.single_script", task, str(depth), output
        command = [sys.executable, *launcher, *script]
        subprocess.run(command, env=variables, check=True, timeout=_DEADLINE_SECONDS)
        steps, *peaks = pickle.loads(output.read_bytes())
    alike = [step for step in steps if len(step) == len(steps[-1])]
    step = []
    for position, (first, *others) in enumerate(zip(*alike, strict=True)):
        host_seconds = min(x.host_seconds for x in (first, *others))
        operation = first._replace(host_seconds=host_seconds)
        step.append(_over(link, operation, position) if first.transfer else operation)
    return Measured(step, *peaks)


def _over(link: float, operation: Operation, position: int) -> Operation:
    """Prices a transfer for this `link`, and lets it wait for no other rank."""
    seconds = costs.TRANSFER_SECONDS + operation.transfer.nvlink / link
    return operation._replace(
        cost=operation.cost._replace(seconds=seconds),
        transfer=operation.transfer._replace(meetings=[(position,)]),
    )


def run(name: str, layers: int | None = None) -> Iterator[dict]:
    """Yields the rows. The targets hold without `layers`."""

    def row(title: str, value: float, unit: str, target: object = None, **options: bool) -> dict:
        return exact_row(f"{name}: {title}", value, unit, None if layers else target, **options)

    def speed_rows(task: str, plain: Measured, split: Measured, link: float) -> Iterator[dict]:
        title = f"{task} on 2 GPUs at {link / 1e9:.0f} GB/s"
        speed = plain.seconds_without_python() / split.seconds_without_python()
        target = _SPEEDS.get((task, link))
        yield row(f"{title}, speed without Python", speed, "ratio", target, is_minimum=True)
        sent = sum(x.size for x in split.step if x.cost.kind == "broadcast")
        yield row(f"{title}, broadcasts", sent / 1e9, "GB")

    for task in TASKS:
        plain = measure(task, layers)
        factors = host.factors([plain.step])
        is_small_wan = task in ("lora", "denoising")
        yield row(f"{task}, peak on one GPU", plain.peak / 2**30, "GiB")
        for gpus in (2, 4) if is_small_wan else (2,):
            split = measure(task, layers, f"single:{gpus}")
            title = f"{task} on {gpus} GPUs"
            yield row(f"{title}, peak", split.peak / 2**30, "GiB", _PEAKS.get((task, gpus)))
            target = _HELPER_PEAKS.get((task, gpus))
            yield row(f"{title}, a helper's peak", split.helper_peak / 2**30, "GiB", target)
            for speed, factor in factors.items():
                share = split.seconds(factor) / plain.seconds(factor)
                target = TimeTarget(1 / 1.8) if gpus == 2 and is_small_wan else None
                yield row(f"{title}, {speed} host, step over plain", share, "ratio", target)
            over_plain = split.host_seconds / plain.host_seconds
            yield row(f"{title}, CPU time over plain", over_plain, "ratio")
            if gpus == 2:
                yield from speed_rows(task, plain, split, costs.NVLINK)
            if (task, gpus) == ("lora", 2):
                of_turn = measure(task, layers, "2", _TORCHRUN).host_seconds / 2
                over_turn = split.host_seconds / of_turn
                yield row(
                    f"{title}, CPU time over a turn of DDP", over_turn, "ratio", TimeTarget(1.2)
                )
        if (task, SLOW_LINK) in _SPEEDS:
            split = measure(task, layers, "single:2", link=SLOW_LINK)
            yield from speed_rows(task, plain, split, SLOW_LINK)
