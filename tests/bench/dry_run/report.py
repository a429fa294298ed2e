"""The jobs of the dry run, and the rows that have targets."""

import dataclasses
import math
import random

from result_rows import Target, TimeTarget, exact_row

from dry_run import host, operations, ranks, steady
from dry_run.figures import Figures
from dry_run.models import HunyuanVideo, Llama, Wan
from dry_run.ranks import Job

K = 1024
PLAIN_TOKENS = 8 * K  # of the call that defines the hosts, whose work hardly depends on the length


def documents(steps):
    """Returns batches of one document. All ranks of Ulysses can take as many of its tokens."""
    draw = random.Random(0)
    return [[[draw.randrange(96 * K, 128 * K, 64)]] for _ in range(steps)]


def packs(steps, tokens, draw_length):
    """Returns batches of one row, whose last document is cut to fit."""
    draw = random.Random(0)
    batches = []
    for _ in range(steps):
        row = []
        while room := tokens - sum(row):
            row.append(min(math.ceil(draw_length(draw)), room))
        batches.append([row])
    return batches


JOBS = {
    "llama": ("Llama 8B, a document of 96k to 128k, 8 GPUs", Job(Llama(), documents(5), 8)),
    "packed": (
        "Llama 8B, documents of 4k to 12k in 128k, 8 GPUs",
        Job(Llama(), packs(5, 128 * K, lambda draw: draw.uniform(4 * K, 12 * K)), 8),
    ),
    "mixed": (
        "Llama 8B, documents of mixed lengths in 32k, 8 GPUs",
        Job(Llama(), packs(10, 32 * K, lambda draw: draw.lognormvariate(math.log(K), 1.2)), 8),
    ),
    "wan": ("Wan 14B, 17 to 21 frames of 45 x 80, 8 GPUs", Job(Wan(), [20, 18, 21, 17], 8)),
    "padded": (
        "Llama 8B, 2 padded rows of up to 16k, 2 GPUs",
        Job(Llama(), [[[16 * K - 900 * i], [10000 - 700 * i]] for i in range(5)], 2),
    ),
    "hunyuan": (
        "2 layers of HunyuanVideo, a padded prompt, 2 GPUs",
        Job(HunyuanVideo(layers=2), [31, 29, 33, 27], 2, depth=2),
    ),
    "buckets": ("Llama 8B without FSDP2, 8 GPUs", Job(Llama(), documents(4), 8, has_fsdp=False)),
}
OVER_ULYSSES = {
    "llama": TimeTarget(1.05),
    "packed": TimeTarget(0.95),
    "mixed": None,
    "wan": TimeTarget(1.05),
}


def run(name, title, job, run_job):
    """Prints the figures of a job, and returns them as rows. `run_job` is like `ranks.run`."""
    factors = _host_factors(job, run_job)
    own = Figures(job, run_job(job))
    sides = {"seqsync": own}
    if name in OVER_ULYSSES:
        job = dataclasses.replace(job, ulysses_ranks=math.gcd(job.ranks, job.model.heads))
        sides["Ulysses"] = Figures(job, run_job(job))
    details = {side: _details(figures, factors) for side, figures in sides.items()}
    _print_table(title, sides, details)
    rows = [
        exact_row(f"{name}, {side}: {label}", value, unit)
        for side, lines in details.items()
        for label, (value, unit) in lines.items()
    ]
    if name in OVER_ULYSSES:
        rows += _named(name, _comparisons(name, sides, details, factors["fast"]))
    rows.append(steady.row(name, sum(each.early_work for each in own.runs)))
    return rows + _named(name, _targets(name, own, factors["fast"]))


def _host_factors(job, run_job):
    batch, _ = job.model.longest_batch(PLAIN_TOKENS)
    job = dataclasses.replace(job, batches=[batch] * 3, warm_up=1)
    return host.factors(Figures(job, run_job(job, train=ranks.train_plain)).traces())


def _named(name, rows):
    return [each | {"name": f"{name}: {each['name']}"} for each in rows]


