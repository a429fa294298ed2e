"""Keeps cuDNN from building a plan for every new size of a shard.

PyTorch keeps a plan for each thread, direction and shape, and the shapes of a rank follow from the
data. So where PyTorch would take cuDNN, a call runs in the first of these ways that pays:

    cuDNN                    if this shape has a plan, or has lost a plan's time without one
    cuDNN on rounded sizes   likewise for that shape; see `_kernels/rounded.py`
    PyTorch's next kernel    unless the script has asked for cuDNN

All times are estimated from the shapes. The choice is local to a rank and changes no collective.
"""

from __future__ import annotations

import contextlib
import functools
import math
from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable, Iterator
from typing import NamedTuple

import torch
from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._kernels import fused, names, rounded, varlen
from seqsync.torch._kernels.options import Options
from seqsync.torch._plan.segments import VarlenCall
from seqsync.torch._plan.shapes import Layer
from seqsync.torch._plan.workload import PAIR_FLOPS

PLAN_SECONDS = 0.25  # an assumption; users report 0.06 to 0.5
# One for each pass. A checkpoint adds a third, but also a share of the work.
_PLANS_OF_A_SHAPE = 2
_SHAPES_MAX = 4096


class PlanHistory:
    """What the earlier steps of a context have shown."""

    def __init__(self) -> None:
        self.layers: dict[Hashable, int] = {}  # the calls of a step with one shape, by their kind
        self._lost: OrderedDict[Hashable, float] = OrderedDict()  # seconds, by shape
        # A repeated pass must take the kernels of its first run, since others round differently.
        self.shared: Choices | None = None

    def pays(self, shape: Hashable, saving: float) -> bool:
        """Returns whether to use a plan for `shape`, which saves so many seconds in this step.

        A checkpoint around a whole model begins a new step in the backward pass. That adds no
        saving.
        """
        if compat.in_backward():
            saving = 0
        lost = self._lost.pop(shape, 0) + saving
        self._lost[shape] = lost
        if len(self._lost) > _SHAPES_MAX:
            self._lost.popitem(last=False)
        return lost >= _PLANS_OF_A_SHAPE * PLAN_SECONDS


class _Candidate(NamedTuple):
    """A call for which PyTorch would take cuDNN."""

    kind: Hashable  # which the layers of a model share, whatever the batch
    shape: Hashable
    rounded_shape: Hashable | None
    other_kernel: str | None
    elements: float  # the pairs of a query and a key, times the elements of all heads
    dropout: float
    device: torch.device


class _Choice(NamedTuple):
    is_rounded: bool = False
    other_kernel: str | None = None  # that runs in place of cuDNN


_UNCHANGED = _Choice()
Choices = dict[Hashable, _Choice]


