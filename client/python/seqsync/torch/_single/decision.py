"""Says whether a long call is split: if it might not fit whole, or if that is faster.

A call is never repeated, so it runs whole only with a margin, and only after one like it has been
split and measured. The predictions are those of `_split/prediction`.
"""

from __future__ import annotations

import collections
import dataclasses
import enum
import math
import os
import weakref
from collections.abc import Hashable
from typing import NamedTuple

import torch
from torch import nn

from seqsync._patching import patched
from seqsync.errors import Error
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import tree
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._models.call.cost import Cost
from seqsync.torch._models.explain.record import RecordedCall, StepRecord
from seqsync.torch._single import backward, copies, settings, shares
from seqsync.torch._single.job import ScriptRun, SharedJob
from seqsync.torch._single.process import process
from seqsync.torch._single.shares import Shares
from seqsync.torch._split.decision.fitting import PROMPT_TOKENS, USABLE
from seqsync.torch._split.prediction import clips, room
from seqsync.torch._split.prediction.limits import Limits
from seqsync.torch._split.prediction.planner import cost_of_turn
from seqsync.torch._split.prediction.tokens import Shape

_TRIAL_WEIGHTS = 10_000_000
_FOR_IMAGES = 1 / 4  # of the free memory, which a VAE may take by an estimate


class SplitReason(enum.Enum):
    """Each text follows "since"."""

    UNMEASURED = "no call like it has been measured"
    TOO_LARGE = "it is predicted to need over 70 % of the memory left for it"
    FASTER = "it fits, but is predicted to be faster when split"
    TRIAL = "a model with under 10 million weights is taken for a trial"
    ABOVE_LIMIT = "it has more tokens than SEQSYNC_SPLIT_ABOVE"
    BELOW_LIMIT = "its batch counts as short by SEQSYNC_SPLIT_ABOVE"
    SHORT = "it has no more tokens than a prompt"
    FITS = "it is predicted to fit, and to be no faster when split"
    CLIP_FITS = "it is predicted to fit"

    @property
    def is_split(self) -> bool:
        fits = self in (SplitReason.FITS, SplitReason.CLIP_FITS)
        return not fits and self not in (SplitReason.BELOW_LIMIT, SplitReason.SHORT)


class Model:
    """Keeps what the split calls of one module have shown. It must not keep the module."""

    def __init__(self, module: nn.Module) -> None:
        self.name = type(module).__name__
        self.module = weakref.ref(module)
        self.limits = {False: Limits(module), True: Limits(module)}  # by the use of gradients
        self.clips = collections.defaultdict[str, clips.MeasuredClips](clips.MeasuredClips)
        self.record = StepRecord(on_end=weakref.WeakMethod(self.explain))
        self.record.warns_of_kernels = False  # alone.py does, and has another remedy.
        self.token_share = 0.0  # the largest so far, since a step cache skips layers in some calls
        self.latest: RecordedCall | None = None
        self.sent_bytes = 0  # of the operands of the latest call that no helper has kept
        # Without checkpoints, a helper holds the weights until the backward pass.
        self.saved_bytes = sum(p.numel() * p.itemsize for p in tree.parameters(module))
        self._is_explained = False

    def explain(self) -> None:
        """With SEQSYNC_EXPLAIN, reports on the first call that is trained."""
        module = self.module()
        if (
            os.environ.get("SEQSYNC_EXPLAIN") == "1"
            and module is not None
            and not self._is_explained
        ):
            self._is_explained = True
            print(f"seqsync: the first training step of {self.name}")
            print(self.record.report(module, self.latest))


class _Training:
    """Counts the long calls before one backward pass, whose activations add up."""

    calls = 0
    most_calls = 1
    latest_pass = 0

    @classmethod
    def calls_left(cls) -> int:
        """Counts a new call, and returns how many share the free memory with it."""
        if cls.latest_pass != backward.PassCounts.of_script:
            cls.latest_pass = backward.PassCounts.of_script
            cls.most_calls = max(cls.calls, 1)
            cls.calls = 0
        cls.calls += 1
        return max(cls.most_calls - cls.calls + 1, 1)


@dataclasses.dataclass
class CallDecision:
    reason: SplitReason
    has_gradients: bool
    measures: bool = False
    tokens: float = math.inf  # the most that the call may have
    memory: tuple[float, float] | None = None  # that it needs whole, and that it may use
    whole_bytes: float = 0  # that it needs whole, if that is known
    gradient_bytes: int = 0  # that the script has yet to allocate for the weights
    calls: int = 1  # that share the free memory until a backward pass
    shares: Shares = ()
    shape: Shape | None = None
    kind: Hashable = None
    clip: _VaeCall | None = None


class _VaeCall(NamedTuple):
    measured: clips.MeasuredClips
    clip: clips.Clip


