"""The jobs of the dry run, and the rows that have targets."""

import dataclasses

from result_rows import exact_row

from dry_run import costs
from dry_run.figures import measure
from dry_run.models import HunyuanVideo, Llama, Wan
from dry_run.ranks import Job

TOKENS = 131072
JOBS = {
    "llama": ("Llama 8B, one document of 128k, 8 GPUs", Job(Llama([[TOKENS]]), 8)),
    "packed": ("Llama 8B, 16 packed documents of 8k, 8 GPUs", Job(Llama([[8192] * 16]), 8)),
    "wan": ("Wan 14B, 21 x 45 x 80 tokens, 8 GPUs", Job(Wan(), 8)),
    "llama-64": ("Llama 8B, one document of 128k, 64 GPUs", Job(Llama([[TOKENS]]), 64)),
    "wan-64": ("Wan 14B, 21 x 45 x 80 tokens, 64 GPUs", Job(Wan(), 64, depths=(1,))),
    "padded": ("Llama 8B, 2 padded rows of 16k, 2 GPUs", Job(Llama([[16384], [10000]]), 2)),
    "hunyuan": ("HunyuanVideo with a padded prompt, 2 GPUs", Job(HunyuanVideo(), 2)),
    "buckets": (
        "Llama 8B without FSDP2, 8 GPUs",
        Job(Llama([[TOKENS]]), 8, has_fsdp=False, depths=(3, 4)),
    ),
}
OVER_ULYSSES = {"llama": 1.05, "packed": 0.95, "wan": 1.05, "llama-64": 0.7}


def run(name, title, job):
    """Prints the figures of a job, and returns them as rows."""
    sides = {"seqsync": measure(job)}
    if len(job.depths) == 1:
        return _targets(name, *sides.values())
    if name in OVER_ULYSSES:
        ranks = max(n for n in range(1, job.ranks + 1) if job.model.heads % n == 0)
        ulysses = dataclasses.replace(job, ranks=ranks, is_ulysses=True)
        sides[f"Ulysses on {ranks}"] = measure(ulysses)
    _print_table(title, sides)
    rows = [
        exact_row(f"{name}, {side}: {label}", value, unit)
        for side, figures in sides.items()
        for label, value, unit in _details(figures)
    ]
    return rows + _targets(name, *sides.values())


def _details(figures):
    step = figures.step
    return [
        ("estimated step", step["seconds"], "s"),
        ("attention", sum(step[kernel] for kernel in costs.ATTENTION), "s"),
        ("products", step["products"], "s"),
        ("other kernels", step["memory"], "s"),
        ("transfers without overlap, and other ranks", max(step["seconds"] - step["busy"], 0), "s"),
        ("kernel launches", step["launches"], "launches"),
        ("waits of the host", step["waits"], "waits"),
        ("collectives, and batches of sends", step["collectives"], "calls"),
        ("all-to-alls", step["all-to-all"], "calls"),
        ("bytes on NVLink", step["nvlink"] / 1e9, "GB"),
        ("bytes on the network", step["network"] / 1e9, "GB"),
        ("peak memory", step["peak"] / 2**30, "GiB"),
        ("tokens of the fullest rank over the mean", figures.fullest, "ratio"),
        ("the same in the first step", figures.fullest_at_first, "ratio"),
    ]


def _targets(name, own, ulysses=None):
    rows = []
    if ulysses:
        ratio = own.step["seconds"] / ulysses.step["seconds"]
        rows.append(exact_row("estimated step over Ulysses'", ratio, "ratio", OVER_ULYSSES[name]))
    if name == "wan":
        rows.append(exact_row("all-to-alls of a layer", own.layer["all-to-all"], "calls", 6))
    if name in ("wan", "wan-64"):
        rows.append(
            exact_row("tokens of the fullest rank over the mean", own.fullest, "ratio", 1.01)
        )
    if name == "padded":
        rows.append(exact_row("waits of the host in a step", own.step["waits"], "waits", 8))
    if name == "hunyuan":
        rows.append(
            exact_row("waits of the host in each block", own.layer["waits"] / 3, "waits", 0)
        )
    if name == "buckets":
        share = 100 * own.step["overlapped"] / own.step["all-reduce bytes"]
        rows.append(
            exact_row("bytes that overlap with computation", share, "%", 80, is_minimum=True)
        )
    return [each | {"name": f"{name}: {each['name']}"} for each in rows]


def _print_table(title, sides):
    print(f"\n{title:56}" + "".join(f"{side:>16}" for side in sides))
    kernels = (", ".join(figures.kernels) or "math" for figures in sides.values())
    print(f"  {'attention kernel':54}" + "".join(f"{each:>16}" for each in kernels))
    for line in zip(*map(_details, sides.values()), strict=True):
        label, _, unit = line[0]
        is_count = unit in ("launches", "waits", "calls")
        values = "".join(f"{value:16.{0 if is_count else 2}f}" for _, value, _ in line)
        print(f"  {label if is_count else f'{label}, {unit}':54}{values}")
    for text in sides["seqsync"].warnings:
        print(f"  warning: {text}")
