"""Over shaped links between hosts: all-reduce, with one and two workers on each, and keys and values."""
import contextlib
import statistics
import time
from functools import partial

import contenders
from hosts import PORT, Hosts, Refused
from measure import Measured, busy_share, enter, interleave, workshop
from node import KIB, MIB, TOKENS
from processes import Failed

GBIT = 10**9
SIZE = 64 * MIB
BUSY = 0.95  # share of the processors from which on they are what limits
OTHERS_MAX = 0.1  # of them; beyond, a busy processor says nothing about us
# Send buffers of bare TCP, of which the faster counts. Larger ones, as Linux chooses by itself, are
# slower: acknowledgements wait behind the data that goes their way.
TCP_BUFFERS = {"tcp-small": 96 * KIB, "tcp-large": 256 * KIB}


@contextlib.contextmanager
def several_hosts(comparison, count, rate, per_host):
    """Hosts and processes on them, and once for each rate what iperf3 gets out of a link."""
    with workshop() as processes, Hosts(count, rate) as hosts:
        if rate not in comparison.line_rates:
            comparison.line_rates[rate] = hosts.line_rate(processes)
            comparison.rows.add(f"iperf3_{rate // GBIT}gbit_of_nominal", "fraction",
                                [8 * comparison.line_rates[rate] / rate])
        yield contenders.Place(processes, comparison.build, hosts, per_host)


def bound_seconds(count, rate):
    """No all-reduce over @count links of that rate, in bits a second, is faster."""
    return 2 * (count - 1) / count * SIZE / (rate / 8)


# ---- one worker on each host ----


