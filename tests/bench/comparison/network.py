"""All-reduce and K/V exchange over shaped links between hosts with one or two workers each.

The contender "seqsync" has keys, as a deployed cluster does. "plaintext" is the same without them,
and its rows have that word after the scene's name.
"""

import contextlib
from functools import partial

import contenders
from hosts import Hosts, Refused
from measure import Measured, busy_share, enter, interleave, workshop
from node import KIB, MIB, TOKENS
from processes import Failed
from result_rows import TimeTarget

GBIT = 10**9
SIZE = 64 * MIB
TORCH_SIZE = 25 * MIB  # a bucket of DistributedDataParallel
# Our contenders: whether each has keys, and what its rows have after the scene's name.
OURS = (("seqsync", True, ""), ("plaintext", False, "_plaintext"))
# Send buffers of bare TCP, of which the faster counts. Larger ones, as Linux chooses by itself, are
# slower: acknowledgements wait behind the data that goes their way.
TCP_BUFFERS = {"tcp-small": 96 * KIB, "tcp-large": 256 * KIB}
# The figures that 8 hosts have reached at 1 Gbit/s. With fewer, the link is the limit.
OF_BOUND = {(8, "seqsync"): 0.81, (8, "plaintext"): 0.948}
OF_GLOO = {(8, "seqsync"): 0.86}


@contextlib.contextmanager
def several_hosts(comparison, count, rate, per_host):
    """Hosts and processes on them, and once for each rate what iperf3 gets out of a link."""
    with workshop() as processes, Hosts(count, rate) as hosts:
        if rate not in comparison.line_rates:
            comparison.line_rates[rate] = hosts.line_rate(processes)
            comparison.rows.add(
                f"iperf3_{rate // GBIT}gbit_of_nominal",
                "fraction",
                [8 * comparison.line_rates[rate] / rate],
            )
        yield contenders.Place(processes, comparison.build, hosts, per_host)


def bound_seconds(count, rate):
    """No all-reduce over @count links of that rate, in bits a second, is faster."""
    return 2 * (count - 1) / count * SIZE / (rate / 8)


def unmeasured(error):
    """The result of a scene that cannot be set up."""
    return Measured({who: str(error) for who, _, _ in OURS})


def reducers(place):
    """For enter(): seqsync with keys and without."""
    return [(who, partial(contenders.seqsync, place, who, keys=keys)) for who, keys, _ in OURS]


# ---- one worker on each host ----


