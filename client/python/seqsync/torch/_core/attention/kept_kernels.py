"""Keeps the results of the attention kernels in a function that seqsync calls, but does not own.

    out = keeping(F.scaled_dot_product_attention, has_dropout=False)(q, k, v)

The function runs under autograd in both runs of a checkpoint. As in a selective checkpoint, a
dispatch mode answers its kernels from the first run. See `kept.py`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any, TypeVar, cast

from torch import Tensor

from seqsync.torch._core import streams
from seqsync.torch._core.attention import kept
from seqsync.torch._internals import compat

F = TypeVar("F", bound=Callable[..., Any])

# FlashAttention 2 and 3 register these operators.
FLASH_OPERATORS = (
    "flash_attn::_flash_attn_forward",
    "flash_attn::_flash_attn_varlen_forward",
    "flash_attn_3::_flash_attn_forward",
)
_KERNELS = {*compat.ATTENTION_OPERATORS, *FLASH_OPERATORS, "torch_attn::_varlen_attn"}


class _KeepingKernels(compat.TorchDispatchMode):
    def __init__(self, slot: kept.KeptCall, has_dropout: bool) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._slot = slot
        self._has_dropout = has_dropout
        self.kernels = 0  # that it has seen

    def __torch_dispatch__(
        self, func: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if not _is_kernel(func):
            return func(*args, **kwargs or {})
        return self._run_kernel(func, _with_log_sum_exp(func, args), kwargs or {})

    @compat.unrecorded  # a selective checkpoint would miss the kernel in its recomputation
    def _run_kernel(self, func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        tensors = [x for x in args if isinstance(x, Tensor)]
        device = tensors[0].device
        key = self.kernels, func, *((x.shape, x.dtype) for x in tensors)
        self.kernels += 1

        if not self._has_dropout:
            return kept.compute(self._slot, key, lambda: func(*args, **kwargs))

        def kernel() -> Sequence[Any]:
            return *func(*args, **kwargs), streams.torch_states(device)

        # From an equal random state, the kernel would draw equal masks and leave an equal state.
        state = tuple(streams.torch_digests(device))
        *results, states = self._slot.compute((key, state), kernel)
        streams.restore_torch(device, states)
        return tuple(results)


@functools.lru_cache(1024)
def _is_kernel(operator: Any) -> bool:
    schema = compat.schema_of(operator)
    return schema is not None and schema.name in _KERNELS and not schema.is_mutable


def _with_log_sum_exp(operator: Any, args: Sequence[Any]) -> list[Any]:
    """A reentrant checkpoint first runs without gradients, where SDPA would leave it out."""
    parameters = compat.schema_of(operator).arguments
    return [
        True if parameter.name == "compute_log_sumexp" else value
        for parameter, value in zip(parameters, args, strict=False)
    ]


def keeping(function: F, has_dropout: bool) -> F:
    """Returns `function`, as an attention call whose kernels a checkpoint keeps."""

    def run(*args: Any, **kwargs: Any) -> Any:
        slot = kept.next_slot()
        if slot is None:
            return function(*args, **kwargs)
        mode = _KeepingKernels(slot, has_dropout)
        with mode:
            result = function(*args, **kwargs)
        if not mode.kernels:
            kept.warn_of_recomputation(
                "its kernel is none of the fused ones of PyTorch, or of FlashAttention 2.7 to 3"
            )
        return result

    return cast(F, run)
