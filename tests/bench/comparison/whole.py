"""The whole: the reference trainer, with one worker and with two."""

import json
import os
import statistics

from measure import workshop
from processes import Failed
from result_rows import TimeTarget

SPEEDUP = TimeTarget(1.9, reached=1.10)  # the goal is 0.95 of twice
EXPOSED_WAIT = TimeTarget(0.03)


def training(comparison):
    """The reference trainer at 16384 tokens: two workers against one, in turns."""
    rows = comparison.rows
    speedup, exposed = (
        "training_16384_tokens_speedup_2_workers",
        "training_16384_tokens_exposed_wait",
    )
    seconds, waits, kept_off = {1: [], 2: []}, [], []
    try:
        for _ in comparison.course.training_rounds.each():
            for workers, steps in seconds.items():
                (summary,) = train(comparison, workers)
                steps += summary["step_seconds"][
                    1:
                ]  # the first one touches all memory for the first time
            waits.append(summary["exposed_wait_fraction"])
            kept_off.append(kept_off_share(summary))
    except Failed as error:
        rows.missing(speedup, "x", str(error), at_least=SPEEDUP)
        rows.missing(exposed, "fraction", str(error), at_most=EXPOSED_WAIT)
        return
    rows.add("training_16384_tokens_step_seconds_1_worker", "s", seconds[1])
    rows.add("training_16384_tokens_step_seconds_2_workers", "s", seconds[2])
    missed = statistics.median(seconds[1]) / statistics.median(seconds[2]) < SPEEDUP.goal
    rows.ratio(
        speedup,
        seconds[1],
        seconds[2],
        at_least=SPEEDUP,
        remark=machine_speedup(comparison, seconds[1]) if missed else None,
    )
    rows.add(exposed, "fraction", waits, at_most=EXPOSED_WAIT)
    rows.add("training_16384_tokens_kept_off_processors", "fraction", kept_off)


def machine_speedup(comparison, alone):
    """What two processors are together where nobody waits for anybody: their neighbours on the real
    machine take from them, too, and not always the same."""
    try:
        apart = train(comparison, 1, at_once=2)
    except Failed as error:
        return f"and two trainings at once fail: {error}"
    times = sum(
        statistics.median(alone) / statistics.median(one["step_seconds"][1:]) for one in apart
    )
    return f"two trainings of one worker each, at once, come to {times:.2f} times one alone"


def kept_off_share(summary):
    """Of the workers' time: neither computing nor waiting for each other, since somebody else had
    the processor. Whoever is kept off it for longer is waited for."""
    ranks = summary["ranks"]
    whole = sum(rank["train_seconds"] for rank in ranks)
    own = sum(rank["cpu_seconds"] + rank["wait_fraction"] * rank["train_seconds"] for rank in ranks)
    return max(0, 1 - own / whole)


def train(comparison, workers, at_once=1):
    """The summaries of so many equal trainings at the same time."""
    build, course = comparison.build, comparison.course
    with workshop() as processes:
        started = []
        for i in range(at_once):
            name = f"trainer-{i}"
            out = os.path.join(processes.folder, name)
            os.mkdir(out)
            argv = [os.path.join(build, "client/ctl/seqctl"), "run", "--workers", str(workers)]
            argv += ["--step-timeout", "30min", "--"]
            argv += [
                os.path.join(build, "client/trainer/seqsync-trainer"),
                "--synthetic",
                "--quiet",
            ]
            argv += ["--no-evaluation", "--size", "256x256", "--frames", "32", "--out", out]
            argv += ["--layers", str(course.training_layers), "--steps", str(course.training_steps)]
            started.append((processes.start(name, argv, {"OPENBLAS_NUM_THREADS": "1"}), out))
        return [summary(processes, process, out) for process, out in started]


def summary(processes, process, out):
    """What a training tells when it is over."""
    if process.wait() != 0:
        raise Failed(f"trainer: {processes.log_end(process.name)}")
    with open(os.path.join(out, "summary.json")) as file:
        return json.load(file)
