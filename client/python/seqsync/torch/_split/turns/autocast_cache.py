"""Keeps the plain result if an autocast block outlasts an update of the weights.

    with torch.autocast("cuda"):
        for batch in loader:
            model(batch).backward()
            optimizer.step()

PyTorch keeps the cast of each weight until the outermost block ends. So this script computes with
the first step's weights for ever, which is its mistake. A turn cannot do likewise: each pass needs
casts in a graph of its own, and clears the cache. So the cache is filled again before the update,
and later calls with those weights run whole, with a warning. If the old casts are gone, it raises.

PyTorch does not show its cache. So a tiny tensor is cast too, and then changed. As long as a
product still has its old value, the script's block has not ended.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Iterable, Iterator

import torch
from torch import Tensor, nn

from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat, tree
from seqsync.torch._sharded.call import source_line
from seqsync.torch._split.backward import gradients
from seqsync.torch._split.decision.reasons import Reason, Why

# For each model, the ids of the weights that its first turn under autocast has not cast
_uncast: weakref.WeakKeyDictionary[nn.Module, set[int]] = weakref.WeakKeyDictionary()


class _Block:
    """Stands for the script's outermost block, from its first training call on."""

    def __init__(self) -> None:
        self.marker = _new_marker()
        self.has_turn = False
        self.outdated: set[int] = set()  # the ids of the weights that have been updated
        self.lost: set[int] = set()  # of those, the ones whose old casts a turn has cleared
        self.writes: dict[int, int] = {}  # to each weight, by its id, at its first call


_blocks: list[_Block] = []  # the latest one


def _open_block() -> _Block | None:
    if _blocks and _product(_blocks[0].marker, "cpu").item():
        _blocks.clear()
    return _blocks[0] if _blocks else None


@compat.unrecorded
@torch.inference_mode(False)
def _new_marker() -> Tensor:
    marker = torch.zeros(1, 1, dtype=torch.float32, device="cpu", requires_grad=True)
    _product(marker, "cpu")
    marker.data.fill_(1)
    return marker


@compat.unrecorded
@torch.inference_mode(False)
def _product(x: Tensor, device_type: str, columns: int = 1) -> Tensor:
    """Multiplies `x` with ones under autocast. The end of a `with` block could clear the cache."""
    was_enabled = torch.is_autocast_enabled(device_type)
    torch.set_autocast_enabled(device_type, True)
    try:
        with compat.without_function_modes(), torch.enable_grad():
            with torch.autograd.graph.saved_tensors_hooks(lambda _: None, lambda _: x):
                return x @ x.new_ones(x.shape[-1], columns)
    finally:
        torch.set_autocast_enabled(device_type, was_enabled)


def _is_caching() -> bool:
    is_enabled = torch.is_autocast_enabled("cuda") or torch.is_autocast_enabled("cpu")
    return is_enabled and torch.is_autocast_cache_enabled()


def _cached(weights: Iterable[Tensor]) -> list[Tensor]:
    """Returns those whose casts autocast may keep."""
    uncast = set().union(*_uncast.values())
    trained = (p for p in weights if p.requires_grad and p.dtype == torch.float32 and p.ndim)
    return [p for p in trained if type(p) is nn.Parameter and id(p) not in uncast]


def is_outdated(module: nn.Module) -> bool:
    """Precedes a call of `module`, and returns whether the plain run uses outdated casts in it."""
    trains = torch.is_grad_enabled()
    if not ((trains or (_blocks and _blocks[0].outdated)) and _is_caching()):
        return False
    block = _open_block()
    if block is None and not trains:
        return False
    if block is None:
        _blocks.append(block := _Block())

    # The script may update its weights without an optimizer.
    weights = {id(p): p for p in tree.parameters(module) if p.requires_grad}
    writes = compat.write_counts(weights)
    unseen = {key for key, n in writes.items() if n != block.writes.get(key, n)} - block.outdated
    block.writes |= writes
    block.outdated |= unseen
    block.lost |= unseen if block.has_turn else set()

    updated = weights.keys() & block.outdated
    if not updated or (compat.uses_compile() and not block.has_turn):  # A turn shows its casts.
        return False
    outdated = _cached(weights[key] for key in updated)
    _check_not_lost(block, outdated)
    return bool(outdated)


def before_step(weights: Iterable[Tensor]) -> None:
    """Precedes an optimizer's update of these `weights`."""
    block = _open_block()
    if block is None:
        return
    updated = [p for p in _cached(weights) if p.grad is not None]
    _check_not_lost(block, [p for p in updated if p.ndim > 1])  # as of a head beside the model
    block.outdated.update(map(id, updated))
    for p in updated if block.has_turn else ():
        _product(p, p.device.type, columns=0)


def _check_not_lost(block: _Block, weights: list[Tensor]) -> None:
    if not block.lost.isdisjoint(map(id, weights)):
        raise UnsupportedError(f"{source_line()}: {Why(Reason.OUTDATED_CASTS)}")


def note_casts(module: nn.Module, outputs: list[Tensor]) -> None:
    """Follows a forward pass with these `outputs`. A compiled graph casts without the cache."""
    if module in _uncast or not (outputs and _is_caching()):
        return
    nodes = gradients.nodes_of(outputs)
    casts = {x.next_functions[0][0] for x in nodes if x.name() == "ToCopyBackward0"}
    _uncast[module] = set(map(id, gradients.leaves_of(nodes - casts).values()))


@contextlib.contextmanager
def during_turns() -> Iterator[None]:
    """Surrounds passes, which clear the cache although the script's block goes on."""
    is_open = bool(_blocks) and not _product(_blocks[0].marker, "cpu").item()
    try:
        yield
    finally:
        if is_open and _blocks:
            _blocks[0].has_turn = True
            _blocks[0].lost |= _blocks[0].outdated
            _blocks[0].marker = _new_marker()
