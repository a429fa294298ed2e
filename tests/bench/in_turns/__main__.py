"""Compares scripts under SEQSYNC_SPLIT with its plain run, sorted batches and DeepSpeed's Ulysses.

Each round starts the jobs anew. They alternate after every step, so that a slow moment of the
machine affects all of them. A row has the median of the rounds, and their range over it.
"""

import collections
import contextlib
import itertools
import statistics
import sys
from collections.abc import Iterator
from typing import Any, NamedTuple

from in_turns.job import Job
from numpy.linalg import norm
from result_rows import (
    Target,
    TimeTarget,
    argument_parser,
    at_least,
    exact_row,
    finish,
    print_rows,
    ratio_row,
    row,
    versions_of,
)

Steps = list[tuple[int, int]]  # the latent frames of each rank's sample
Rows = Iterator[dict[str, Any]]


class Workload(NamedTuple):
    title: str
    warm_up: Steps
    steps: Steps


# Half of the samples are images, and the kinds of steps have the shares that shuffling gives on
# average. Each length comes twice, so that sorting leaves no imbalance, as in a large data set.
TWO_IMAGES = [(1, 1)] * 2
IMAGE_AND_CLIP = [(1, 5), (10, 1), (1, 16), (21, 1)]
TWO_CLIPS = [(5, 10), (21, 16)]
# seqsync learns from the longest batch so far, so rising lengths do not favour it.
MIXED = sorted(TWO_IMAGES + IMAGE_AND_CLIP + TWO_CLIPS, key=max)

FIRST_STEPS = [(1, 1)] * 3  # in which seqsync checks the model
WORKLOADS = {
    "mixed": Workload("images and clips", [], MIXED),
    "equal": Workload("equal clips", [(13, 13)], [(13, 13)] * 3),
    "short": Workload("short clips after a long one", [(9, 1), (4, 4)], [(4, 4)] * 12),
}
PHASES = {"validation": "short validation", "decoding": "a script's own decoding loop"}
PHASE_REPEATS = 8
PHASE_TARGET = TimeTarget(1.1)
WEIGHT_TARGETS = {"auto": TimeTarget(1.5), "split": TimeTarget(6)}
# seqsync counts activations in the turns 1 to 4, and then in turn 8, which is in the fourth step.
WEIGHT_WARM_UP, WEIGHT_STEPS = 4, 3
SPLITS = {"auto": "auto", "split": "=2"}  # the kinds of jobs under the variable, and their labels
PEERS = {"plain": "the plain run", "sorted": "sorted batches", "ulysses": "Ulysses"}
TIME_TARGETS = {
    ("auto", "mixed", "plain"): TimeTarget(0.8),
    ("auto", "mixed", "ulysses"): TimeTarget(0.9),
    ("auto", "equal", "plain"): TimeTarget(1.03),
    ("auto", "short", "plain"): TimeTarget(1.03),
    ("split", "mixed", "plain"): TimeTarget(0.7),
    ("split", "equal", "plain"): TimeTarget(1.11),
    ("split", "short", "plain"): TimeTarget(1.03),
    ("split", "equal", "ulysses"): TimeTarget(1.0),
}
MEMORY_TARGETS = {2: Target(0.6, reached=0.52), 4: Target(0.33, reached=0.266)}
LARGEST_ERROR = 1e-5


def sorted_by_length(steps: Steps) -> Steps:
    frames = sorted(itertools.chain(*steps))
    return list(zip(frames[::2], frames[1::2], strict=True))


def alternate(jobs: dict[str, Job], steps: Steps) -> dict[str, float]:
    """Runs the steps in all jobs, and returns the seconds of each one's mean step.

    The plain job also runs the sorted batches, if they differ. They would lead to other weights,
    so their learning rate is 0.
    """
    regrouped = sorted_by_length(steps)
    order = collections.deque(jobs if regrouped == steps else [*jobs, "sorted"])
    seconds = collections.defaultdict(list)
    for number, frames in enumerate(steps):
        for name in order:
            if name == "sorted":
                seconds[name].append(jobs["plain"].step(regrouped[number], number, learning_rate=0))
            else:
                seconds[name].append(jobs[name].step(frames, number))
        order.rotate()
    return {name: statistics.mean(each) for name, each in seconds.items()}


