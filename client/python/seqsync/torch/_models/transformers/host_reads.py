"""Keeps transformers from waiting for the GPU while it prepares a mask.

    position_ids = torch.arange(tokens, device="cuda")[None]
    create_causal_mask(..., position_ids=position_ids)  # looks for packed documents

A plain step asks once, when its GPU is idle anyway. A later turn would ask behind the backward pass
of the previous one, and the GPU would then idle until the host has caught up. So the answers come
from the host's copies of the arguments (see `Readings`), or from the source of the model.
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from seqsync import _patches
from seqsync.torch._models.arguments import Inputs, by_name
from seqsync.torch._models.transformers import script_code, sources
from seqsync.torch._sharded.call import SplitCall, is_bypassed, running
from seqsync.torch._sharded.tensor import full_tensor

_PASSING = "seqsync.", "transformers.masking_utils", "transformers.utils."


def for_host(x: Tensor) -> Tensor:
    """Returns a plain tensor with the values of `x`, which is on the host if those are known."""
    whole: Tensor = full_tensor(x)
    return running.call.readings.for_host(whole) if running.call else whole


def makes_own_positions(inputs: Inputs) -> bool:
    return all(inputs.get(name) is None for name in sources.POSITIONS)


def avoiding_waits(
    unpositioned: Callable[[], nn.Module | None],
) -> contextlib.AbstractContextManager[None]:
    """Patches two functions. `unpositioned` returns the running model if it got no positions."""

    def find_documents(original: Callable[[Tensor], Any], position_ids: Tensor) -> Any:
        call = _call_on_gpu(original, position_ids)
        if call is None:
            return original(position_ids)
        positions = call.readings.for_host(position_ids)
        if positions.is_cuda and _counts_positions_up(unpositioned()):
            positions = _assumed_consecutive(call, position_ids)
        documents = original(positions)
        if documents is None or documents.is_cuda:
            return documents
        return call.readings.uploaded(documents, position_ids.device)

    return _patches.mask_arguments.wrapped(_convert_mask, find_documents)


def _convert_mask(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Follows the conversion of the attention mask to booleans."""
    result = original(*args, **kwargs)
    given = by_name(original, args, kwargs).get("attention_mask")
    call = _call_on_gpu(original, given)
    converted = result[1]
    if call and type(given) is type(converted) is Tensor and given.shape == converted.shape:
        if converted is not given and not (values := call.readings.for_host(given)).is_cuda:
            call.readings.note_copy(converted, values.to(converted.dtype))
    return result


def _call_on_gpu(original: object, x: object) -> SplitCall | None:
    """Returns the running call, if `x` is a plain tensor on a GPU and `original` is unchanged."""
    call = running.call
    if call is None or is_bypassed() or type(x) is not Tensor or not x.is_cuda:
        return None
    return None if script_code.in_shared_functions(call, original) else call


def _counts_positions_up(model: nn.Module | None) -> bool:
    """Returns whether `forward` of `model` asks for this mask, with positions from `arange`."""
    forward = inspect.unwrap(type(model).forward) if model else None
    definition = sources.definition_of(forward) if sources.is_of_model(forward) else None
    if model is None or forward is None or not (definition and definition.counts_positions_up):
        return False
    frame = inspect.currentframe()
    while frame and str(frame.f_globals.get("__name__")).startswith(_PASSING):
        frame = frame.f_back
    if frame is None or frame.f_code is not forward.__code__:
        return False
    # A patched `forward` may pass its own positions.
    return not script_code.in_functions(model.forward, type(model).forward)


def _assumed_consecutive(call: SplitCall, positions: Tensor) -> Tensor:
    """Returns host positions with the same documents, and has the GPU check that."""
    call.readings.refuse_early_if(
        (positions.diff() != 1).any(),
        "the model's own positions mark packed documents, which its source does not show; pass "
        "position_ids",
    )
    return torch.arange(positions.shape[-1], device="cpu").expand(positions.shape)