def all_reduce(comparison, count, rate):
    name, options, course = (
        f"hosts_{count}_{rate // GBIT}gbit",
        comparison.options,
        comparison.course,
    )
    busy = []  # of each of our turns

    def watch(who, _operations, run):
        figures, share = busy_share(run)
        if who == "seqsync":
            busy.append(share)
        return figures

    # At 1 Gbit/s the link is the limit, which iperf3 tells.
    limits = TCP_BUFFERS if rate > GBIT else {}
    ciphers = rate > GBIT and count == 2  # the scene that compares ways to encrypt
    rounds = (
        course.fast_rounds
        if rate > GBIT
        else course.network_rounds
        if count <= 4
        else course.few_rounds
    )
    try:
        with several_hosts(comparison, count, rate, 1) as place:
            starters = (
                reducers(place)
                + [
                    ("openmpi", lambda: contenders.openmpi(place)),
                    ("gloo", lambda: contenders.gloo(place, options.python)),
                ]
                + [(who, partial(contenders.tcp, place, who, limits[who])) for who in limits]
            )
            if ciphers:
                starters.append(
                    (
                        "gloo_tls",
                        lambda: contenders.gloo_tls(place, options.tls_python or options.python),
                    )
                )
            if ciphers and options.libcrypto:
                starters.append(
                    (
                        "libcrypto",
                        lambda: contenders.seqsync(place, "libcrypto", libcrypto=options.libcrypto),
                    )
                )
            measured = interleave(*enter(starters), SIZE // 4, rounds, watch)
        measured.keep_fastest("tcp", limits)
    except Refused as error:
        measured = unmeasured(error)
    comparison.rates(name, measured)
    bound = bound_seconds(count, rate)
    for who in ("seqsync", "plaintext", "openmpi", "gloo", "tcp"):
        has_target = who in ("seqsync", "plaintext") and rate == GBIT
        target = TimeTarget(0.94, OF_BOUND.get((count, who))) if has_target else None
        if measured.has(who):
            fractions = [bound / seconds for seconds in measured.seconds[who]]
            comparison.rows.add(f"{name}_of_bound_{who}", "fraction", fractions, at_least=target)
        elif target:
            comparison.rows.missing(f"{name}_of_bound_{who}", "fraction", measured.why(who), target)
    if busy:
        comparison.rows.add(f"{name}_busy_processors", "fraction", busy)
    target = TimeTarget(0.6, 0.68) if ciphers else None
    comparison.versus(f"{name}_vs_plaintext", measured, "plaintext", at_least=target)
    for who, keys, suffix in OURS:
        if rate == GBIT:
            target = TimeTarget(0.98, OF_GLOO.get((count, who)))
        else:
            target = TimeTarget(1.0, 0.80) if count == 4 and not keys else None
        comparison.versus(f"{name}{suffix}_vs_gloo", measured, "gloo", at_least=target, ours=who)
        comparison.versus(f"{name}{suffix}_vs_openmpi", measured, "openmpi", ours=who)
    if limits:
        comparison.versus(f"{name}_plaintext_vs_tcp", measured, "tcp", ours="plaintext")
    if ciphers:
        add_fast_rows(comparison, name, measured)


def add_fast_rows(comparison, name, measured):
    """Two hosts at 10 Gbit/s: against TLS, with another OpenSSL, and against the better peer."""
    comparison.versus(f"{name}_vs_gloo_tls", measured, "gloo_tls", at_least=TimeTarget(1.0, 2.22))
    if comparison.options.libcrypto:
        comparison.versus(f"{name}_libcrypto_vs_plaintext", measured, "plaintext", ours="libcrypto")
        if measured.has("gloo_tls"):
            comparison.versus(
                f"{name}_libcrypto_vs_gloo_tls", measured, "gloo_tls", ours="libcrypto"
            )
    peers = [who for who in ("openmpi", "gloo") if measured.has(who)] or ["gloo"]
    best = min(peers, key=measured.median) if measured.has(*peers) else peers[0]
    remark = None
    if measured.has("tcp", best):
        speedup = measured.median(best) / measured.median("tcp")
        remark = f"bare TCP, which sums nothing, comes to {speedup:.2f}"
    comparison.versus(
        f"{name}_plaintext_vs_better_peer",
        measured,
        best,
        at_least=TimeTarget(1.2, 1.06),
        ours="plaintext",
        remark=remark,
    )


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
                most = max(b - a for a, b in zip(before, place.hosts.sent_bytes(), strict=False))
                sent.setdefault(who, []).append(most / operations)
                return figures

            entrants, failures = enter(
                reducers(place)
                + [
                    (
                        "one-a-host",
                        lambda: contenders.Daemons(place).workers("one-a-host", "reduce_worker", 1),
                    ),
                    ("gloo", lambda: contenders.gloo(place, comparison.options.python)),
                ]
            )
            measured = interleave(
                entrants, failures, SIZE // 4, comparison.course.few_rounds, watch
            )
    except (Refused, Failed) as error:
        measured = unmeasured(error)
    comparison.rates(name, measured)
    optimum = 2 * (count - 1) / count * SIZE
    for who, target in (("seqsync", 1.02), ("plaintext", 1.02), ("gloo", None)):
        if measured.has(who):
            shares = [most / optimum for most in sent[who]]
            comparison.rows.add(f"{name}_sent_of_optimum_{who}", "x", shares, at_most=target)
        elif target:
            comparison.rows.missing(
                f"{name}_sent_of_optimum_{who}", "x", measured.why(who), at_most=target
            )
    if measured.has("seqsync", "one-a-host"):
        comparison.rows.ratio(
            f"{name}_of_one_worker",
            measured.seconds["seqsync"],
            measured.seconds["one-a-host"],
            at_most=TimeTarget(1.05),
        )
    else:
        comparison.rows.missing(
            f"{name}_of_one_worker",
            "x",
            measured.why("seqsync", "one-a-host"),
            at_most=TimeTarget(1.05),
        )
    for who, _, suffix in OURS:
        comparison.versus(
            f"{name}{suffix}_vs_gloo", measured, "gloo", at_least=TimeTarget(1), ours=who
        )


# ---- torch.distributed ----


def torch_all_reduce(comparison, workers):
    """An ordinary tensor over 2 hosts with @workers each: the same program on both backends."""
    name, python = f"torch_x{workers}", comparison.options.python
    try:
        with several_hosts(comparison, 2, 10 * GBIT, workers) as place:
            entrants, failures = enter(
                [
                    (
                        who,
                        lambda who=who, keys=keys: contenders.Daemons(place, who, keys).torch(
                            who, python
                        ),
                    )
                    for who, keys, _ in OURS
                ]
                + [("gloo", lambda: contenders.gloo(place, python))]
            )
            measured = interleave(
                entrants, failures, TORCH_SIZE // 4, comparison.course.torch_rounds
            )
    except (Refused, Failed) as error:
        measured = unmeasured(error)
    comparison.rates(name, measured)
    for who, keys, suffix in OURS:
        target = None if keys else {1: TimeTarget(0.9, 0.72), 2: TimeTarget(1.2, 1.19)}[workers]
        comparison.versus(f"{name}{suffix}_vs_gloo", measured, "gloo", at_least=target, ours=who)


# ---- smaller forms of sums ----


def wire_formats(comparison):
    """The same sums over 2 hosts as f32, as bf16 and as int8."""
    formats = {"f32": None, "bf16": 1.9, "int8": 3.6}
    try:
        with several_hosts(comparison, 2, GBIT, 1) as place:
            starters = []
            for who, keys, suffix in OURS:
                daemons = contenders.Daemons(place, who, keys)
                for wire in formats:
                    starters.append(
                        (
                            wire + suffix,
                            partial(
                                daemons.workers, wire + suffix, "reduce_worker", arguments=[wire]
                            ),
                        )
                    )
            measured = interleave(*enter(starters), SIZE // 4, comparison.course.few_rounds)
    except (Refused, Failed) as error:
        measured = Measured({"f32" + suffix: str(error) for _, _, suffix in OURS})
    comparison.rates("wire_formats", measured)
    for _, _, suffix in OURS:
        for wire, target in formats.items():
            if target:
                comparison.versus(
                    f"wire_{wire}{suffix}_vs_f32",
                    measured,
                    "f32" + suffix,
                    at_least=TimeTarget(target),
                    ours=wire + suffix,
                )


# ---- checksums ----


def checksums(comparison):
    """Their cost over 2 hosts, when the link limits the rate and when the processors do."""
    checksums_at(comparison, GBIT, comparison.course.few_rounds)
    checksums_at(comparison, 10 * GBIT, comparison.course.checksum_rounds)


def checksums_at(comparison, rate, rounds):
    """Against daemons without checksums. Both are plaintext, since with keys there are none."""
    name = f"checksums_of_{rate // GBIT}gbit"
    # At 10 Gbit/s, runs on two machines have lost 6 and 10 %.
    target = TimeTarget(0.03, reached=0.06) if rate > GBIT else TimeTarget(0.03)
    try:
        with several_hosts(comparison, 2, rate, 1) as place:
            entrants, failures = enter(
                [
                    ("checked", lambda: contenders.seqsync(place, "checked", keys=False)),
                    (
                        "unchecked",
                        lambda: contenders.seqsync(
                            place, "unchecked", keys=False, program="tests/bench/unchecked_seqsyncd"
                        ),
                    ),
                ]
            )
            measured = interleave(entrants, failures, SIZE // 4, rounds)
    except (Refused, Failed) as error:
        measured = Measured({"checked": str(error)})
    comparison.rates(name, measured)
    if measured.has("checked", "unchecked"):
        lost = [
            1 - b / a
            for a, b in zip(
                measured.seconds["checked"], measured.seconds["unchecked"], strict=False
            )
        ]
        comparison.rows.add(
            name,
            "fraction",
            lost,
            at_most=target,
            value=1 - measured.median("unchecked") / measured.median("checked"),
        )
    else:
        comparison.rows.missing(
            name, "fraction", measured.why("checked", "unchecked"), at_most=target
        )


# ---- keys and values ----


def exchange(comparison):
    """Two hosts, each of which needs all keys and values of the other."""
    turns = {who: [] for who, _, _ in OURS}  # (bytes received, seconds, processor seconds)
    counts = {who: [] for who, _, _ in OURS}  # (moved, planned)
    failure = None
    try:
        with several_hosts(comparison, 2, GBIT, 1) as place:
            clusters = {who: contenders.Daemons(place, who, keys) for who, keys, _ in OURS}
            entrants = [
                daemons.workers(who, "exchange_worker") for who, daemons in clusters.items()
            ]
            for contender in entrants:
                contender.ask(f"prepare {TOKENS}")
            for _ in comparison.course.few_rounds.each():
                for contender in entrants:
                    who, before = contender.name, contender.cpu_seconds()
                    answers = contender.ask("run 1")
                    turns[who].append(
                        (
                            min(answer[2] for answer in answers),
                            max(answer[0] for answer in answers),
                            contender.cpu_seconds() - before,
                        )
                    )
                    for host in range(2):
                        shards = clusters[who].ask(host, "shards", f"{who}-1")
                        counts[who].append((shards["kv_moved_bytes"], shards["kv_planned_bytes"]))
            for contender in entrants:
                contender.ask("release")
    except (Refused, Failed) as error:
        failure = str(error)
    else:
        measured = Measured()
        for contender in entrants:
            who = contender.name
            received, measured.seconds[who], measured.cpu_seconds[who] = zip(
                *turns[who], strict=False
            )
            measured.bytes, measured.libraries[who] = min(received), contender.library
        comparison.rates("exchange_hosts_2_1gbit", measured)
    for who, _, suffix in OURS:
        rate_row = f"exchange_hosts_2_1gbit{suffix}_of_line_rate"
        off_row = f"exchange_hosts_2{suffix}_moved_but_not_planned"
        if failure:
            comparison.rows.missing(rate_row, "fraction", failure, at_least=TimeTarget(0.9))
            comparison.rows.missing(off_row, "bytes", failure, at_most=0)
            continue
        shares = [
            received / seconds / comparison.line_rates[GBIT] for received, seconds, _ in turns[who]
        ]
        comparison.rows.add(rate_row, "fraction", shares, at_least=TimeTarget(0.9))
        off = [abs(moved - planned) for moved, planned in counts[who]]
        comparison.rows.add(off_row, "bytes", off, at_most=0, value=max(off))
        comparison.rows.add(
            f"exchange_hosts_2{suffix}_planned",
            "bytes",
            [planned for _, planned in counts[who]],
            at_least=1,
        )
