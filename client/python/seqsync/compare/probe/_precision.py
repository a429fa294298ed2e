"""Has a script compute in float32 or float64, for the runs that follow amplified rounding.

It replaces the type wherever Python code chooses one. Both runs get the same change, so it does not
matter that they draw other random numbers than the script's own types would. A tensor that this
misses makes the run fail, or shows in the precision that the run records.

A function mode would need no list of functions, but would not reach the recomputation of a
checkpoint. `torch.empty` is left alone, since native code may fill it with values of a fixed size.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from seqsync import _patches

Function = Callable[..., Any]


def raise_to(precision: str) -> None:
    """`precision` is "float32" or "float64"."""
    high = getattr(torch, precision)
    types = dict.fromkeys([torch.bfloat16, torch.float16, torch.float32], high)
    types[torch.complex64] = high.to_complex()
    torch.set_default_dtype(high)
    with torch.device("cpu"):  # Such a block lists PyTorch's own factories at its first use.
        torch.zeros(0)
    _patches.chosen_types.wrap(functools.partial(_in_higher_type, types))
    _patches.named_types.wrap(
        *(
            functools.partial(_cast, types, x)
            for x in (torch.float16, torch.bfloat16, torch.float32)
        )
    )
    _patches.autocast_switch.wrap(lambda original, *args: original(*args[:-1], False))
    _patches.new_weights(functools.partial(_raise_weight, types))


def _is_for_script() -> bool:
    """PyTorch and seqsync rely on the types of their own buffers, as `GradScaler` does."""
    if torch.compiler.is_dynamo_compiling():
        return True
    frame: Any = inspect.currentframe()
    caller = str(frame.f_back.f_back.f_back.f_globals.get("__name__"))  # past wrapper and patch
    del frame  # or this cycle would keep the callers' tensors
    is_own = caller.partition(".")[0] in ("torch", "seqsync")
    return not is_own or caller.startswith("torch.nn.modules.")


def _in_higher_type(
    types: dict[torch.dtype, torch.dtype], original: Function, /, *args: Any, **kwargs: Any
) -> Any:
    if not _is_for_script():
        return original(*args, **kwargs)

    def raised(x: object) -> object:
        return types.get(x, x) if isinstance(x, torch.dtype) else x

    if not torch.compiler.is_dynamo_compiling():
        _turn_off_tf32()  # The script may turn it on at any time before it makes its batch.
    result = original(*map(raised, args), **{name: raised(x) for name, x in kwargs.items()})
    if isinstance(result, Tensor) and raised(result.dtype) != result.dtype:  # as from a file
        return result.to(types[result.dtype])
    return result


def _cast(
    types: dict[torch.dtype, torch.dtype],
    named: torch.dtype,
    original: Function,
    x: Tensor,
    /,
    **kwargs: Any,
) -> Any:
    """Serves a method such as `half`."""
    return x.to(types[named], **kwargs) if _is_for_script() else original(x, **kwargs)


def _raise_weight(
    types: dict[torch.dtype, torch.dtype], _module: nn.Module, _name: str, x: Tensor | None
) -> None:
    if type(x) in (Tensor, nn.Parameter) and x is not None:
        if (high := types.get(x.dtype, x.dtype)) != x.dtype:
            x.data = x.data.to(high)


def _turn_off_tf32() -> None:
    torch.backends.cuda.matmul.allow_tf32 = False
    torch.backends.cudnn.allow_tf32 = False
