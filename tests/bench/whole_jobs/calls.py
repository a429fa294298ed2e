"""Records each model call of a rank: its route, its predicted memory and the allocator's peak."""

import dataclasses
from typing import NamedTuple

import mock_gpu
import torch

from seqsync.torch._split.calls import fitting
from seqsync.torch._split.memory import holders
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
        fit, count_call, backward = fitting.fit, WatchedModel.count_call, torch.Tensor.backward

        def observed_fit(model, module, sizes, samples, *others):
            found = fit(model, module, sizes, samples, *others)
            self._begin(model, module, sizes, samples, found)
            return found

        def observed_count(model, module, plan):
            count_call(model, module, plan)
            self._note(plan)

        def observed_backward(*args, **kwargs):
            self._end_calls(keeps_training=True)
            backward(*args, **kwargs)
            self._end_calls()

        fitting.fit = observed_fit
        WatchedModel.count_call = observed_count
        torch.Tensor.backward = observed_backward

    def end_phase(self, name):
        self._end_calls()

    def close(self):
        self._end_calls()
        print(*(f"rank {common.rank()}: {x}" for x in self._calls), sep="\n", flush=True)
        return Record(self._calls, self._peak, self._nccl)

    def _begin(self, model, module, sizes, samples, fit):
        if sizes == self._sizes:
            return
        self._end_calls(keeps_training=True)
        self._sizes = sizes
        predicted = _predictions(model, module, sizes, samples, fit)
        call = Call(torch.is_grad_enabled(), fit.tokens, predicted, torch.cuda.memory_allocated())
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


def _predictions(model, module, sizes, samples, fit):
    has_gradients = torch.is_grad_enabled()
    kinds = (model.short_calls.limits(module, x) for x in (has_gradients, True))
    limits = next((x for x in kinds if x.can_predict(sizes, fit.tokens)), None)
    if limits is None:
        return {}
    tokens = limits.equivalent(sizes, fit.tokens)
    predicted = {1: limits.bytes_of_whole(tokens, samples, fit.defers_logits)}
    if not has_gradients:
        return predicted
    for ranks in range(2, common.ranks() + 1):
        predicted[ranks] = limits.bytes_of_turn(tokens, samples, ranks)
    gradients = holders.missing_gradients(common.device())
    return {ranks: nbytes + gradients for ranks, nbytes in predicted.items()}
