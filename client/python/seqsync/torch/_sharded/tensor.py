"""The tensor subclass."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, TypeGuard, cast

import torch
from torch import Tensor

from seqsync.torch import _compat
from seqsync.torch._sharded import geometry, moves
from seqsync.torch._sharded.activations import measuring
from seqsync.torch._sharded.call import SplitCall, running
from seqsync.torch._sharded.placement import Axes, Placement, Split, deciding_axis

if TYPE_CHECKING:
    from seqsync.torch._sharded.head import Head
    from seqsync.torch._sharded.masks import MaskInfo
    from seqsync.torch._sharded.shards import Shard
    from seqsync.torch._sharded.trace import Trace

_NO_MEMORY = (
    "a sharded tensor has no memory that an extension or an assignment to .data could use; pass "
    "seqsync.torch.whole(x) instead"
)


class Origin(NamedTuple):
    """A tensor is a copy of `source`, whose gradient `adapt` turns into its own."""

    source: Sharded
    adapt: Callable[[Tensor], Tensor] | None = None
    redo: Callable[[Any], Tensor] | None = None  # gives such a copy of a function of `source`


class ViewFamily:
    """A tensor and its views."""

    def __init__(self, root: Sharded) -> None:
        self._root = weakref.ref(root)
        self.detached_base: Any = None  # a detached root, for detached views that outlive it
        self.shard: Shard | None = None  # if other ranks may ask for it
        self.views: list[weakref.ref[Sharded]] = []

    @property
    def root(self) -> Sharded:
        root: Sharded = self.detached_base if (alive := self._root()) is None else alive
        return root


class Sharded(Tensor):
    """Has the shape and strides of the tensor in one process.

    It is *split* if `local` has only this rank's indices along `axes`. With two axes, they lie along
    the second, and the first has size 1. It is *whole* if `axes` is empty. It is *deferred* while
    it has a `compute` function, which gives its whole value at the first use. A split one with a
    `head` computes its part when `local` is first read.

    Code that bypasses `__torch_function__` sees a tensor whose gradient flows into `local`.
    """

    call: SplitCall  # that made it
    axes: Axes = ()
    placement: Placement | None = None
    strides: tuple[int, ...] | None = None  # None if it is contiguous
    cached_layouts: dict[tuple[Axes, Placement | None], Tensor] | None = (
        None  # its values in other layouts
    )
    compute: Callable[[], Tensor] | None = None
    mask_info: MaskInfo | None = None  # what is known of a deferred value
    head: Head | None = None
    template: Any = None  # if it has or had a head: stands for the part, but has no values
    misses_gradient = False  # an operator has used its head in its place
    trace: Trace | None = None  # a `Trace`, which collects the gradients of such operators
    origin: Origin | None = None
    whole_since = 0  # see `views.now`
    filled: Sharded | None = None  # with zeros for skipped padding
    retains = False  # after `retain_grad`
    retained: Tensor | None = None  # its gradient then
    shared_id = 0  # its number in `Reads`, which is equal on all ranks
    version: int | None = None  # of a whole `local`, when the wrapper was attached to it
    is_used = False  # by an operator, with gradients
    is_attached = True  # the gradient of the wrapper itself flows into the current `local`
    # A view is computed again after a write. See views.py.
    family: ViewFamily | None = None
    steps: tuple[Callable[[Tensor], Tensor], ...] = ()  # from the root to this view
    base: Sharded | None = None  # the root, unless this view is detached
    is_stale = False

    # `dispatch.py` sets these two.
    on_function: Callable[..., Any]
    on_operator: Callable[..., Any]

    if not TYPE_CHECKING:  # plain attributes are much faster than `__torch_function__`
        shape = ndim = dtype = device = None

        def size(self, dim=None):
            return self.shape if dim is None else self.shape[dim]

        def dim(self):
            return self.ndim

        def numel(self):
            return self.shape.numel()

        def stride(self, dim=None):
            strides = self.strides or geometry.dense(self.shape)
            return strides if dim is None else strides[dim]

    @functools.cached_property
    def local(self) -> Tensor:
        local: Tensor = self.head.compute()
        self.head = None
        return local

    def __len__(self) -> int:
        if not self.shape:
            raise TypeError("len() of a 0-d tensor")
        return self.shape[0]

    def __iter__(self) -> Iterator[Tensor]:
        return iter(self.unbind(0))

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return Sharded.on_function(func, args, kwargs or {})

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        return Sharded.on_operator(func, args, kwargs or {})

    def __reduce_ex__(self, protocol: Any) -> Any:
        return full_tensor(self).__reduce_ex__(protocol)

    def __deepcopy__(self, memo: Any) -> Any:
        return full_tensor(self).__deepcopy__(memo)


if TYPE_CHECKING:

    class SplitTensor(Sharded):
        """Tells the type checker that a `Sharded` is split, and so has a placement."""

        placement: Placement
else:
    SplitTensor = Sharded


def split_of(x: SplitTensor) -> Split:
    return Split(x.axes, x.placement)


def is_split(x: object) -> TypeGuard[SplitTensor]:
    return type(x) is Sharded and x.placement is not None


def is_tracked(x: Any) -> TypeGuard[Sharded]:
    """Whether writes to `x` need more than a write to the tensor that it holds."""
    return type(x) is Sharded and (x.placement is not None or bool(x.steps))


def local_template(x: Sharded) -> Tensor:
    """A tensor with the type and the history of the part. It may have no values."""
    return cast(Tensor, x.template) if x.head else x.local


def entries(x: Sharded) -> list[Tensor]:
    """The tensors through which the gradient of `x` enters its call."""
    return [y for y in (x.head.tensors() if x.head else [x.local]) if y.requires_grad]


def from_local(
    call: SplitCall, local: Tensor, axes: Axes = (), placement: Placement | None = None
) -> Sharded:
    """Wraps a part, or a whole tensor."""
    shape = local.shape
    if placement is not None:
        sizes = list(shape)
        for axis, part, size in zip(axes, placement.sizes, placement.shape, strict=True):
            assert sizes[axis] == part, "a rule has lost track of the split axis"
            sizes[axis] = size
        if placement.total:
            shape = torch.Size(sizes)
        else:
            local, axes, placement = local.reshape(sizes), (), None
            shape = local.shape
    if not local.requires_grad:
        x = _wrapper(shape, local.dtype, local.device)
    elif torch.is_grad_enabled():
        x = _attach(None, local, shape, call, (axes, placement))
    else:
        with torch.inference_mode(False), torch.enable_grad():
            x = _attach(None, local, shape, call, (axes, placement))
    x.local, x.call = local, call
    if placement is not None:
        x.axes, x.placement = axes, placement
    else:
        x.strides, x.version = (
            None if local.is_contiguous() else local.stride(),
            _compat.version(local),
        )
    if (measurement := measuring.current) and not measurement.in_operator:
        # Code that is no operator has computed it, such as a module that runs on plain parts.
        measurement.record(local, scale_of(x))
        measurement.end_span(scale_of(x))
    return x


def scale_of(x: Tensor) -> float:
    """The size of `x` over that of this rank's part."""
    return x.placement.total / max(x.placement.count, 1) if is_split(x) else 1


