"""The parts `distant`, `codecs` and `hsdp`, which measure steps and bytes on emulated hosts.

Each contender is a job of its own with the same script, model and batches. The peers have no
variable of seqsync. Ours start private daemons, which encrypt. All jobs stay alive and alternate
step by step, in an order that reverses each time. A round counts with its median step. A row has
the median of the rounds. The bytes are those that the hosts' interfaces have sent, with headers.
"""

import contextlib
import statistics

from comparison.distant_hosts import DistantHosts
from comparison.hosts import Hosts
from gradient_sums.jobs import Contender, Job, Step
from gradient_sums.settings import LOG_ENDINGS, daemon_variables
from result_rows import Target, TimeTarget, exact_row, ratio_row

SHORT_TOKENS, SPLIT_TOKENS = 64, 256
GLOO, HOOK = "Gloo", "Gloo with the bf16 hook"
CONTENDERS = {GLOO: Contender("ddp", {}), HOOK: Contender("hook", {})} | {
    name: Contender("ddp", daemon_variables(name, SHORT_TOKENS), ending)
    for name, ending in LOG_ENDINGS.items()
}
GIGABIT = 10**9
WARM_UP = 3  # steps; DDP rebuilds its buckets in the second
# The rate in bit/s, and the steps of a round. A step on the slow link takes up to 10 s.
RATES = {"1 Gbit/s": (GIGABIT, 3), "100 Mbit/s": (GIGABIT // 10, 1)}
# The hosts, and the ranks on each
LAYOUTS = {"2 hosts": (2, 1), "2 hosts of 2 ranks": (2, 2), "4 hosts": (4, 1)}

EXACT_TARGET = TimeTarget(1.0)
# The rate in bit/s, the round trip in seconds, and the target of int8 over the hook
DISTANT_LINKS = {
    "1 Gbit/s, 20 ms": (GIGABIT, 0.02, None),
    "1 Gbit/s, 50 ms": (GIGABIT, 0.05, TimeTarget(0.8)),
    "300 Mbit/s, 50 ms": (3 * GIGABIT // 10, 0.05, TimeTarget(0.6)),
}
BYTES_TARGETS = {"bf16": 0.51, "int8": 0.27}
INT8_TARGETS = {
    ("2 hosts", "100 Mbit/s"): TimeTarget(0.65),
    ("2 hosts", "1 Gbit/s"): TimeTarget(0.95),
}
HSDP_TARGET = Target(1.0, reached=1.0004)  # seqsync's control messages cross the link too
# Of the change of the weights, relative to that in the plain run
MOST_DIFFERENCES = {"exact": 1e-4, "bf16": 4e-3, "int8": 2e-2, "split": 1e-4}


@contextlib.contextmanager
def warm_jobs(network, ranks_per_host, contenders, tokens):
    with contextlib.ExitStack() as stack:
        jobs = {}
        for name, contender in contenders.items():
            jobs[name] = Job(stack, network, ranks_per_host, contender, tokens)
            for _ in range(WARM_UP):
                jobs[name].step()
        yield jobs


def measure(place, jobs, rounds, steps):
    """Prints each job's median step. Returns its seconds and its bytes in each round, by name."""
    order = list(jobs)
    seconds, sizes = ({name: [] for name in jobs} for _ in Step._fields)
    for _ in range(rounds):
        taken = {name: [] for name in jobs}
        for _ in range(steps):
            for name in order:
                taken[name].append(jobs[name].step())
            order.reverse()
        for name, each in taken.items():
            seconds[name].append(statistics.median(x.seconds for x in each))
            sizes[name].append(statistics.median(x.bytes for x in each))
    for name in jobs:
        time, size = statistics.median(seconds[name]), statistics.median(sizes[name])
        print(f"{place}, {name}: {time:.3f} s and {size / 1e6:.2f} MB from a host", flush=True)
    return seconds, sizes


def finish(place, jobs):
    """Ends the jobs, and yields the rows that compare our weights with those of Gloo's run."""
    changes = {name: job.finish() for name, job in jobs.items()}
    plain = changes[GLOO]
    for name, change in changes.items():
        if name != GLOO:
            difference = float((change - plain).norm() / plain.norm())
            title = f"{place}, weights' difference, {name}"
            yield exact_row(title, difference, "relative", MOST_DIFFERENCES.get(name))


def distant(args):
    for place, (rate, round_trip, target) in DISTANT_LINKS.items():
        with (
            DistantHosts(rate, round_trip) as network,
            warm_jobs(network, 1, CONTENDERS, SHORT_TOKENS) as jobs,
        ):
            seconds, _ = measure(place, jobs, args.rounds, steps=3)
            yield from finish(place, jobs)
        name = f"{place}, a step with exact sums over Gloo's"
        yield ratio_row(name, seconds["exact"], seconds[GLOO], EXACT_TARGET)
        name = f"{place}, a step with int8 over the hook's"
        yield ratio_row(name, seconds["int8"], seconds[HOOK], target)


def codecs(args):
    for layout in LAYOUTS:
        yield from codecs_on(layout, args.rounds)


def codecs_on(layout, rounds):
    """The jobs warm up on the fast link, and keep their connections when it slows down."""
    count, ranks_per_host = LAYOUTS[layout]
    seconds, sizes = {}, {}
    with (
        Hosts(count, GIGABIT) as network,
        warm_jobs(network, ranks_per_host, CONTENDERS, SHORT_TOKENS) as jobs,
    ):
        for link, (rate, steps) in RATES.items():
            network.set_rate(rate)
            seconds[link], sizes[link] = measure(f"{layout}, {link}", jobs, rounds, steps)
        yield from finish(layout, jobs)
    for link, each in seconds.items():
        name = f"{layout}, {link}, a step with int8 over the hook's"
        yield ratio_row(name, each["int8"], each[HOOK], INT8_TARGETS.get((layout, link)))
    sent = sizes["1 Gbit/s"]
    for codec, target in BYTES_TARGETS.items():
        name = f"{layout}, bytes with {codec} over exact sums'"
        yield ratio_row(name, sent[codec], sent["exact"], target)


def hsdp(args):
    """Each host is a replica, and splits the batches of its two ranks in two turns."""
    contenders = {
        GLOO: Contender("hsdp", {}),
        "split": Contender("hsdp", {"SEQSYNC_SPLIT": "2"}, "over groups of 2 ranks"),
    }
    with Hosts(2, GIGABIT) as network, warm_jobs(network, 2, contenders, SPLIT_TOKENS) as jobs:
        _, sizes = measure("HSDP", jobs, args.rounds, steps=2)
        yield from finish("HSDP", jobs)
    name = "HSDP, bytes between replicas over the plain run's"
    yield ratio_row(name, sizes["split"], sizes[GLOO], HSDP_TARGET)