class KernelChoices:
    """Those of one step or call. Its layers and their recomputations share a shape's choice."""

    def __init__(self, history: PlanHistory) -> None:
        self._history = history
        self._layers = dict(history.layers)
        self._choices: Choices = {} if history.shared is None else history.shared
        self._uses: Counter[Hashable] = Counter()

    def _choice(self, kind: Hashable, shape: Hashable, choose: Callable[[], _Choice]) -> _Choice:
        key = kind, shape, fused.enabled_kernels()
        if key not in self._choices:
            self._choices[key] = compat.unrecorded(choose)()
        if not compat.in_backward():
            self._uses[key] += 1
            self._history.layers[kind] = self._uses[key]
        return self._choices[key]

    def _weigh(self, call: _Candidate) -> _Choice:
        other = None if _is_cudnn_named() else call.other_kernel
        if call.dropout:
            # Each kernel draws other masks, and a resumed run must draw the same without a history.
            return _Choice(other_kernel=other)

        # The first step builds its plans as one process does. Most scripts repeat its shapes.
        layers = self._layers.get(call.kind)
        flops = (layers or 0) * call.elements * PAIR_FLOPS
        seconds = names.seconds(names.CUDNN, flops, call.device)

        def pays(shape: Hashable, slowdown: float) -> bool:
            saving = seconds * (slowdown - 1) if layers else math.inf
            return self._history.pays((call.kind, shape), saving)

        with_plan, shape = _UNCHANGED, call.shape
        if call.rounded_shape not in (None, call.shape):
            if pays(call.shape, rounded.SLOWDOWN):
                return _UNCHANGED
            with_plan, shape = _Choice(is_rounded=True), call.rounded_shape
        if other is None or pays(shape, names.slowdown(other, names.CUDNN, call.device)):
            return with_plan
        return _Choice(other_kernel=other)

    def instead_of_cudnn(
        self, layer: Layer, call: VarlenCall, q: Tensor, k: Tensor, options: Options
    ) -> varlen.VarlenKernel:
        """Returns the kernel for a call to which `varlen.choose` has given cuDNN."""
        kind = _kind_of(layer)

        def shape_of(call: VarlenCall) -> Hashable:
            rows = int(call.q_starts[-1]), int(call.k_starts[-1])
            longest = call.q_longest, call.k_longest
            heads = q.shape[1:], k.shape[1:]
            return rows, longest, call.segments, call.causal, heads, q.dtype, options.dropout

        def choose() -> _Choice:
            longer = rounded.call_for(call, q, k, options.dropout)
            has_flash = fused.has_flash(q.device, q.dtype, q.shape[2], options.dropout)
            pairs = float(call.q_starts.diff().double() @ call.k_starts.diff().double())
            candidate = _Candidate(
                kind,
                shape_of(call),
                longer and shape_of(longer),
                fused.flash_name() if has_flash else None,
                pairs / (2 if call.causal else 1) * q.shape[1] * q.shape[2],
                options.dropout,
                q.device,
            )
            return self._weigh(candidate)

        choice = self._choice(kind, shape_of(call), choose)
        if choice.other_kernel:
            return varlen.VarlenKernel(choice.other_kernel, fused.flash)
        return varlen.VarlenKernel(names.CUDNN, rounded.cudnn if choice.is_rounded else fused.cudnn)

    def sdpa(
        self,
        function: Callable[..., Tensor],
        q: Tensor,
        k: Tensor,
        v: Tensor,
        *,
        mask: Tensor | None = None,
        causal: bool = False,
        dropout: float = 0,
        layer: Layer | None = None,
    ) -> tuple[Tensor, str | None]:
        """Returns `function(q, k, v)`, which calls SDPA with such operands and options.

        The second result names the kernel, if it ran in place of cuDNN.
        """
        dtype = torch.get_autocast_dtype("cuda") if torch.is_autocast_enabled("cuda") else q.dtype
        if not q.is_cuda or q.ndim != 4 or dtype.itemsize != 2:  # cuDNN takes only 16 bits
            return function(q, k, v), None
        tokens = q.shape[2], k.shape[2]
        sizes = rounded.batch_sizes(q, k, mask, causal)
        kind = _kind_of(layer) if layer else (q.shape[3], tokens[0] == tokens[1], mask is None)

        def shape_of(tokens: tuple[int, int]) -> Hashable:
            mask_shape = None if mask is None else mask.shape
            return tokens, q.shape[:2], k.shape[:2], v.shape[3], mask_shape, causal, dtype, dropout

        def choose() -> _Choice:
            a, b, c = (x.new_empty(x.shape[3], dtype=dtype).expand(x.shape) for x in (q, k, v))
            backend = functools.partial(compat.sdpa_backend, a, b, c, dropout, causal, mask)
            if backend() != "CUDNN_ATTENTION":
                return _UNCHANGED
            others = {"FLASH_ATTENTION": fused.flash_name(), "EFFICIENT_ATTENTION": names.EFFICIENT}
            with _without_cudnn():
                other = others.get(backend())
            candidate = _Candidate(
                kind,
                shape_of(tokens),
                sizes and shape_of(sizes),
                other,
                q.numel() * k.shape[2] / (2 if causal else 1),
                dropout,
                q.device,
            )
            return self._weigh(candidate)

        choice = self._choice(kind, shape_of(tokens), choose)
        if sizes and choice.is_rounded:
            return rounded.on_batch(function, q, k, v, sizes), None
        if not choice.other_kernel:
            return fused.fix_gradient_layout(function(q, k, v)), None
        with _without_cudnn():
            return function(q, k, v), choice.other_kernel


def _kind_of(layer: Layer) -> Hashable:
    return layer.heads, layer.width, layer.cross, layer.dtype


def _is_cudnn_named() -> bool:
    """Whether PyTorch prefers cuDNN only because the script has said so."""
    return not torch.backends.cuda.flash_sdp_enabled() or compat.has_sdpa_priority()


@contextlib.contextmanager
def _without_cudnn() -> Iterator[None]:
    """Has SDPA take its next kernel. cuDNN must be enabled before."""
    torch.backends.cuda.enable_cudnn_sdp(False)
    try:
        yield
    finally:
        torch.backends.cuda.enable_cudnn_sdp(True)
