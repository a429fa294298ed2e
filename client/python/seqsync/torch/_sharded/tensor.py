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
from seqsync.torch._sharded.moves import Axes
from seqsync.torch._sharded.owner import Owner, deciding_axis

if TYPE_CHECKING:
    from seqsync.torch._sharded.shards import Shard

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
        self.spare: Any = None  # a detached root, for detached views that outlive it
        self.shard: Shard | None = None  # if other ranks may ask for it
        self.views: list[weakref.ref[Sharded]] = []

    @property
    def root(self) -> Sharded:
        root: Sharded = self.spare if (alive := self._root()) is None else alive
        return root


class Sharded(Tensor):
    """Has the shape and strides of the tensor in one process.

    It is *split* if `held` has only this rank's indices along `axes`. With two axes, they lie along
    the second, and the first has size 1. It is *whole* if `axes` is empty. It is *deferred* while
    it has a `compute` function, which gives its whole value at the first use. A split one with a
    `head` computes its part when `held` is first read.

    Code that bypasses `__torch_function__` sees a tensor whose gradient flows into `held`.
    """

    call: SplitCall  # that made it
    axes: Axes = ()
    owner: Any = None  # an Owner if it is split
    strides: tuple[int, ...] | None = None  # None if it is contiguous
    forms: dict[tuple[Axes, Owner | None], Tensor] | None = None  # its values in other layouts
    compute: Callable[[], Tensor] | None = None
    note: Any = None  # what is known of a deferred value
    head: Any = None  # a `Head`
    like: Any = None  # if it has or had a head: stands for the part, but has no values
    misses_gradient = False  # an operator has used its head in its place
    trace: Any = None  # a `Trace`, which collects the gradients of such operators
    origin: Origin | None = None
    whole_since = 0  # see `views.now`
    filled: Sharded | None = None  # with zeros for skipped padding
    retains = False  # after `retain_grad`
    retained: Tensor | None = None  # its gradient then
    digest = 0  # its number in `Reads`, which is equal on all ranks
    version: int | None = None  # of a whole `held`, when the wrapper was attached to it
    is_used = False  # by an operator, with gradients
    is_attached = True  # the gradient of the wrapper itself flows into the current `held`
    # A view is computed again after a write. See views.py.
    family: ViewFamily | None = None
    steps: tuple[Callable[[Tensor], Tensor], ...] = ()  # from the root to this view
    kept: Sharded | None = None  # the root, unless this view is detached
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
    def held(self) -> Tensor:
        held: Tensor = self.head.compute()
        self.head = None
        return held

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
        return form(self).__reduce_ex__(protocol)

    def __deepcopy__(self, memo: Any) -> Any:
        return form(self).__deepcopy__(memo)


def is_split(x: Any) -> TypeGuard[Sharded]:
    return type(x) is Sharded and x.owner is not None


def is_tracked(x: Any) -> TypeGuard[Sharded]:
    """Whether writes to `x` need more than a write to the tensor that it holds."""
    return type(x) is Sharded and (x.owner is not None or bool(x.steps))


def like_part(x: Sharded) -> Tensor:
    """A tensor with the type and the history of the part. It may have no values."""
    return cast(Tensor, x.like) if x.head else x.held


def entries(x: Sharded) -> list[Tensor]:
    """The tensors through which the gradient of `x` enters its call."""
    return [y for y in (x.head.tensors() if x.head else [x.held]) if y.requires_grad]


def make(call: SplitCall, held: Tensor, axes: Axes = (), owner: Owner | None = None) -> Sharded:
    """Wraps a part, or a whole tensor."""
    shape = held.shape
    if owner is not None:
        sizes = list(shape)
        for axis, part, size in zip(axes, owner.sizes, owner.shape, strict=True):
            assert sizes[axis] == part, "a rule has lost track of the split axis"
            sizes[axis] = size
        if owner.total:
            shape = torch.Size(sizes)
        else:
            held, axes, owner = held.reshape(sizes), (), None
            shape = held.shape
    if not held.requires_grad:
        x = _wrapper(shape, held.dtype, held.device)
    elif torch.is_grad_enabled():
        x = _attach(None, held, shape, call, (axes, owner))
    else:
        with torch.inference_mode(False), torch.enable_grad():
            x = _attach(None, held, shape, call, (axes, owner))
    x.held, x.call = held, call
    if owner is not None:
        x.axes, x.owner = axes, owner
    else:
        x.strides, x.version = (
            None if held.is_contiguous() else held.stride(),
            _compat.version(held),
        )
    if (measurement := measuring.current) and not measurement.in_operator:
        # Code that is no operator has computed it, such as a module that runs on plain parts.
        measurement.note(held, scale_of(x))
        measurement.end_span(scale_of(x))
    return x


def scale_of(x: Tensor) -> float:
    """The size of `x` over that of this rank's part."""
    return x.owner.total / max(x.owner.count, 1) if is_split(x) else 1


def make_simplest(call: SplitCall, held: Tensor, axes: Axes, owner: Owner) -> Sharded:
    """As `make`, but along one axis if that alone decides the rank."""
    if len(axes) == 2:
        index, single = call.memo(("simplest", owner), lambda: simplest(call, owner))
        if index is not None:
            sizes = [single.count if i == index else n for i, n in enumerate(owner.shape)]
            held = held.movedim(axes, (0, 1))[0].unflatten(0, sizes).movedim((0, 1), axes)
            axes, owner = (axes[index],), single
    return make(call, held, axes, owner)


def simplest(call: SplitCall, owner: Owner) -> tuple[int | None, Owner]:
    found = deciding_axis(owner.ranks) if owner.total else None
    return (None, owner) if found is None else (found[0], call.owner(found[1], owner.planned))