def _details(figures, factors):
    """The times are those of the fast host, unless they name the slow one."""
    fast, slow = factors["fast"], factors["slow"]
    job = figures.job
    step = figures.totals()
    depth = f"with {job.depth} layers"
    return {
        "batches in a step": (job.ranks // (job.ulysses_ranks or job.ranks), "batches"),
        "estimated step": (figures.seconds(host_factor=fast), "s"),
        "the same on the slow host": (figures.seconds(host_factor=slow), "s"),
        "the same without cuDNN's plans": (figures.seconds(operations.without_plans, fast), "s"),
        "attention": (step["attention"], "s"),
        "products": (step["products"], "s"),
        "other kernels": (step["memory"] + step["upload"] + step["download"], "s"),
        "the host, besides plans": (step["host"] * fast, "s"),
        "new plans of cuDNN": (step["plan"], "plans"),
        "kernel launches": (step["launches"], "launches"),
        "waits of the host": (step["wait"], "waits"),
        "collectives, and batches of sends": (step["collectives"], "calls"),
        "all-to-alls": (step["all-to-all"], "calls"),
        "bytes on NVLink": (step["nvlink"] / 1e9, "GB"),
        "bytes on the network": (step["network"] / 1e9, "GB"),
        f"allocated memory {depth}": (figures.most_bytes("allocated") / 2**30, "GiB"),
        f"reserved memory {depth}": (figures.most_bytes("reserved") / 2**30, "GiB"),
        "pinned memory": (figures.most_bytes("pinned") / 2**20, "MiB"),
        "tokens of the fullest rank over the mean": (figures.fullest, "ratio"),
        "the same in the first step": (figures.fullest_at_first, "ratio"),
    }


def _comparisons(name, sides, details, host_factor):
    """Both sides have all GPUs, so the seconds for a batch compare their GPU-seconds."""
    theirs = {label: value for label, (value, _) in details["Ulysses"].items()}

    def row(label, seconds, target=None, own_label="estimated step"):
        own, _ = details["seqsync"][own_label]
        ratio = own / (seconds / theirs["batches in a step"])
        return exact_row(f"estimated step over {label}", ratio, "ratio", target)

    yield row("Ulysses'", theirs["estimated step"], OVER_ULYSSES[name])
    slow = "the same on the slow host"
    yield row("Ulysses' on the slow host", theirs[slow], own_label=slow)
    yield row("Ulysses' if that built no plans", theirs["the same without cuDNN's plans"])
    if name == "mixed":
        kernel = sides["seqsync"].main_kernel
        seconds = sides["Ulysses"].seconds(
            lambda step: operations.with_kernel(operations.without_plans(step), kernel), host_factor
        )
        target = TimeTarget(1.0)
        yield row(
            "Ulysses' with the same kernel, for packs that change, with plans", seconds, target
        )


def _targets(name, own, host_factor):
    if name == "wan":
        yield exact_row("all-to-alls of a layer", own.in_a_block("all-to-all"), "calls", 6)
        yield exact_row("tokens of the fullest rank over the mean", own.fullest, "ratio", 1.01)
    if name == "padded":
        target = Target(8, reached=4)
        yield exact_row("waits of the host in a step", own.totals()["wait"], "waits", target)
    if name == "hunyuan":
        yield exact_row("waits of the host in each block", own.in_a_block("wait"), "waits", 0)
    if name == "buckets":
        share = 100 * own.overlapped_share("all-reduce", host_factor)
        target = TimeTarget(80)
        yield exact_row("bytes that overlap with computation", share, "%", target, is_minimum=True)


def _print_table(title, sides, details):
    print(f"\n{title:56}" + "".join(f"{side:>16}" for side in sides))
    kernels = (figures.main_kernel for figures in sides.values())
    print(f"  {'main attention kernel':54}" + "".join(f"{each:>16}" for each in kernels))
    for label, (_, unit) in details["seqsync"].items():
        is_count = unit in ("batches", "launches", "waits", "calls")
        values = "".join(f"{x[label][0]:16.{0 if is_count else 2}f}" for x in details.values())
        print(f"  {label if is_count else f'{label}, {unit}':54}{values}")
    for text in sides["seqsync"].warnings:
        print(f"  warning: {text}")
