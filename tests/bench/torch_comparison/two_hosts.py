"""Batches of real lengths on two hosts: seqsync, DeepSpeed Ulysses, and DDP on whole samples."""

import contextlib
import statistics

from comparison import hosts
from model_sweep.report import row
from result_rows import TIME_SPREAD, Target
from torch_comparison import batches
from torch_comparison.contender import Contender

LINKS = {"1 Gbit/s": 10**9, "100 Mbit/s": 10**8}
NAMES = {"seqsync": "seqsync", "ulysses": "Ulysses", "ddp": "DDP"}
TARGETS = {
    ("1 Gbit/s", "ulysses"): Target(1.3, reached=1.45, spread=0.08),
    ("1 Gbit/s", "ddp"): Target(1.45, reached=1.49, spread=0.08),
    ("100 Mbit/s", "ulysses"): Target(2.0, reached=3.48, spread=0.08),
    ("100 Mbit/s", "ddp"): Target(1.0, reached=1.38, spread=0.08),
    ("1 Gbit/s", "worst batch"): Target(0.9, reached=0.95, spread=TIME_SPREAD),
    ("100 Mbit/s", "worst batch"): Target(0.9, reached=1.04, spread=TIME_SPREAD),
}


def _measure(link, drawn, expected, rounds, **model):
    """Each contender's seconds, by round and batch, and the bytes that it has sent in a round."""
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(hosts.Hosts(2, LINKS[link]))
        contenders = {name: Contender(stack, name, hosts=network, **model) for name in NAMES}
        seconds = {name: [[] for _ in range(rounds)] for name in NAMES}
        sent, order = dict.fromkeys(NAMES, 0), [*NAMES]
        for contender in contenders.values():  # DDP rebuilds its buckets in the second step
            for lengths in [1024, 1024], max(drawn, key=max):
                contender.step(lengths)
        for number in range(rounds):
            for lengths, reference in zip(drawn, expected, strict=True):
                for name in (order := order[1:] + order[:1]):
                    before = sum(network.sent_bytes())
                    step = contenders[name].step(lengths)
                    sent[name] += (sum(network.sent_bytes()) - before) / rounds
                    step.check(name, reference)
                    seconds[name][number].append(step.seconds)
    return seconds, sent


def rows(model, layers, rounds, plot):
    """`plot` gets the batches, and the median seconds by link, contender and batch."""
    draw = batches.packs if model == "Llama" else batches.clips
    drawn = [lengths for seed in batches.SEEDS for lengths in draw(seed)]
    has_targets, medians = (model, layers) == ("Llama", 2), {}
    hosts.sweep()
    with contextlib.ExitStack() as stack:
        one = Contender(stack, "one", 1, threads=2, model=model, layers=layers)
        expected = [one.step(lengths) for lengths in drawn]
    for link in LINKS:
        seconds, sent = _measure(link, drawn, expected, rounds, model=model, layers=layers)
        each = medians[link] = {
            name: [*map(statistics.median, zip(*seconds[name], strict=True))] for name in NAMES
        }
        for i, lengths in enumerate(drawn):
            times = ", ".join(f"{NAMES[name]} {each[name][i]:.2f} s" for name in NAMES)
            print(f"{model}, {link}, {len(lengths):2} samples, longest {max(lengths):5}: {times}")
        sizes = (f"{NAMES[name]} {sent[name] / len(drawn) / 1e6:.0f} MB" for name in NAMES)
        print(f"{model}, {link}, sent in a mean step: {', '.join(sizes)}", flush=True)
        for peer in ("ulysses", "ddp"):
            pairs = zip(seconds[peer], seconds["seqsync"], strict=True)
            ratios = [sum(theirs) / sum(ours) for theirs, ours in pairs]
            name = f"{model}, {link}, speedup over {NAMES[peer]}"
            yield row(name, ratios, "ratio", least=TARGETS[link, peer] if has_targets else None)
        least = min(min(peers) / ours for ours, *peers in zip(*each.values(), strict=True))
        name = f"{model}, {link}, least speedup over the better peer of a batch"
        yield row(
            name, [least], "ratio", least=TARGETS[link, "worst batch"] if has_targets else None
        )
        name = f"{model}, {link}, bytes between the hosts against Ulysses"
        most = Target(0.5, reached=0.28) if has_targets and link == "1 Gbit/s" else None
        yield row(name, [sent["seqsync"] / sent["ulysses"]], "ratio", most=most)
    plot(drawn, medians)