def defer(
    call: SplitCall,
    like: Tensor,
    shape: Sequence[int],
    compute: Callable[[], Tensor],
    adjoint: Callable[[Tensor], Tensor] | None = None,
) -> Sharded:
    """A tensor with the type of `like`. `adjoint` turns its gradient into that of `like`."""
    if like.requires_grad and torch.is_grad_enabled():
        x = _attach(None, like, torch.Size(shape), call, adjoint)
    else:
        x = _wrapper(torch.Size(shape), like.dtype, like.device)
    x.held, x.call = like, call
    x.compute = functools.partial(_with_grad_mode, torch.is_grad_enabled(), compute)
    return x


def _with_grad_mode(enabled: bool, compute: Callable[[], Tensor]) -> Tensor:
    with torch.inference_mode(False), torch.set_grad_enabled(enabled):
        return compute()


def adopt(x: Sharded, value: Tensor) -> None:
    """Gives `x` the layout and the memory of `value`."""
    if type(value) is Sharded:
        x.held, x.axes, x.owner = current(value).held, value.axes, value.owner
    else:
        x.held, x.axes, x.owner = value, (), None
    x.forms = x.filled = x.compute = x.note = x.head = x.trace = x.version = None
    x.is_stale = False


def reattach(x: Sharded) -> None:
    """After `x.held` has got another history."""
    if x.held.requires_grad and not torch.is_inference_mode_enabled():
        with torch.enable_grad(), _compat.without_subclasses():
            _attach(x, x.held, x.shape, x.call, (x.axes, x.owner))
    x.is_attached, x.version = True, None if x.owner else _compat.version(x.held)


def current(x: Sharded) -> Sharded:
    """Brings a stale view or a deferred tensor up to date."""
    if x.is_stale and x.family:
        adopt(x, functools.reduce(lambda y, step: step(y), x.steps, cast(Tensor, x.family.root)))
    elif x.compute:
        adopt(x, x.compute())
    return x


def form(x: Any, axes: Axes = (), owner: Owner | None = None) -> Any:
    """This rank's plain part of `x` in the given layout, or all of `x`. It must not be written."""
    if type(x) is Sharded:
        if current(x).owner is not None:
            if x.axes == axes and x.owner == owner:
                return x.held
            if (copy := gathered_copy(x)) is not x:
                return form(copy, axes, owner)
            forms = x.forms = x.forms or {}
            if (axes, owner) not in forms:
                if x.call.ranks_may_differ and not x.call.reads.agree(x.digest, [x]):
                    return form(x, axes, owner)
                source, target = (x.axes, x.owner), (axes, owner)
                moved = moves.convert(x.call, x.held, x.shape, source, target, x.strides)
                forms[axes, owner] = moved
            return forms[axes, owner]
        x = x.held
    return x if owner is None else moves.take(x, axes, owner)


def gathered_copy(x: Tensor) -> Tensor:
    """What stands for `x` in a hook that the ranks have gathered it for, or else `x`."""
    hook = running.script_hook
    if hook is None or type(x) is not Sharded or x.family not in hook.copies:
        return x
    return functools.reduce(lambda y, step: step(y), x.steps, hook.copies[x.family].whole)


def relayout(x: Tensor, call: SplitCall, axes: Axes, owner: Owner) -> Sharded:
    """A copy of `x` in another layout."""
    if type(x) is Sharded:
        x.is_used |= torch.is_grad_enabled()
    if is_split(x) and x.axes == axes and x.owner == owner:
        return x
    y = make(call, form(x, axes, owner), axes, owner)
    y.strides, y.digest = geometry.compact(x.shape, x.stride()), getattr(x, "digest", 0)
    return y


def filled(x: Any) -> Any:
    """`x` with zeros for the padding that its call has skipped."""
    if not (is_split(x) and x.owner.has_gaps):
        return x
    if x.filled is None and x.head and (logits := x.head.filled()) is not None:
        x.filled = logits
        logits.strides, logits.digest = geometry.compact(x.shape, x.stride()), x.digest
    if x.filled is None:
        owner = moves.without_gaps(x.call, x.owner)
        held = moves.convert(
            x.call, x.held, x.shape, (x.axes, x.owner), (x.axes, owner), may_fill=True
        )
        x.filled = make(x.call, held, x.axes, owner)
        x.filled.strides, x.filled.digest = geometry.compact(x.shape, x.stride()), x.digest
        x.filled.origin = Origin(make(x.call, x.held, x.axes, x.owner))
    x.misses_gradient |= x.filled.like is not None and torch.is_grad_enabled()
    return x.filled


def _wrapper(shape: torch.Size, dtype: torch.dtype, device: torch.device) -> Sharded:
    x: Sharded = _compat.make_wrapper_subclass(Sharded, shape, dtype=dtype, device=device)
    _compat.forbid_storage(x, _NO_MEMORY)
    vars(x).update(shape=shape, ndim=len(shape), dtype=dtype, device=device)
    return x


class _Attach(torch.autograd.Function):
    """To autograd, a wrapper is the whole tensor. Operators with a rule skip this node."""

    @staticmethod
    def forward(ctx: Any, x: Sharded | None, held: Tensor, shape: torch.Size, *state: Any) -> Any:
        ctx.state = state
        if x is None:
            return _wrapper(shape, held.dtype, held.device)
        ctx.mark_dirty(x)
        return x

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> Any:
        (call, how), grad = ctx.state, form(grads[0])
        call.enter_backward()
        if callable(how):
            grad = how(grad)
        elif how[1] is not None:
            grad = moves.scatter_sum(grad, *how)
        return None, grad, None, None, None


_attach: Callable[..., Sharded] = _compat.raw_apply(_Attach)