def from_local_simplified(
    call: SplitCall, local: Tensor, axes: Axes, placement: Placement
) -> Sharded:
    """As `from_local`, but along one axis if that alone decides the rank."""
    if len(axes) == 2:
        index, single = call.memo(("simplest", placement), lambda: simplest(call, placement))
        if index is not None:
            sizes = [single.count if i == index else n for i, n in enumerate(placement.shape)]
            local = local.movedim(axes, (0, 1))[0].unflatten(0, sizes).movedim((0, 1), axes)
            axes, placement = (axes[index],), single
    return from_local(call, local, axes, placement)


def simplest(call: SplitCall, placement: Placement) -> tuple[int | None, Placement]:
    found = deciding_axis(placement.ranks) if placement.total else None
    return (
        (None, placement)
        if found is None
        else (found[0], call.placement(found[1], placement.planned))
    )


def defer(
    call: SplitCall,
    template: Tensor,
    shape: Sequence[int],
    compute: Callable[[], Tensor],
    adjoint: Callable[[Tensor], Tensor] | None = None,
) -> Sharded:
    """A tensor with the type of `template`. `adjoint` turns its gradient into that of `template`."""
    if template.requires_grad and torch.is_grad_enabled():
        x = _attach(None, template, torch.Size(shape), call, adjoint)
    else:
        x = _wrapper(torch.Size(shape), template.dtype, template.device)
    x.local, x.call = template, call
    x.compute = functools.partial(_with_grad_mode, torch.is_grad_enabled(), compute)
    return x


def _with_grad_mode(enabled: bool, compute: Callable[[], Tensor]) -> Tensor:
    with torch.inference_mode(False), torch.set_grad_enabled(enabled):
        return compute()


def adopt(x: Sharded, value: Tensor) -> None:
    """Gives `x` the layout and the memory of `value`."""
    if type(value) is Sharded:
        x.local, x.axes, x.placement = current(value).local, value.axes, value.placement
    else:
        x.local, x.axes, x.placement = value, (), None
    x.cached_layouts = x.filled = x.compute = x.mask_info = x.head = x.trace = x.version = None
    x.is_stale = False