def decide(run: ScriptRun, model: Model, module: nn.Module, inputs: Inputs) -> CallDecision:
    weights = tree.parameters(module)
    trainable = bytes([p.requires_grad for p in weights])
    needs_gradient = any(trainable) or any(x.requires_grad for x in tensors_of(inputs).values())
    has_gradients = torch.is_grad_enabled() and (needs_gradient or module.training)
    limits = model.limits[has_gradients]
    shape = Shape.of(inputs, 0)
    kind = module.training, trainable, torch.is_autocast_enabled(process.device.type)
    tokens = limits.predict(shape.sizes)
    limits.integers.add(shape)
    nearest = limits.nearest(kind, shape, tokens)
    found = CallDecision(SplitReason.UNMEASURED, has_gradients, nearest.is_worth_measuring, tokens)
    found.shape = shape
    found.kind = kind
    calls_left = _Training.calls_left() if has_gradients else 1
    if nearest.demand and nearest.is_in_reach:
        found.whole_bytes = nearest.demand.bytes_of_whole(nearest.tokens, shape.samples, False)
    if has_gradients:
        missing = (p for p in weights if p.requires_grad and p.grad is None)
        found.gradient_bytes = sum(p.numel() * p.itemsize for p in missing)
        found.calls = calls_left
    if (threshold := run.threshold()) is not None:
        found.reason = SplitReason.BELOW_LIMIT if tokens <= threshold else SplitReason.ABOVE_LIMIT
    elif tokens <= PROMPT_TOKENS:
        found.reason = SplitReason.SHORT
    elif nearest.demand and nearest.is_in_reach:
        free = room.free_bytes(process.device) - found.gradient_bytes
        need = found.whole_bytes
        found.memory = need, USABLE * free / calls_left
        found.measures = nearest.is_beyond
        fits = need <= USABLE * free / calls_left
        found.reason = _if_it_fits(run, model, found, inputs) if fits else SplitReason.TOO_LARGE
    return found


def _if_it_fits(run: ScriptRun, model: Model, found: CallDecision, inputs: Inputs) -> SplitReason:
    limits = model.limits[found.has_gradients]
    if run.splits_trials and limits.transformer.weights < _TRIAL_WEIGHTS:
        return SplitReason.TRIAL
    if SharedJob.planner is None or process.script.loss or not SharedJob.devices:
        return SplitReason.UNMEASURED
    if settings.threads_of_rank() < torch.get_num_threads():  # The script has all cores already.
        return SplitReason.FITS
    assert found.shape
    passes = 3 if found.has_gradients else 1  # with the recomputation or the gradients
    nbytes = passes * model.sent_bytes + sum(x.nbytes for x in tensors_of(inputs).values())
    tokens = model.token_share * found.tokens
    with torch.set_grad_enabled(found.has_gradients):
        cost = cost_of_turn(
            limits.transformer, tokens, found.shape.samples, nbytes, limits.operators
        )
    cost = cost._replace(overhead_ns=cost.overhead_ns * passes // 3)
    # A slow helper takes less work. To the planner, the rest is work that all ranks repeat.
    rates = [x.rate for x in SharedJob.devices]
    excess = max(len(rates) * rates[0] / sum(rates) - 1, 0) / (len(rates) - 1)
    repeated = int(cost.flops * excess)
    cost = cost._replace(flops=cost.flops - repeated, repeated_flops=cost.repeated_flops + repeated)
    costs = [cost, *[Cost()] * (process.script.size - 1)]
    try:
        ranks, *_ = SharedJob.planner.plan(costs, [True] * len(costs))
    except Error:  # as while the daemon restarts
        return SplitReason.FITS
    return SplitReason.FASTER if ranks > 1 else SplitReason.FITS


def decide_for_vae(
    run: ScriptRun, model: Model, vae: nn.Module, method: str, clip: clips.Clip
) -> CallDecision:
    """Decides for an encoder or a decoder without gradients, which has no tokens to count."""
    measured = model.clips[method]
    need = measured.predict(clip)
    free = room.free_bytes(process.device)
    allowed = (USABLE if measured else _FOR_IMAGES) * free
    reason = SplitReason.CLIP_FITS if need <= allowed else SplitReason.TOO_LARGE
    if run.threshold() == 0 or math.isinf(need):
        reason = SplitReason.UNMEASURED if run.threshold() != 0 else SplitReason.ABOVE_LIMIT
    memory = None if math.isinf(need) else (need, allowed)
    found = CallDecision(reason, False, clip not in measured, memory=memory)
    found.whole_bytes = 0 if math.isinf(need) else need
    found.clip = _VaeCall(measured, clip)
    return found


def divide(model: Model, found: CallDecision) -> None:
    """Chooses the shares of a split call, and the room for the copies that helpers keep."""
    own, *others = SharedJob.devices
    helpers = [x._replace(free=x.free + copies.Kept.used) for x in others]
    saved = model.saved_bytes * found.has_gradients
    # That may be an overestimate, so it gives a helper no less than the script.
    frees = [max(x.free - saved, min(x.free, own.free)) for x in helpers]
    frees.insert(0, own.free - found.gradient_bytes * bool(own.total))
    pairs = zip(SharedJob.devices, frees, strict=True)
    devices = [x._replace(free=USABLE * free / found.calls) for x, free in pairs]
    found.shares = shares.plan(devices, found.whole_bytes)
    # The script's activations cannot need more than its free memory, and a helper has no others.
    first, *rest = found.shares or [1] * len(devices)
    rooms = (x.free - own.free * share / first for x, share in zip(helpers, rest, strict=True))
    copies.Kept.room = min(rooms)


def learn(model: Model, found: CallDecision, call: RecordedCall, allocated: int, sent: int) -> None:
    """Follows a split call, which has kept `allocated` bytes and has `sent` others."""
    model.latest = call
    model.sent_bytes = sent
    if found.clip and call.footprint:
        whole = call.footprint.whole
        found.clip.measured.add(found.clip.clip, whole.peak + whole.largest_tensor)
    if found.shape is None:
        return
    limits = model.limits[found.has_gradients]
    with patched(process.context, "module", model.module()):
        limits.add(found.kind, found.shape, call, 0, False, call.group.size)
        model.token_share = max(model.token_share, limits.token_share)
        if found.measures:
            limits.add_memory(found.kind, found.shape, call, allocated)
