"""Runs a function that treats each token alone on one tile of tokens at a time.

    y = cat([function(part, weight) for part in x.split(tokens)])

The function's intermediate tensors then exist for one tile only. Autograd saves just the arguments,
and the backward pass computes and differentiates each tile again.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks

from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.logits.head_chunks import Autocast


class TiledResult(NamedTuple):
    """One of the results of the function, which is put together from the tiles."""

    position: int
    axis: int  # that has the tokens
    length: int  # along that axis, for all tiles
    requires_grad: bool


class Tiling(NamedTuple):
    forward: Callable[..., Sequence[Tensor]]
    axes: Sequence[int | None]  # of the tokens in each argument; None if every tile needs all of it
    results: Sequence[TiledResult]
    tiles: int

    def part(self, x: Tensor, axis: int | None, index: int) -> Tensor:
        """Returns the view of `x` for a tile. Tiles differ in length by one token at most."""
        if axis is None:
            return x
        first = x.shape[axis] * index // self.tiles
        end = x.shape[axis] * (index + 1) // self.tiles
        return x.narrow(axis, first, end - first)

    def parts(self, arguments: Sequence[Tensor], index: int) -> list[Tensor]:
        pairs = zip(arguments, self.axes, strict=True)
        return [self.part(x, axis, index) for x, axis in pairs]


def run(tiling: Tiling, arguments: Sequence[Tensor]) -> Sequence[Tensor]:
    """Returns the tensors of `tiling.results`."""
    if not (torch.is_grad_enabled() and any(x.requires_grad for x in tiling.results)):
        return _compute(tiling, arguments)
    saved = compat.raw_apply(_Save)(*arguments)
    results: Sequence[Tensor] = compat.raw_apply(_Tiles)(tiling, saved, *arguments)
    return results


def _compute(tiling: Tiling, arguments: Sequence[Tensor]) -> list[Tensor]:
    """Writes each tile into the results at once, since `cat` would hold them twice."""
    arguments = [x.detach() for x in arguments]  # so that autocast keeps no copies of weights
    results: list[Tensor] = []
    for index in range(tiling.tiles):
        parts = tiling.forward(*tiling.parts(arguments, index))
        if not results:
            results = [_allocate(parts[x.position], x.axis, x.length) for x in tiling.results]
        for y, result in zip(results, tiling.results, strict=True):
            tiling.part(y, result.axis, index).copy_(parts[result.position])
        del parts  # before the next tile is computed
    return results


def _allocate(part: Tensor, axis: int, length: int) -> Tensor:
    """Returns memory for all tiles, whose axes are in the same order as those of `part`."""
    shape = list(part.shape)
    shape[axis] = length
    order = sorted(range(part.ndim), key=part.stride().__getitem__, reverse=True)
    return torch.empty_permuted(shape, order, dtype=part.dtype, device=part.device)


class _Save(torch.autograd.Function):
    """Saves the arguments before the tiles run.

    A checkpoint's recomputation ends with the last saved tensor, and so skips a layer's last tiles.
    """

    @staticmethod
    def forward(ctx: Any, *arguments: Tensor) -> Tensor:
        ctx.save_for_backward(*arguments)
        ctx.set_materialize_grads(False)
        return arguments[0].new_empty(0, dtype=torch.float32)

    @staticmethod
    def backward(ctx: Any, _: Tensor | None) -> tuple[None, ...]:
        return (None,) * len(ctx.needs_input_grad)


class _Tiles(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, tiling: Tiling, saved: Tensor, *arguments: Tensor) -> tuple[Tensor, ...]:
        ctx.tiling = tiling
        ctx.saver = saved.grad_fn
        devices = {x.device for x in arguments}
        ctx.autocasts = [Autocast.current(device) for device in devices]
        ctx.versions = [_Version(x) for x in arguments if not _is_weight(x)]
        ctx.set_materialize_grads(False)
        results = _compute(tiling, arguments)
        described = zip(results, tiling.results, strict=True)
        ctx.mark_non_differentiable(*(y for y, result in described if not result.requires_grad))
        return tuple(results)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor | None) -> tuple[Tensor | None, ...]:
        for version in ctx.versions:
            version.check()
        arguments = ctx.saver.saved_tensors
        backward = _Backward(ctx.tiling, arguments, ctx.needs_input_grad[2:], ctx.autocasts)
        if torch.is_grad_enabled():
            return None, None, *backward.differentiable(grads)
        for index in range(ctx.tiling.tiles):
            backward.add_tile(index, grads)
        return None, None, *backward.totals


def _is_weight(x: Tensor) -> bool:
    """FSDP and ZeRO write the same values to a weight again when they gather it."""
    return isinstance(x, nn.Parameter) or isinstance(compat.base_of(x), nn.Parameter)


class _Version:
    """Notices a write to a saved tensor, which PyTorch does not inside a checkpoint."""

    def __init__(self, x: Tensor) -> None:
        self._saved = compat.version(x)
        self._counter = x.detach()
        self._counter.data = x.new_empty(0)  # it still shares the count of writes, but no memory

    def check(self) -> None:
        if compat.version(self._counter) != self._saved:
            raise UnsupportedError(
                "with tile_tokens, the backward pass computes parts of a layer again, but the "
                "model has overwritten one of their inputs; write x = x + y in place of x += y"
            )


@dataclasses.dataclass(eq=False)
class _Backward:
    """One backward pass through all tiles."""

    tiling: Tiling
    arguments: Sequence[Tensor]
    needs_grad: Sequence[bool]
    autocasts: Sequence[Autocast]

    def __post_init__(self) -> None:
        self.totals: list[Tensor | None] = [None] * len(self.arguments)

    def add_tile(self, index: int, grads: Sequence[Tensor | None]) -> None:
        tiling = self.tiling
        parts = zip(tiling.parts(self.arguments, index), self.needs_grad, strict=True)
        inputs = [x.detach().requires_grad_(needs_grad) for x, needs_grad in parts]
        tile_grads = [
            None if grad is None else tiling.part(grad, result.axis, index)
            for grad, result in zip(grads, tiling.results, strict=True)
        ]
        for position, term in enumerate(self._gradients(inputs, tile_grads)):
            if term is not None:
                self._add(position, index, term)

    def differentiable(self, grads: Sequence[Tensor | None]) -> list[Tensor | None]:
        """Serves `create_graph=True`, which keeps the tensors of all tokens anyway."""
        inputs = [x.view_as(x) for x in self.arguments]  # since one may be passed twice
        return self._gradients(inputs, grads)

    def _gradients(
        self, inputs: Sequence[Tensor], grads: Sequence[Tensor | None]
    ) -> list[Tensor | None]:
        with self._as_in_forward_pass():
            results = self.tiling.forward(*inputs)
        pairs = zip((results[x.position] for x in self.tiling.results), grads, strict=True)
        used = [(y, grad) for y, grad in pairs if grad is not None and y.requires_grad]
        if not used:
            return [None] * len(inputs)
        outputs, output_grads = zip(*used, strict=True)
        wanted = [x for x in inputs if x.requires_grad]
        found = iter(
            torch.autograd.grad(
                outputs,
                wanted,
                output_grads,
                allow_unused=True,
                create_graph=torch.is_grad_enabled(),
            )
        )
        return [next(found) if x.requires_grad else None for x in inputs]

    def _add(self, position: int, index: int, term: Tensor) -> None:
        """Autograd gets each gradient once, so that the hooks of DDP, FSDP2 and ZeRO run once."""
        total = self.totals[position]
        axis = self.tiling.axes[position]
        if axis is not None:
            if total is None:
                total = torch.zeros_like(self.arguments[position])
            self.tiling.part(total, axis, index).copy_(term)
        elif total is None:
            total = term.to(torch.promote_types(term.dtype, torch.float32), copy=True)
        else:
            total.add_(term)
        self.totals[position] = total

    @contextlib.contextmanager
    def _as_in_forward_pass(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            stack.callback(setattr, running, "call", running.call)
            running.call = None
            stack.enter_context(torch.enable_grad())
            # The script's hooks would move a tile's tensors to the host, only to fetch them again.
            stack.enter_context(saved_tensors_hooks(Tensor.detach, lambda x: x))
            for autocast in self.autocasts:
                stack.enter_context(torch.autocast(*autocast, cache_enabled=False))
            yield


def run_module(
    module: nn.Module, forward: Callable[..., Tensor], inputs: Sequence[Tensor], tiles: int
) -> Tensor:
    """Returns `forward(*inputs)`, whose operands and result have a row for each token."""
    tables = [compat.parameters_of(each) for each in module.modules()]
    places = [(table, name) for table in tables for name in table if table[name] is not None]

    def function(*arguments: Tensor) -> tuple[Tensor]:
        with contextlib.ExitStack() as stack:
            for (table, name), weight in zip(places, arguments[len(inputs) :], strict=True):
                stack.callback(table.__setitem__, name, table[name])
                table[name] = weight  # type: ignore[assignment]
            return (forward(*arguments[: len(inputs)]),)

    arguments: list[Any] = [*inputs, *(table[name] for table, name in places)]
    rows = len(inputs[0])
    result = TiledResult(0, 0, rows, any(x.requires_grad for x in arguments))
    axes = [0] * len(inputs) + [None] * len(places)
    (output,) = run(Tiling(function, axes, [result], tiles), arguments)
    return output


def count_for(tokens: int, tile_tokens: int) -> int:
    """A rank without tokens has one empty tile, so that all ranks build the same graph."""
    return max(1, -(-tokens // tile_tokens))