def time_rows(parts: list[str], rounds: int) -> Rows:
    seconds = collections.defaultdict(list)
    for _ in range(rounds):
        with contextlib.ExitStack() as stack:
            jobs = {kind: Job(stack, kind, 2) for kind in (*SPLITS, "plain", "ulysses")}
            alternate(jobs, FIRST_STEPS)
            for part in parts:
                alternate(jobs, WORKLOADS[part].warm_up)
                for name, mean in alternate(jobs, WORKLOADS[part].steps).items():
                    print(f"{part}, {name}: {mean:.3f} s in a mean step", flush=True)
                    seconds[part, name].append(mean)
            yield from error_rows("the weights' change", jobs)

    for kind, part, peer in itertools.product(SPLITS, parts, PEERS):
        if theirs := seconds.get((part, peer)):
            name = f"{SPLITS[kind]}: time over {PEERS[peer]}, {WORKLOADS[part].title}"
            yield ratio_row(name, seconds[part, kind], theirs, TIME_TARGETS.get((kind, part, peer)))


def phase_rows(phases: list[str], rounds: int) -> Rows:
    """Times calls without gradients, after two steps of training and a first run of each phase."""
    seconds = collections.defaultdict(lambda: [0.0] * rounds)
    for number in range(rounds):
        with contextlib.ExitStack() as stack:
            jobs = {kind: Job(stack, kind, 2, name="recognize.py") for kind in (*SPLITS, "plain")}
            for phase, job in itertools.product(["training", "training", *phases], jobs.values()):
                job.phase(phase)
            for phase, kind in itertools.product(phases * PHASE_REPEATS, jobs):
                seconds[phase, kind][number] += jobs[kind].phase(phase)
            yield from error_rows("the losses and the text", jobs)

    for kind, phase in itertools.product(SPLITS, phases):
        name = f"{SPLITS[kind]}: CPU time over the plain run, {PHASES[phase]}"
        yield ratio_row(name, seconds[phase, kind], seconds[phase, "plain"], PHASE_TARGET)


def weight_rows() -> Rows:
    """Times a model with many small weights. Its steps are long, so each one counts as a round."""
    seconds = collections.defaultdict(list)
    with contextlib.ExitStack() as stack:
        jobs = {kind: Job(stack, kind, 2, name="small_weights.py") for kind in (*SPLITS, "plain")}
        for _, kind in itertools.product(range(WEIGHT_WARM_UP + WEIGHT_STEPS), jobs):
            seconds[kind].append(jobs[kind].phase("training"))
        yield from error_rows("the small weights' change", jobs)

    for kind, each in seconds.items():
        print(f"small weights, {kind}:", *(f"{x:.2f}" for x in each), "CPU s in the steps")
    for kind, target in WEIGHT_TARGETS.items():
        name = f"{SPLITS[kind]}: CPU time over the plain run, 20,000 small weights"
        timed = (seconds[each][WEIGHT_WARM_UP:] for each in (kind, "plain"))
        yield ratio_row(name, *timed, target)


def error_rows(title: str, jobs: dict[str, Job]) -> Rows:
    """Ends the jobs, and compares their results with those of the plain one."""
    results = {kind: job.finish().values for kind, job in jobs.items()}
    expected = results.pop("plain")
    for kind, values in results.items():
        error = float(norm(values - expected) / norm(expected))
        yield exact_row(f"error of {title}, {kind}", error, "relative", LARGEST_ERROR)


def activations(kind: str, ranks: int) -> int:
    """Returns the most bytes that autograd saves on a rank, for one clip among images."""
    with contextlib.ExitStack() as stack:
        job = Job(stack, kind, ranks, "--activations")
        for seed in range(2):
            job.step([13] + [1] * (ranks - 1), seed)
        return job.finish().activations


def memory_rows() -> Rows:
    plain = activations("plain", 2)  # which further ranks do not change
    for ranks, target in MEMORY_TARGETS.items():
        name = f"activations of the fullest of {ranks} ranks"
        yield row(name, [activations("split", ranks) / plain], "ratio", target)


def main() -> int:
    choices = [*WORKLOADS, *PHASES, "weights", "memory"]
    parser = argument_parser("turns", __doc__)
    parser.add_argument("--part", action="extend", nargs="+", choices=choices)
    parser.add_argument("--rounds", type=at_least(1), default=3)
    args = parser.parse_args()
    parts = args.part or choices
    rows = []
    if timed := [part for part in WORKLOADS if part in parts]:
        rows += print_rows(time_rows(timed, args.rounds))
    if phases := [part for part in PHASES if part in parts]:
        rows += print_rows(phase_rows(phases, args.rounds))
    if "weights" in parts:
        rows += print_rows(weight_rows())
    if "memory" in parts:
        rows += print_rows(memory_rows())
    versions = versions_of("torch", "accelerate", "diffusers", "deepspeed")
    return finish(rows, args.json, gpu="none", versions=versions)


if __name__ == "__main__":
    sys.exit(main())
