"""Prints the figures of a recipe, and makes the rows that judge them."""

from result_rows import Target, exact_row

from whole_jobs.jobs import Job
from whole_jobs.scaling import MOST_GPUS, USABLE_BYTES

GIB = 2**30
LENGTH_GOALS = {2: 1.8, 8: 6.5}  # times the plain run's, by GPUs
SHARE_POINTS = 10  # by which seqsync's report may differ from the allocator
EXCESS_GIB = 0.1  # for seqsync's buffers, in a phase that splitting cannot lower
SCALING_PERCENT = 5
# The jobs whose plain runs hold whole logits are so far above those goals that they could lose
# much of their gain unnoticed. These are the figures that they have reached, by GPUs.
LENGTHS_REACHED = {
    "fsdp2": {2: 5.4, 8: 12.0},
    "zero3": {2: 4.8, 8: 8.0},
    "qwen3-vl": {2: 7.0, 8: 8.4},
    "qwen2.5-vl": {2: 4.1, 8: 13.5},
    "ctc": {2: 7.0, 8: 10.4},
    "dpo": {8: 6.4},  # These two miss the goal.
    "tts": {8: 5.7},
    "tts-lightning": {8: 5.7},
}
LENGTH_SPREAD = 0.1  # since those figures are ratios of rounded lengths

METHOD = f"""\
No GPU has run these jobs. They ran on mock GPUs at their real widths, without values.
  depth    Each job ran with two small numbers of layers, and is extrapolated to the real one.
  longest  The length at which the highest peak and seqsync's communicators together take
           {USABLE_BYTES / GIB:.1f} GiB, extrapolated from two lengths.
  4 GPUs   The split job ran at one size. Its fixed bytes and further layers follow from 2 GPUs.
  8 GPUs   Nothing ran there. The figures are extrapolated from 2 and 4 GPUs.
  plain    With unsharded weights, the plain job on 2 GPUs stands for those on 4 and 8.
  step     An estimate with the rates of dry-run, all attention at cuDNN's. It leaves out
           seqsync's Python, cuDNN's plans and TRL's two Triton kernels.
  shares   They are those of the run with fewer layers, and not extrapolated."""


def print_run(job, result):
    print(f"{job}: an estimated {result.seconds:.3g} s a step")
    for name, phase in result.phases.items():
        print(
            f"  {name:9}{phase.peak / GIB:6.2f} GiB, {phase.reserved / GIB:6.2f} reserved, "
            f"{phase.left / GIB:6.2f} left, {phase.nccl / GIB:5.2f} in NCCL, "
            f"{phase.collectives} collectives"
        )
        for line, size in phase.holders:
            print(f"    {size / GIB:6.2f} {line}")


def rows_of_runs(label, plain, split):
    """Compares two runs of the same size."""
    excess = max(split.phases[name].peak - phase.peak for name, phase in plain.phases.items())
    yield exact_row(f"{label}: peak above plain, worst phase", excess / GIB, "GiB", EXCESS_GIB)
    reserved = max(phase.reserved for phase in split.phases.values())
    of_plain = max(phase.reserved for phase in plain.phases.values())
    allocated = max(phase.peak for phase in split.phases.values())
    yield exact_row(f"{label}: reserved peak over plain", reserved / of_plain, "ratio", 1)
    yield exact_row(f"{label}: reserved peak over allocated", reserved / allocated, "ratio")
    added = split.last_step.nccl - plain.last_step.nccl
    yield exact_row(f"{label}: seqsync's communicators", added / GIB, "GiB")
    share = 100 * split.activations / plain.activations
    reported = float("nan") if split.reported_share is None else 100 * split.reported_share
    yield exact_row(f"{label}: share of activations, allocator", share, "%")
    yield exact_row(f"{label}: share of activations, reported", reported, "%")
    yield exact_row(f"{label}: error of that report", abs(reported - share), "points", SHARE_POINTS)


def length_row(scaling, gpus):
    ratio = scaling.longest(gpus, True)[0] / scaling.longest(gpus, False)[0]
    name = f"{scaling.name} on {gpus}: longest sample over plain"
    reached = LENGTHS_REACHED.get(scaling.name, {}).get(gpus)
    target = Target(LENGTH_GOALS.get(gpus), reached, LENGTH_SPREAD)
    return exact_row(name, ratio, "ratio", target, is_minimum=True)


def judged_rows(scaling, gpus):
    yield length_row(scaling, gpus)
    if gpus > MOST_GPUS:
        return
    plain, split = (scaling.result(gpus, is_split) for is_split in (False, True))
    yield from rows_of_runs(f"{scaling.name} on {gpus}", plain, split)


def check_rows(scaling, gpus, run):
    """Runs the split job with all layers at its longest length, which should just fill a GPU."""
    length = int(scaling.longest(gpus, True)[0])
    expected = max(line.fixed + line.slope * length for line in scaling.lines(gpus, True).values())
    job = Job(scaling.name, gpus, True, length, scaling.recipe.layers)
    result = run(job)
    print_run(job, result)
    error = 100 * abs(expected / max(phase.peak for phase in result.phases.values()) - 1)
    name = f"{scaling.name} on {gpus}: error of the extrapolated peak"
    yield exact_row(name, error, "%", SCALING_PERCENT)


def print_table(scaling, counts):
    """Prints the plain and the split job for each count of GPUs. Returns the figures as rows."""
    recipe = scaling.recipe
    print(
        f"\n{scaling.name}: GiB at {recipe.length} {recipe.unit} and {recipe.layers} layers, "
        f"extrapolated from {recipe.depths[0]} and {recipe.depths[1]} layers"
    )
    phases = "".join(f"{name:>9}" for name in scaling.figures(counts[0], False).peaks)
    print(f"{'':10}{phases}  collectives  step in s  longest  limited by")
    rows = []
    for gpus in counts:
        for kind in ("plain", "split") if gpus > 1 else ("plain",):
            figures = scaling.figures(gpus, kind == "split")
            longest, limit = scaling.longest(gpus, kind == "split")
            peaks = "".join(f"{peak / GIB:9.1f}" for peak in figures.peaks.values())
            step = f"{figures.collectives:13.0f}{figures.seconds:11.1f}"
            print(f"{kind} on {gpus}{peaks}{step}{int(longest):9}  {limit}")
            label = f"{scaling.name}, {kind} on {gpus}"
            rows += [
                *(
                    exact_row(f"{label}: {name}", x / GIB, "GiB")
                    for name, x in figures.peaks.items()
                ),
                exact_row(f"{label}: collectives in a step", figures.collectives, "calls"),
                exact_row(f"{label}: estimated step", figures.seconds, "s"),
                exact_row(f"{label}: longest sample", int(longest), recipe.unit),
            ]
    return rows
