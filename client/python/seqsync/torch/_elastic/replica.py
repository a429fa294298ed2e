"""Copies a nested state to the ranks that lack it, with seqsync_replica_sync()."""

from __future__ import annotations

import io
import pickle
from typing import Any

import torch
from torch import Tensor, nn

from seqsync._session import Session
from seqsync.errors import UnsupportedError
from seqsync.torch._internals.compat import tree_flatten, tree_leaves, tree_map_only, tree_unflatten
from seqsync.torch._transport.host import sync_replicas
from seqsync.torch._transport.parts import dense_words, inner_tensors, is_dense, map_parts

_NO_VERSION = -1  # below every version, so a rank that passes it only receives


def synchronize(session: Session, state: object, version: int, live: bool) -> tuple[Any, int]:
    """Returns the state with the highest version, and that version. Collective.

    Among equal versions, the lowest rank wins.

    A state that is not `live` counts only if none is. The tensors of `state` may be overwritten,
    but after an error they are unchanged.

    The C library needs regions of equal sizes, and a new optimizer has no tensors yet. So the ranks
    first get the winner's header: its state without the contents of tensors.
    """
    header = _header(state)
    size = torch.tensor([len(header)], device="cpu")
    newest = sync_replicas(session, version if live else _NO_VERSION, [size])
    if newest < 0:  # no rank is live
        newest = sync_replicas(session, version, [size])
        live = True
    is_current = live and version == newest
    if not is_current or len(header) != int(size):
        header = bytearray(int(size))
        version = _NO_VERSION
    sync_replicas(session, version, [torch.frombuffer(header, dtype=torch.uint8)])

    return _fill(session, _parse(header), state, newest if is_current else _NO_VERSION), newest


def _fill(session: Session, skeleton: object, state: object, version: int) -> Any:
    """Returns `skeleton` with the winner's tensors in place of its meta tensors. Collective.

    This rank offers the tensors of `state`, if it has a `version` and they fit.
    """
    leaves, structure = tree_flatten(skeleton)
    wanted = [x for x in leaves if isinstance(x, Tensor)]
    local = [x for x in tree_leaves(state) if isinstance(x, Tensor)]
    if version != _NO_VERSION and _shapes_and_dtypes(local) == _shapes_and_dtypes(wanted):
        tensors = [map_parts(x, _on_host) for x in local]
    else:
        tensors = [_empty(x, "cpu") for x in wanted]
        version = _NO_VERSION
    sync_replicas(session, version, [part for x in tensors for part in inner_tensors(x)])
    filled = iter(tensors)
    leaves = [next(filled) if isinstance(x, Tensor) else x for x in leaves]
    return tree_unflatten(leaves, structure)


def _on_host(x: Tensor) -> Tensor:
    return dense_words(x, "cpu").view(x.dtype)


def _shapes_and_dtypes(tensors: list[Tensor]) -> list[tuple[torch.Size, torch.dtype]]:
    return [(x.shape, x.dtype) for tensor in tensors for x in inner_tensors(tensor)]


def check(name: str, state: object) -> None:
    """Raises unless `synchronize` can copy `state`."""
    for x in tree_leaves(state):
        if isinstance(x, Tensor) and not _is_dense_and_whole(x):
            raise UnsupportedError(
                f"the state of {name} has a {type(x).__name__} ({x.layout}, on {x.device}), but "
                "every rank must hold dense, whole tensors; FSDP jobs recover from checkpoints"
            )
    try:
        _parse(_header(state))
    except (pickle.PickleError, AttributeError, TypeError) as error:
        raise UnsupportedError(
            f"the state of {name} cannot be read with torch.load(weights_only=True); let its "
            "state_dict() return tensors, numbers, strings, lists and dicts"
        ) from error


def _is_dense_and_whole(x: Tensor) -> bool:
    if x.is_nested or hasattr(x, "device_mesh"):
        return False
    return all(type(each) in (Tensor, nn.Parameter) and is_dense(each) for each in inner_tensors(x))


def _empty(x: Tensor, device: str) -> Tensor:
    return map_parts(x, lambda part: torch.empty(part.shape, dtype=part.dtype, device=device))


def _header(state: object) -> bytearray:
    """Returns `state` serialized, with meta tensors in place of its tensors."""
    file = io.BytesIO()
    torch.save(tree_map_only(Tensor, lambda x: _empty(x, "meta"), state), file)
    return bytearray(file.getbuffer())


def _parse(header: bytearray) -> object:
    return torch.load(io.BytesIO(header), weights_only=True)
