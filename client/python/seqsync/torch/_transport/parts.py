"""Finds the plain tensors that hold the data of any tensor, and treats them as bytes.

A weight may have a dtype for which PyTorch has no arithmetic, or keep its data in other tensors:

    float8 weight              parts_of(x) == [x]
    torchao's Int8Tensor       parts_of(x) == [x.qdata, x.scale]
    bitsandbytes' Params4bit   parts_of(x) == [x.data, x.quant_state.absmax, ...]

`as_words` views such a part as integers, which every operator copies bit for bit.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat

_WORDS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def is_wrapper(x: Tensor) -> bool:
    """Whether the class of `x` implements its operators itself, as those of torchao do."""
    return type(x).__torch_dispatch__ is not Tensor.__torch_dispatch__


def is_dense(x: Tensor) -> bool:
    """Whether the memory of `x` has each of its elements, at the place that its strides give."""
    if is_wrapper(x) or x.layout != torch.strided:
        return False
    return not (x.is_nested or x.is_meta or x.is_quantized)


def parts_of(x: Tensor) -> list[Tensor]:
    """Returns the dense tensors with the data of `x`. A meta tensor has none.

    They share its memory, unless `x` is sparse, of MKL-DNN, or quantized by PyTorch itself.
    """
    if type(x) in (Tensor, nn.Parameter) and is_dense(x):
        return [x.detach()]
    x = compat.awaited(x)
    if x.is_meta:
        return []
    if x.is_nested:
        return list(x.detach().unbind())
    if is_wrapper(x):
        return _parts_of_wrapper(x)
    with compat.without_subclasses():
        plain = x.detach()
    return _parts_of_layout(plain) + _scales(getattr(x, "quant_state", None))


def _parts_of_wrapper(x: Any) -> list[Tensor]:
    if hasattr(x, "__tensor_flatten__"):
        inner = inner_tensors(x)
    elif x.numel() == 0 or x.data_ptr():  # it has memory of its own
        return [x.detach()]
    else:
        inner = [value for value in vars(x).values() if isinstance(value, Tensor)]
        if not inner:
            raise UnsupportedError(
                f"seqsync cannot find the data of a {type(x).__name__}; give that class the "
                "method __tensor_flatten__"
            )
    return [part for each in inner if isinstance(each, Tensor) for part in parts_of(each)]


def _parts_of_layout(x: Tensor) -> list[Tensor]:
    if x.is_quantized:
        return [x.int_repr(), x.dequantize()]
    if x.is_mkldnn:
        return [x.to_dense()]
    if x.layout == torch.sparse_coo:
        x = x.coalesce()
        return [x.indices(), x.values()]
    if x.layout in (torch.sparse_csr, torch.sparse_bsr):
        return [x.crow_indices(), x.col_indices(), x.values()]
    if x.layout in (torch.sparse_csc, torch.sparse_bsc):
        return [x.ccol_indices(), x.row_indices(), x.values()]
    return [x]


def _scales(state: Any) -> list[Tensor]:
    """Returns the tensors of a `QuantState` of bitsandbytes, whose scales may be quantized too."""
    if state is None:
        return []
    found = [getattr(state, name, None) for name in ("absmax", "code", "offset")]
    tensors = [x.detach() for x in found if isinstance(x, Tensor)]
    return tensors + _scales(getattr(state, "state2", None))


def inner_tensors(x: Any) -> list[Tensor]:
    """Returns the tensors that `map_parts` passes to its function."""
    if not hasattr(x, "__tensor_flatten__"):
        return [x]
    names, _ = x.__tensor_flatten__()
    return [inner for name in names for inner in inner_tensors(getattr(x, name))]


def map_parts(x: Any, function: Callable[[Tensor], Tensor]) -> Tensor:
    """Returns `function(x)`, or a wrapper like `x` around the results for its inner tensors."""
    if not hasattr(x, "__tensor_flatten__"):
        return function(x)
    names, attributes = x.__tensor_flatten__()
    inner = {name: map_parts(getattr(x, name), function) for name in names}
    result: Tensor = type(x).__tensor_unflatten__(inner, attributes, x.shape, x.stride())
    return result


def as_words(x: Tensor) -> Tensor:
    """Returns the dense `x` as integers of the same size. complex128, which has none, stays.

    The result is a view, unless `x` has a pending conjugation or negation.
    """
    return x.detach().resolve_conj().resolve_neg().view(_WORDS.get(x.itemsize, x.dtype))


def dense_words(x: Tensor, device: torch.device | str) -> Tensor:
    """Returns `as_words(x)` in contiguous memory of `device`. It copies only where necessary."""
    if x.is_quantized:
        raise UnsupportedError(
            f"cannot send a tensor of {x.dtype} without its scale; dequantize it first"
        )
    return as_words(x).to(device).contiguous()


def write_words(x: Tensor, words: Tensor) -> None:
    """Overwrites the dense `x` with the bits of `words`, which has its shape."""
    if x.is_conj() or x.is_neg():
        x.detach().copy_(words.view(x.dtype))
    else:
        as_words(x).copy_(words)


def have_equal_bits(a: Tensor, b: Tensor) -> bool:
    """Like `torch.equal`, which lacks most dtypes of one byte and the operators of wrappers."""
    first, second = parts_of(a), parts_of(b)
    if a.dtype != b.dtype or [x.dtype for x in first] != [y.dtype for y in second]:
        return False
    pairs = zip(first, second, strict=True)
    return all(torch.equal(as_words(x), as_words(y).to(x.device)) for x, y in pairs)


def as_bytes(contiguous: Tensor) -> Tensor:
    """Returns a flat view of the bytes of a contiguous tensor."""
    return contiguous.as_strided((contiguous.numel(),), (1,)).view(torch.uint8)
