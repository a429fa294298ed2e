"""Compares the batches of the ranks, or joins them into one."""

from __future__ import annotations

import dataclasses
import importlib
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from seqsync.errors import Error, UnsupportedError
from seqsync.torch._core.rounding import is_rounding
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.memory import checksums


def _describe(value: object, checksum: Callable[[Tensor], int]) -> str:
    """Returns a text that is equal for equal values, and that an error message can show."""
    if isinstance(value, Tensor):
        return f"{value.dtype} {tuple(value.shape)} with checksum {checksum(value):08x}"
    if isinstance(value, Mapping):
        return repr({key: _describe(item, checksum) for key, item in value.items()})
    if dataclasses.is_dataclass(value) and hasattr(value, "__dict__"):
        return _describe({k: x for k, x in vars(value).items() if isinstance(x, Tensor)}, checksum)
    if hasattr(value, "__array_interface__") and not isinstance(value, type):
        return _describe_array(value, checksum)
    if isinstance(value, list | tuple):
        return repr([_describe(item, checksum) for item in value])
    if isinstance(value, int | float | str | None):
        return repr(value)
    return type(value).__name__


def _describe_array(value: object, checksum: Callable[[Tensor], int]) -> str:
    array = importlib.import_module("numpy").asarray(value)  # it may be a PIL image
    if array.dtype.hasobject:
        return _describe(array.tolist(), checksum) if array.ndim else type(value).__name__
    return f"{array.dtype} {array.shape} with checksum {zlib.crc32(array.tobytes()):08x}"


def describe_batch(batch: object) -> dict[str, str]:
    """Returns the description of each input, by name.

    A first pass only collects the tensors, so that all checksums are computed together.
    """
    items = list(batch.items()) if isinstance(batch, Mapping) else [("the batch", batch)]
    tensors: list[Tensor] = []

    def collect(x: Tensor) -> int:
        tensors.append(x)
        return 0

    _describe([value for _, value in items], collect)
    sums = iter(checksums(tensors))
    return {str(name): _describe(value, lambda _: next(sums)) for name, value in items}


def _is_common(group: Group, descriptions: Mapping[str, object]) -> bool:
    digests = group.numbers(zlib.crc32(repr(sorted(descriptions.items())).encode()))
    return all(digest == digests[0] for digest in digests)


def are_equal(group: Group, batch: object) -> bool:
    """Whether all ranks pass equal values."""
    return _is_common(group, describe_batch(batch))


def check_equal(
    group: Group, batch: object, remedy: str | Callable[[], str], code: str = "BATCH_MISMATCH"
) -> None:
    """Raises on every rank unless all pass equal values."""
    local = describe_batch(batch)
    if _is_common(group, local):
        return

    # Only now do the ranks exchange the descriptions, to name the input that differs.
    first, *others = group.objects(local)
    base = group.transport.first_rank
    if callable(remedy):
        remedy = remedy()
    for rank, other in enumerate(others, base + 1):
        for name in first | other:
            if first.get(name) != other.get(name):
                raise Error(
                    f"ranks {base} and {rank} differ in {name} "
                    f"({first.get(name, 'missing'):.100} and "
                    f"{other.get(name, 'missing'):.100}); {remedy}",
                    code,
                )


def remove_rounding(group: Group, tensors: Mapping[str, Tensor]) -> list[str]:
    """Overwrites the tensors that differ only by rounding with those of the first rank.

    Returns their names. The script's own tensors change, so that its later uses of them, as for the
    target of a loss, are equal on all ranks too.
    """
    floats = {
        name: x.data  # a write to it does not invalidate what autograd has saved
        for name, x in tensors.items()
        if x.is_floating_point() or x.is_complex()
    }
    kinds = {name: (x.shape, x.dtype, x.device.type) for name, x in floats.items()}
    sums = dict(zip(floats, checksums(list(floats.values())), strict=True))
    kinds_by_rank, sums_by_rank = zip(*group.objects((kinds, sums)), strict=True)
    incomparable = _differing_keys(kinds_by_rank)
    overwritten = []
    for name in _differing_keys(sums_by_rank):
        if name not in incomparable and _adopt_first(group, floats[name]):
            overwritten.append(name)
    return overwritten


def _adopt_first(group: Group, x: Tensor) -> bool:
    """Gives `x` the first rank's values if those of all ranks are close, and says if it has."""
    first = x.clone(memory_format=torch.contiguous_format)
    group.transport.broadcast(_as_real(first))
    verdicts = group.numbers(is_rounding(_as_real(first), _as_real(x)))
    if not all(is_close for (is_close,) in verdicts):
        return False
    if group.rank > 0:
        # An expanded axis only repeats its first index.
        unexpanded = tuple(slice(None) if stride else slice(1) for stride in x.stride())
        with torch.inference_mode(x.is_inference()):
            x[unexpanded].copy_(first[unexpanded])
    return True


def _as_real(x: Tensor) -> Tensor:
    return torch.view_as_real(x.resolve_conj()) if x.is_complex() else x


def differing_options(
    group: Group, batch: Mapping[str, object], remedy: Callable[[], str]
) -> list[str]:
    """Returns the names of the flags, numbers and strings that differ between the ranks.

    Raises on every rank if anything else in `batch` differs.
    """
    options = {k: repr(x) for k, x in batch.items() if isinstance(x, int | float | str | None)}
    check_equal(group, {k: x for k, x in batch.items() if k not in options}, remedy)
    return _differing_keys(group.objects(options))


def _differing_keys(tables: Sequence[Mapping[str, object]]) -> list[str]:
    names = {name for table in tables for name in table}
    differing = []
    for name in sorted(names):
        values = {table.get(name) for table in tables}
        if len(values) > 1:
            differing.append(name)
    return differing


def concatenate(group: Group, inputs: dict[str, Any], names: list[str]) -> dict[str, Any]:
    """Joins the inputs `names` of all ranks along their first dimension. Others must be equal."""
    common = {name: value for name, value in inputs.items() if name not in names}
    common["the names of the per-sample inputs"] = sorted(names)
    check_equal(group, common, "only tensors with one row per sample may differ between ranks")
    joined = dict(inputs)
    local_shapes = {name: (*inputs[name].shape, inputs[name].dtype) for name in names}
    shapes_by_rank = group.objects(local_shapes)
    for name in sorted(names):
        shapes = [rank_shapes[name] for rank_shapes in shapes_by_rank]
        if len({shape[1:] for shape in shapes}) > 1:
            raise UnsupportedError(
                f"per_rank_batches needs samples of one shape and type, but {name} is "
                f"{shapes} on the ranks; draw each step's samples "
                "from one size bucket, or pass the same batch on every rank; "
                'per_rank_batches="separate" takes samples of any shapes'
            )
        counts = [shape[0] for shape in shapes]
        joined[name] = group.gather(inputs[name], counts)
    return joined
