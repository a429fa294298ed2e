"""The CPU time of steps with real kernels, in float32 on 2 ranks.

The models under comparison take turns. A round counts the time of both ranks, and a figure is the
median of the rounds' ratios.
"""

import time

import torch
from result_rows import TimeTarget, ratio_row

from lean_layers.ladder import RUNGS, Rung
from lean_layers.models import on_ranks

LAYERS = 2
HEAD_DIM = 32
TILE_TOKENS = 512
WARM_UP_STEPS = 2
# The figures are those of the worse model and transport.
TILES_TARGET = TimeTarget(1.15, reached=1.04)
ATTENTION_TARGET = TimeTarget(0.85, reached=0.85)


def _step_seconds(family, model, tokens):
    model.zero_grad()
    torch.manual_seed(1)
    start = time.process_time()
    family.loss(model, tokens).backward()
    return time.process_time() - start


def _gradients(model):
    return torch.cat([x.grad.flatten() for x in model.parameters()])


def _take_turns(family, rungs, width, tokens, transport, rounds):
    models = []
    for rung in rungs:
        torch.manual_seed(0)
        model = family.build(width, LAYERS, HEAD_DIM)
        models.append(rung.apply(family, model, TILE_TOKENS, transport=transport))
    seconds = [
        [_step_seconds(family, model, tokens) for model in models]
        for _ in range(WARM_UP_STEPS + rounds)
    ]
    expected = _gradients(models[0])
    for rung, model in zip(rungs, models, strict=True):
        error = (_gradients(model) - expected).abs().max() / expected.abs().max()
        assert error <= 1e-3, f"{rung.title}: the gradients are off by {error:.1e}"
    return seconds[WARM_UP_STEPS:]


def _seconds(*arguments):
    """For each rung, the seconds of each round."""
    return torch.tensor(on_ranks(_take_turns, *arguments)).sum(0).t().tolist()


def ladder_rows(family, args):
    names = [name for name in args.rung if name != "checkpoints"]
    rungs = [RUNGS[name] for name in ("checkpoints", *names)]
    reference, *others = _seconds(family, rungs, 128, 4096, "device", args.rounds)
    for name, seconds in zip(names, others, strict=True):
        title = f"{family.__name__}, {RUNGS[name].title}: CPU time / checkpoints"
        yield ratio_row(title, seconds, reference, TILES_TARGET if name == "tiles" else None)


def attention_rows(family, args):
    """A step that is nearly all attention."""
    rungs = RUNGS["checkpoints"], Rung("keep_attention", keeps_attention=True)
    for transport in ("device", "daemon"):
        reference, kept = _seconds(family, rungs, 64, 8192, transport, args.rounds)
        title = f"{family.__name__}, mostly attention, {transport}: keep_attention / checkpoints"
        yield ratio_row(title, kept, reference, ATTENTION_TARGET)