def all_reduce(comparison, count, rate):
    name = f"hosts_{count}_{rate // GBIT}gbit"
    busy = []  # of each of our turns

    def watch(who, _operations, run):
        figures, share = busy_share(run)
        if who == "seqsync":
            busy.append(share)
        return figures

    others = 0
    # At 1 Gbit/s the link is the limit, which iperf3 tells.
    limits = TCP_BUFFERS if rate > GBIT else {}
    rounds = comparison.course.fast_rounds if rate > GBIT else comparison.course.network_rounds
    try:
        with several_hosts(comparison, count, rate, 1) as place:
            entrants, failures = enter([
                ("seqsync", lambda: contenders.Daemons(place).workers("seqsync", "reduce_worker")),
                ("openmpi", lambda: contenders.openmpi(place)),
                ("gloo", lambda: contenders.gloo(place)),
            ] + [(who, partial(contenders.tcp, place, who, PORT + 100 + i, limits[who]))
                 for i, who in enumerate(limits)])
            others = busy_share(lambda: time.sleep(1))[1]
            measured = interleave(entrants, failures, SIZE // 4, rounds, watch)
        measured.keep_fastest("tcp", limits)
    except Refused as error:
        measured = Measured({"seqsync": str(error)})
    comparison.keep(name, SIZE, measured)
    bound = bound_seconds(count, rate)
    for who in ("seqsync", "openmpi", "gloo", "tcp"):
        target = 0.94 if who == "seqsync" and rate == GBIT else None
        if measured.has(who):
            fractions = [bound / seconds for seconds in measured.seconds[who]]
            comparison.rows.add(f"{name}_of_bound_{who}", "fraction", fractions, at_least=target)
        elif target:
            comparison.rows.missing(f"{name}_of_bound_{who}", "fraction", measured.why(who), target)
    if rate == GBIT:
        comparison.versus(f"{name}_vs_gloo", measured, "gloo", at_least=0.98)
        remark = None
        if measured.has("openmpi") and measured.median("openmpi") < 1.9 * bound:
            remark = f"nobody can be: it takes {measured.median('openmpi') / bound:.2f} of the bound's time"
        comparison.versus(f"{name}_vs_openmpi", measured, "openmpi", at_least=1.9, remark=remark)
    else:
        add_fast_rows(comparison, name, measured, busy, others)


def add_fast_rows(comparison, name, measured, busy, others):
    """Against the better of the others; or the processors, which all ends share, can do no more."""
    excuse = None
    if busy:
        comparison.rows.add(f"{name}_busy_processors", "fraction", busy)
        if statistics.median(busy) >= BUSY and others <= OTHERS_MAX:
            excuse = f"bound by the processors: {100 * statistics.median(busy):.0f} % busy"
    peers = [who for who in ("openmpi", "gloo") if measured.has(who)] or ["gloo"]
    best = min(peers, key=measured.median) if measured.has(*peers) else peers[0]
    remark = None
    if measured.has("tcp", best):
        remark = f"bare TCP, which sums nothing, comes to {measured.median(best) / measured.median('tcp'):.2f}"
    comparison.versus(f"{name}_vs_tcp", measured, "tcp")
    comparison.versus(f"{name}_vs_better_peer", measured, best, at_least=1.2, excuse=excuse, remark=remark)


# ---- two workers on each host ----


def two_workers_a_host(comparison, count):
    """Against one worker on each, and the bytes that hosts send."""
    name = f"hosts_{count}_x2_1gbit"
    sent = {}  # bytes of the host that sends most, by contender and turn
    try:
        with several_hosts(comparison, count, GBIT, 2) as place:

            def watch(who, operations, run):
                before = place.hosts.sent_bytes()
                figures = run()
                most = max(b - a for a, b in zip(before, place.hosts.sent_bytes()))
                sent.setdefault(who, []).append(most / operations)
                return figures

            daemons = contenders.Daemons(place)
            entrants, failures = enter([
                ("seqsync", lambda: daemons.workers("seqsync", "reduce_worker")),
                ("one-a-host", lambda: daemons.workers("one-a-host", "reduce_worker", 1)),
                ("gloo", lambda: contenders.gloo(place)),
            ])
            measured = interleave(entrants, failures, SIZE // 4, comparison.course.network_rounds, watch)
    except (Refused, Failed) as error:
        measured = Measured({"seqsync": str(error)})
    comparison.keep(name, SIZE, measured)
    optimum = 2 * (count - 1) / count * SIZE
    for who, target in (("seqsync", 1.02), ("gloo", None)):
        if measured.has(who):
            shares = [most / optimum for most in sent[who]]
            comparison.rows.add(f"{name}_sent_of_optimum_{who}", "x", shares, at_most=target)
        elif target:
            comparison.rows.missing(f"{name}_sent_of_optimum_{who}", "x", measured.why(who),
                                    at_most=target)
    if measured.has("seqsync", "one-a-host"):
        comparison.rows.ratio(f"{name}_of_one_worker", measured.seconds["seqsync"],
                              measured.seconds["one-a-host"], at_most=1.05)
    else:
        comparison.rows.missing(f"{name}_of_one_worker", "x",
                                measured.why("seqsync", "one-a-host"), at_most=1.05)
    comparison.versus(f"{name}_vs_gloo", measured, "gloo", at_least=1)


# ---- smaller forms of sums ----


def wire_formats(comparison):
    """The same sums over 2 hosts as f32, as bf16 and as int8."""
    formats = {"f32": None, "bf16": 1.9, "int8": 3.6}
    try:
        with several_hosts(comparison, 2, GBIT, 1) as place:
            daemons = contenders.Daemons(place)
            entrants, failures = enter([
                (who, lambda who=who: daemons.workers(who, "reduce_worker", arguments=[who]))
                for who in formats])
            measured = interleave(entrants, failures, SIZE // 4, comparison.course.network_rounds)
    except (Refused, Failed) as error:
        measured = Measured({who: str(error) for who in formats})
    comparison.keep("wire_formats", SIZE, measured)
    for who, target in formats.items():
        if measured.has(who):
            comparison.rows.add(f"wire_{who}_seconds", "s", measured.seconds[who])
        if target:
            comparison.versus(f"wire_{who}_vs_f32", measured, "f32", at_least=target, ours=who)


# ---- checksums ----


def checksums(comparison):
    """What they cost of the rate over 2 hosts: where the link decides, and where the processors do."""
    checksums_at(comparison, GBIT, comparison.course.network_rounds)
    checksums_at(comparison, 10 * GBIT, comparison.course.checksum_rounds)


def checksums_at(comparison, rate, rounds):
    """Against daemons that take and check none."""
    name = f"checksums_of_{rate // GBIT}gbit"
    try:
        with several_hosts(comparison, 2, rate, 1) as place:
            checked = contenders.Daemons(place)
            unchecked = contenders.Daemons(place, "tests/bench/unchecked_seqsyncd", "unchecked", PORT + 100)
            entrants, failures = enter([
                ("checked", lambda: checked.workers("checked", "reduce_worker")),
                ("unchecked", lambda: unchecked.workers("unchecked", "reduce_worker"))])
            measured = interleave(entrants, failures, SIZE // 4, rounds)
    except (Refused, Failed) as error:
        measured = Measured({"checked": str(error)})
    comparison.keep(name, SIZE, measured)
    if measured.has("checked", "unchecked"):
        lost = [1 - b / a for a, b in zip(measured.seconds["checked"], measured.seconds["unchecked"])]
        comparison.rows.add(name, "fraction", lost, at_most=0.03,
                            value=1 - measured.median("unchecked") / measured.median("checked"))
    else:
        comparison.rows.missing(name, "fraction", measured.why("checked", "unchecked"), at_most=0.03)


# ---- keys and values ----


def exchange(comparison):
    """Two hosts, each of which needs all keys and values of the other."""
    rate_row, off_row = "exchange_hosts_2_1gbit_of_line_rate", "exchange_hosts_2_moved_but_not_planned"
    rates, moved, planned = [], [], []
    try:
        with several_hosts(comparison, 2, GBIT, 1) as place:
            daemons = contenders.Daemons(place)
            contender = daemons.workers("exchange", "exchange_worker")
            contender.ask(f"prepare {TOKENS}")
            for _ in comparison.course.network_rounds.each():
                answers = contender.ask("run 1")
                seconds = max(answer[0] for answer in answers)
                rates.append(min(answer[2] for answer in answers) / seconds)
                for host in range(2):
                    shards = daemons.ask(host, "shards", "exchange-1")
                    moved.append(shards["kv_moved_bytes"])
                    planned.append(shards["kv_planned_bytes"])
            contender.ask("release")
    except (Refused, Failed) as error:
        comparison.rows.missing(rate_row, "fraction", str(error), at_least=0.9)
        comparison.rows.missing(off_row, "bytes", str(error), at_most=0)
        return
    line = comparison.line_rates[GBIT]
    comparison.rows.add(rate_row, "fraction", [rate / line for rate in rates], at_least=0.9)
    off = [abs(a - b) for a, b in zip(moved, planned)]
    comparison.rows.add(off_row, "bytes", off, at_most=0, value=max(off))
    comparison.rows.add("exchange_hosts_2_planned", "bytes", planned, at_least=1)
