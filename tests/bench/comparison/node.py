"""Inside one node: all-reduce by size, and keys and values that nobody copies."""

import contenders
from measure import Measured, enter, interleave, workshop
from processes import Failed
from result_rows import TimeTarget

KIB, MIB = 1024, 1024 * 1024
SMALL_MAX = 4 * KIB
MEMORY_SHARE = 0.5  # of what is free, for the buffers of all contenders
TOKENS = 32 * KIB
OF_LIMIT = 0.83
OF_BASELINE = TimeTarget(
    0.95
)  # "no slower", with room for the scatter between two runs of one build
LATENCY = TimeTarget(15e-6)
LATENCY_OF_GLOO = TimeTarget(0.2)
# How many times as fast as whom, {workers: [(smallest size, {contender: times})]}.
TARGETS = {
    2: [
        (
            64 * MIB,
            {
                "openmpi": TimeTarget(3.2, 5.0),
                "gloo": TimeTarget(4, 6.2),
                "limit": TimeTarget(OF_LIMIT, 0.98),
            },
        ),
        (16 * MIB, {"openmpi": 1.6, "gloo": 4}),
        (64 * KIB, {"openmpi": 1, "gloo": 2}),
    ],
    4: [
        (
            64 * MIB,
            {
                "openmpi": TimeTarget(4, 13.6),
                "gloo": TimeTarget(4, 10.3),
                "limit": TimeTarget(OF_LIMIT, 1.06),
            },
        ),
        (16 * MIB, {"openmpi": 3, "gloo": 4}),
        (64 * KIB, {"openmpi": 1, "gloo": 2}),
    ],
}


def size_name(size):
    for unit, name in ((MIB, "MiB"), (KIB, "KiB")):
        if size >= unit:
            return f"{size // unit}{name}"
    return f"{size}B"


def free_memory():
    with open("/proc/meminfo") as file:
        for text in file:
            if text.startswith("MemAvailable:"):
                return int(text.split()[1]) * KIB
    return 0


def all_reduce(comparison, workers):
    """All sizes with @workers workers; all contenders are there all the time."""
    with workshop() as processes:
        place = contenders.Place(processes, comparison.build, None, workers)
        baseline = contenders.Place(processes, comparison.options.baseline, None, workers)
        entrants, failures = enter(
            [
                ("seqsync", lambda: contenders.seqsync(place, "seqsync")),
                ("openmpi", lambda: contenders.openmpi(place)),
                ("gloo", lambda: contenders.gloo(place, comparison.options.python)),
                ("limit", lambda: contenders.limit(place)),
            ]
            + (
                [("baseline", lambda: contenders.seqsync(baseline, "baseline"))]
                if baseline.build
                else []
            )
        )
        for size in comparison.course.sizes:
            # A buffer a worker and one for the result, at most, with each contender.
            needed = len(entrants) * (workers + 1) * size
            if needed > MEMORY_SHARE * free_memory():
                why = f"{needed // MIB} MiB of memory are too much for this machine"
                measured = Measured({"seqsync": why})
            else:
                measured = interleave(entrants, failures, size // 4, comparison.course.rounds)
                failures = measured.failures
            name = f"one_node_w{workers}_{size_name(size)}"
            comparison.keep(name, size, measured)
            add_rows(comparison, name, workers, size, measured)


def add_rows(comparison, name, workers, size, measured):
    for who in ("seqsync", "openmpi", "gloo", "limit"):
        if measured.has(who):
            comparison.rows.add(f"{name}_seconds_{who}", "s", measured.seconds[who])
    if measured.has("seqsync") and size > SMALL_MAX:
        steps = [figures[0] for figures in measured.others["seqsync"]]
        comparison.rows.add(f"{name}_seconds_seqsync_step", "s", steps)
    if size <= SMALL_MAX and workers == 2:
        add_small_rows(comparison.rows, name, measured)
    if comparison.options.baseline:
        comparison.versus(
            f"{name}_vs_baseline",
            measured,
            "baseline",
            at_least=OF_BASELINE if size >= 64 * MIB else None,
        )
    for least, targets in TARGETS[workers]:
        if size >= least:
            for who, times in targets.items():
                comparison.versus(f"{name}_vs_{who}", measured, who, at_least=times)
            break


def add_small_rows(rows, name, measured):
    if measured.has("seqsync"):
        rows.add(f"{name}_latency", "s", measured.seconds["seqsync"], at_most=LATENCY)
    else:
        rows.missing(f"{name}_latency", "s", measured.why("seqsync"), at_most=LATENCY)
    if measured.has("seqsync", "gloo"):
        rows.ratio(
            f"{name}_of_gloo",
            measured.seconds["seqsync"],
            measured.seconds["gloo"],
            at_most=LATENCY_OF_GLOO,
        )
    else:
        rows.missing(
            f"{name}_of_gloo", "x", measured.why("seqsync", "gloo"), at_most=LATENCY_OF_GLOO
        )


def exchange(comparison):
    """Two workers on a node: keys are read where they were written."""
    try:
        with workshop() as processes:
            place = contenders.Place(processes, comparison.build, None, 2)
            daemons = contenders.Daemons(place)
            contender = daemons.workers("exchange", "exchange_worker")
            contender.ask(f"prepare {TOKENS}")
            answers = contender.ask("run 1")
            moved = daemons.ask(0, "shards", "exchange-1")["kv_moved_bytes"]
            contender.ask("release")
    except Failed as error:
        comparison.rows.missing("exchange_one_node_copied", "bytes", str(error), at_most=0)
        return
    copied = moved + sum(answer[2] for answer in answers)
    comparison.rows.add("exchange_one_node_copied", "bytes", [copied], at_most=0)
    comparison.rows.add(
        "exchange_one_node_read_in_place",
        "bytes",
        [sum(answer[1] for answer in answers)],
        at_least=1,
    )
