"""Copies a nested state to the ranks that lack it, with seqsync_replica_sync()."""

from __future__ import annotations

import io
import pickle
from typing import Any

import torch
from torch import Tensor, nn

from seqsync._session import Session
from seqsync.errors import UnsupportedError
from seqsync.torch._compat import tree_flatten, tree_leaves, tree_map_only, tree_unflatten
from seqsync.torch._transport.host import sync_replicas
from seqsync.torch._transport.memory import on_host


def synchronize(session: Session, state: Any, version: int, live: bool) -> tuple[Any, int]:
    """The state with the highest version, then of the lowest rank, and that version. Collective.

    A state that is not `live` counts only if none is. The tensors of `state` may be overwritten,
    but after an error they are unchanged.

    The C library needs regions of equal sizes, and a new optimizer has no tensors yet. So the ranks
    first get the winner's header: its state without the contents of tensors.
    """
    header = _header(state)
    size = torch.tensor([len(header)], device="cpu")
    newest = sync_replicas(session, version if live else -1, [size])
    if newest < 0:
        newest, live = sync_replicas(session, version, [size]), True
    current = live and version == newest
    if not current or len(header) != int(size):
        header, version = bytearray(int(size)), -1
    sync_replicas(session, version, [torch.frombuffer(header, dtype=torch.uint8)])

    leaves, structure = tree_flatten(_parse(header))
    wanted = [x for x in leaves if isinstance(x, Tensor)]
    own = [x for x in tree_leaves(state) if isinstance(x, Tensor)]
    current &= [(x.shape, x.dtype) for x in own] == [(x.shape, x.dtype) for x in wanted]
    tensors = [on_host(x) for x in own] if current else [_empty(x, "cpu") for x in wanted]
    sync_replicas(session, newest if current else -1, tensors)
    filled = iter(tensors)
    leaves = [next(filled) if isinstance(x, Tensor) else x for x in leaves]
    return tree_unflatten(leaves, structure), newest


def check(name: str, state: Any) -> None:
    """Raises unless `synchronize` can copy `state`."""
    for x in tree_leaves(state):
        if isinstance(x, Tensor) and (
            type(x) not in (Tensor, nn.Parameter) or x.layout != torch.strided or x.is_meta
        ):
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


def _empty(x: Tensor, device: str) -> Tensor:
    return torch.empty(x.shape, dtype=x.dtype, device=device)


def _header(state: Any) -> bytearray:
    file = io.BytesIO()
    torch.save(tree_map_only(Tensor, lambda x: _empty(x, "meta"), state), file)
    return bytearray(file.getbuffer())


def _parse(header: bytearray) -> Any:
    return torch.load(io.BytesIO(header), weights_only=True)
