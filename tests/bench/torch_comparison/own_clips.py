"""Each rank has a clip of its own: `per_rank_batches="separate"` against DDP, for a Wan."""

import contextlib
import statistics

import torch
from comparison import hosts
from model_sweep.ranks import Ranks
from model_sweep.report import row
from result_rows import ESTIMATE_SPREAD, TIME_SPREAD, Target
from torch_comparison import batches
from torch_comparison.contender import DEADLINE_SECONDS, Contender
from torch_comparison.steps import Wan

from seqsync.torch import Context, Speeds
from seqsync.torch._models.cost import CostModel, Inputs

STEPS = 40
STEPS_ON_HOSTS = 12
STEPS_ESTIMATED = 300
EQUAL_FRAMES = 5
LINK_BITS = 10**8
TARGETS = {
    "mixed": Target(1.35, reached=1.347, spread=TIME_SPREAD),
    "equal": Target(0.97, reached=0.97, spread=0.67),
    "hosts": Target(1.0, reached=1.11, spread=TIME_SPREAD),
    "worst batch": Target(0.9, reached=0.86, spread=TIME_SPREAD),
    "estimate": Target(2.7, reached=2.82, spread=ESTIMATE_SPREAD),
}


def _measure(stack, drawn, layers, network=None):
    """The seconds of DDP and those of seqsync, for each batch. They take turns."""
    options = {"hosts": network, "model": "WanOnOwnClip", "layers": layers}
    contenders = {name: Contender(stack, name, **options) for name in ("ddp", "separate")}
    # DDP rebuilds its buckets, and seqsync opens its jobs, with sizes that do not come again.
    for contender in contenders.values():
        for frames in (2, 2), (8, 2), (2, 8):
            contender.step([batches.FRAME_TOKENS * count for count in frames])
    pairs = []
    for number, lengths in enumerate(drawn):
        order = sorted(contenders, reverse=number % 2 == 1)
        steps = {name: contenders[name].step(lengths) for name in order}
        steps["separate"].check("seqsync", steps["ddp"], reference="DDP")
        pairs.append((steps["ddp"].seconds, steps["separate"].seconds))
        print(f"{lengths} tokens: DDP {pairs[-1][0]:.3f} s, seqsync {pairs[-1][1]:.3f} s")
    return pairs


def _speedup(pairs):
    return sum(ddp for ddp, _ in pairs) / sum(ours for _, ours in pairs)


def node_rows(layers, steps):
    mixed = batches.own_clips(2, steps or STEPS)
    equal = [[EQUAL_FRAMES * batches.FRAME_TOKENS] * 2] * len(mixed)
    with contextlib.ExitStack() as stack:
        pairs = _measure(stack, mixed + equal, layers)
    name = "a clip for each of 2 ranks, speedup over DDP"
    yield row(name, [_speedup(pairs[: len(mixed)])], "ratio", least=TARGETS["mixed"])
    ratios = [ddp / ours for ddp, ours in pairs[len(mixed) :]]
    yield row("clips of equal size, speedup over DDP", ratios, "ratio", least=TARGETS["equal"])


def host_rows(layers, steps):
    hosts.sweep()
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(hosts.Hosts(2, LINK_BITS))
        pairs = _measure(stack, batches.own_clips(2, steps or STEPS_ON_HOSTS), layers, network)
    name = "a clip for each of 2 hosts, 100 Mbit/s"
    yield row(f"{name}, speedup over DDP", [_speedup(pairs)], "ratio", least=TARGETS["hosts"])
    worst = min(ddp / ours for ddp, ours in pairs)
    yield row(f"{name}, on the worst batch", [worst], "ratio", least=TARGETS["worst batch"])


def _costs(layers, lengths):
    """The counted cost of a call, by its tokens."""
    model = Wan.build(layers)
    cost_model = CostModel()
    costs = {}
    for tokens in lengths:
        video, text = Wan.sample(tokens, torch.Generator())
        arguments = video[None], torch.tensor([500]), text[None]
        inputs = Inputs.of("forward", dict(enumerate(arguments)))
        with cost_model.counting(inputs, model):
            model(*arguments)
        costs[tokens] = cost_model.predict(inputs, model)
    return costs


def _predict(steps):
    """For the calls of each step, the daemon's seconds without splitting and with its plan."""
    runtime = Context(torch.nn.Identity()).runtime
    job = runtime.jobs.current
    rates = job.rates(runtime.group, Speeds(), runtime.device)
    pairs = []
    for costs in steps:
        calls = job.plan_calls(costs, rates)
        loads = [sum(x.seconds for x in calls if rank in x.ranks) for rank in range(len(calls))]
        pairs.append((max(x.whole_seconds for x in calls), max(loads)))
    runtime.group.transport.barrier()
    return pairs


def estimate_rows(layers):
    """Nothing is timed. The cost model leaves out the gradients' average and the optimizer."""
    drawn = batches.own_clips(8, STEPS_ESTIMATED)
    with Ranks(8, DEADLINE_SECONDS) as ranks:
        costs = ranks.first(_costs, layers, {tokens for lengths in drawn for tokens in lengths})
        pairs = ranks.all(_predict, [[costs[tokens] for tokens in lengths] for lengths in drawn])[0]
    ddp, ours = map(statistics.mean, zip(*pairs, strict=True))
    print(f"predicted mean step of 8 ranks: DDP {ddp:.3f} s, seqsync {ours:.3f} s")
    name = "a clip for each of 8 ranks, over DDP (cost model, not timed)"
    yield row(name, [ddp / ours], "ratio", least=TARGETS["estimate"])