def reattach(x: Sharded) -> None:
    """After `x.local` has got another history."""
    if x.local.requires_grad and not torch.is_inference_mode_enabled():
        with torch.enable_grad(), _compat.without_subclasses():
            _attach(x, x.local, x.shape, x.call, (x.axes, x.placement))
    x.is_attached, x.version = True, None if x.placement else _compat.version(x.local)


def current(x: Sharded) -> Sharded:
    """Brings a stale view or a deferred tensor up to date."""
    if x.is_stale and x.family:
        adopt(x, functools.reduce(lambda y, step: step(y), x.steps, cast(Tensor, x.family.root)))
    elif x.compute:
        adopt(x, x.compute())
    return x


def to_local(x: Any, axes: Axes = (), placement: Placement | None = None) -> Any:
    """This rank's plain part of `x` in the given layout, or all of `x`. It must not be written."""
    if type(x) is Sharded:
        if current(x).placement is not None:
            if x.axes == axes and x.placement == placement:
                return x.local
            if (copy := gathered_copy(x)) is not x:
                return to_local(copy, axes, placement)
            cached_layouts = x.cached_layouts = x.cached_layouts or {}
            if (axes, placement) not in cached_layouts:
                if x.call.ranks_may_differ and not x.call.reads.agree(x.shared_id, [x]):
                    return to_local(x, axes, placement)
                source, target = (x.axes, x.placement), (axes, placement)
                moved = moves.convert(x.call, x.local, x.shape, source, target, x.strides)
                cached_layouts[axes, placement] = moved
            return cached_layouts[axes, placement]
        x = x.local
    return x if placement is None else moves.take(x, axes, placement)


def full_tensor(x: Any) -> Any:
    """All of `x` as a plain tensor, which must not be written. Other values pass through."""
    return to_local(x) if type(x) is Sharded else x


def gathered_copy(x: Tensor) -> Tensor:
    """What stands for `x` in a hook that the ranks have gathered it for, or else `x`."""
    hook = running.script_hook
    if hook is None or type(x) is not Sharded or x.family not in hook.copies:
        return x
    return functools.reduce(lambda y, step: step(y), x.steps, hook.copies[x.family].whole)


def redistribute(x: Tensor, call: SplitCall, axes: Axes, placement: Placement) -> Sharded:
    """A copy of `x` in another layout."""
    if type(x) is Sharded:
        x.is_used |= torch.is_grad_enabled()
    if is_split(x) and x.axes == axes and x.placement == placement:
        return x
    y = from_local(call, to_local(x, axes, placement), axes, placement)
    y.strides, y.shared_id = geometry.compact(x.shape, x.stride()), getattr(x, "shared_id", 0)
    return y


def filled(x: Any) -> Any:
    """`x` with zeros for the padding that its call has skipped."""
    if not (is_split(x) and x.placement.skips_padding):
        return x
    if x.filled is None and x.head and (logits := x.head.filled()) is not None:
        x.filled = logits
        logits.strides, logits.shared_id = geometry.compact(x.shape, x.stride()), x.shared_id
    if x.filled is None:
        placement = moves.with_padding(x.call, x.placement)
        local = moves.convert(
            x.call, x.local, x.shape, (x.axes, x.placement), (x.axes, placement), may_fill=True
        )
        x.filled = from_local(x.call, local, x.axes, placement)
        x.filled.strides, x.filled.shared_id = geometry.compact(x.shape, x.stride()), x.shared_id
        x.filled.origin = Origin(from_local(x.call, x.local, x.axes, x.placement))
    x.misses_gradient |= x.filled.template is not None and torch.is_grad_enabled()
    return x.filled


def _wrapper(shape: torch.Size, dtype: torch.dtype, device: torch.device) -> Sharded:
    x: Sharded = _compat.make_wrapper_subclass(Sharded, shape, dtype=dtype, device=device)
    _compat.forbid_storage(x, _NO_MEMORY)
    vars(x).update(shape=shape, ndim=len(shape), dtype=dtype, device=device)
    return x


class _Attach(torch.autograd.Function):
    """To autograd, a wrapper is the whole tensor. Operators with a rule skip this node."""

    @staticmethod
    def forward(ctx: Any, x: Sharded | None, local: Tensor, shape: torch.Size, *state: Any) -> Any:
        ctx.state = state
        if x is None:
            return _wrapper(shape, local.dtype, local.device)
        ctx.mark_dirty(x)
        return x

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> Any:
        (call, how), grad = ctx.state, full_tensor(grads[0])
        call.enter_backward()
        if callable(how):
            grad = how(grad)
        elif how[1] is not None:
            grad = moves.scatter_sum(grad, *how)
        return None, grad, None, None, None


_attach: Callable[..., Sharded] = _compat.raw_apply(_Attach)
