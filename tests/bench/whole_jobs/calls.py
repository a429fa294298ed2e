"""Records each model call of a rank: its route, its predicted memory and the allocator's peak."""

import dataclasses
from typing import NamedTuple

import mock_gpu
import torch

from seqsync.torch._split.calls import fitting_facts
from seqsync.torch._split.model import watched
from seqsync.torch._split.model.watched import WatchedModel
from whole_jobs.recipes import common


@dataclasses.dataclass
class Call:
    has_gradients: bool
    tokens: float
    predicted: dict[int, float]  # bytes by the number of ranks, if there is a prediction
    before: int  # allocated bytes
    real: int = 0  # the peak above those, with the script's loss and the backward pass
    ranks: int = 1
    is_beside_turns: bool = False


class Record(NamedTuple):
    calls: list[Call]
    peak: int  # of the whole job
    nccl: int


class CallObserver(common.Log):
    """Wraps two functions of seqsync to read its decisions, and changes none."""

    def __init__(self):
        self._calls = []
        self._running = []
        self._peak = self._nccl = 0
        self._sizes = None  # of a call that is offered, and may be fitted again
        assess, count_call, backward = (
            fitting_facts.assess,
            WatchedModel.count_call,
            torch.Tensor.backward,
        )

        def observed_assess(model, module, inputs, shape, *others):
            found = assess(model, module, inputs, shape, *others)
            self._begin(model, module, shape, found)
            return found

        def observed_count(model, module, plan):
            count_call(model, module, plan)
            self._note(plan)

        def observed_backward(*args, **kwargs):
            self._end_calls(keeps_training=True)
            backward(*args, **kwargs)
            self._end_calls()

        fitting_facts.assess = observed_assess
        WatchedModel.count_call = observed_count
        torch.Tensor.backward = observed_backward

    def end_phase(self, name):
        self._end_calls()

    def close(self):
        self._end_calls()
        print(*(f"rank {common.rank()}: {x}" for x in self._calls), sep="\n", flush=True)
        return Record(self._calls, self._peak, self._nccl)

    def _begin(self, model, module, shape, found):
        if shape.sizes == self._sizes:
            return
        self._end_calls(keeps_training=True)
        self._sizes = shape.sizes
        predicted = _predictions(model, module, shape, found)
        call = Call(torch.is_grad_enabled(), found.tokens, predicted, torch.cuda.memory_allocated())
        self._calls.append(call)
        self._running.append(call)

    def _note(self, plan):
        self._sizes = None
        call = self._calls[-1]
        call.is_beside_turns = bool(plan.owners)
        if common.rank() % len(plan.sizes) in plan.owners:
            call.ranks = len(plan.sizes)

    def _end_calls(self, keeps_training=False):
        peak = torch.cuda.max_memory_allocated()
        torch.cuda.reset_peak_memory_stats()
        self._peak = max(self._peak, peak)
        self._nccl = max(self._nccl, mock_gpu.nccl_bytes())
        self._sizes = None
        for call in self._running:
            call.real = max(call.real, peak - call.before)
        self._running = [x for x in self._running if keeps_training and x.has_gradients]


def _predictions(model, module, shape, found):
    if not torch.is_grad_enabled():
        prediction = fitting_facts.predict_without_gradients(model, module, shape, found.tokens)
        return {1: prediction.whole[found.fit.defers_logits]} if prediction else {}
    limits = model.short_calls.limits(module, True)
    nearest = limits.nearest(fitting_facts.kind_of_call(model, module), shape, found.tokens)
    if not (nearest.demand and nearest.is_in_reach):
        return {}
    size = nearest.tokens, shape.samples
    predicted = {1: nearest.demand.bytes_of_whole(*size, found.fit.defers_logits)}
    for ranks in range(2, common.ranks() + 1):
        predicted[ranks] = nearest.demand.bytes_of_turn(*size, ranks)
    gradients = sum(watched.missing_gradients(common.device()).values())
    return {ranks: nbytes + gradients for ranks, nbytes in predicted.items()}
