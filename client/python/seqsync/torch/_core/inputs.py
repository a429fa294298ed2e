"""Compares the batches of the ranks, or joins them into one."""

from __future__ import annotations

import dataclasses
import importlib
import zlib
from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor

from seqsync.errors import Error, UnsupportedError
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.memory import checksums


def _describe(value: Any, checksum: Callable[[Tensor], int]) -> str:
    if isinstance(value, Tensor):
        return f"{value.dtype} {tuple(value.shape)} with checksum {checksum(value):08x}"
    if isinstance(value, Mapping):
        return repr({key: _describe(item, checksum) for key, item in value.items()})
    if dataclasses.is_dataclass(value) and hasattr(value, "__dict__"):
        return _describe({k: x for k, x in vars(value).items() if isinstance(x, Tensor)}, checksum)
    if hasattr(value, "__array_interface__") and not isinstance(value, type):
        array = importlib.import_module("numpy").asarray(value)  # it may be a PIL image
        if array.dtype.hasobject:
            return _describe(array.tolist(), checksum) if array.ndim else type(value).__name__
        return f"{array.dtype} {array.shape} with checksum {zlib.crc32(array.tobytes()):08x}"
    if isinstance(value, list | tuple):
        return repr([_describe(item, checksum) for item in value])
    return repr(value) if isinstance(value, int | float | str | None) else type(value).__name__


def _described(items: list[tuple[Any, Any]]) -> dict[str, str]:
    tensors: list[Tensor] = []

    def note(x: Tensor) -> int:
        tensors.append(x)
        return 0

    _describe([value for _, value in items], note)
    sums = iter(checksums(tensors))
    return {str(name): _describe(value, lambda _: next(sums)) for name, value in items}


def check_equal(
    group: Group, batch: Any, remedy: str | Callable[[], str], code: str = "BATCH_MISMATCH"
) -> None:
    """Raises on every rank unless all pass equal values."""
    mine = _described([*batch.items()] if isinstance(batch, Mapping) else [("the batch", batch)])
    digests = group.numbers(zlib.crc32(repr(sorted(mine.items())).encode()))
    if all(digest == digests[0] for digest in digests):
        return
    first, *others = group.objects(mine)
    base, remedy = group.transport.first_rank, remedy() if callable(remedy) else remedy
    for rank, other in enumerate(others, base + 1):
        for name in first | other:
            if first.get(name) != other.get(name):
                raise Error(
                    f"ranks {base} and {rank} differ in {name} "
                    f"({first.get(name, 'missing'):.100} and "
                    f"{other.get(name, 'missing'):.100}); {remedy}",
                    code,
                )


def differing_options(
    group: Group, batch: Mapping[str, Any], remedy: Callable[[], str]
) -> list[str]:
    """The names of the flags, numbers and strings that differ between the ranks.

    Raises on every rank if anything else in `batch` differs.
    """
    try:
        check_equal(group, batch, remedy)
        return []
    except Error as error:
        if error.code != "BATCH_MISMATCH":
            raise
    options = {k: repr(x) for k, x in batch.items() if isinstance(x, int | float | str | None)}
    check_equal(group, {k: x for k, x in batch.items() if k not in options}, remedy)
    of_ranks = group.objects(options)
    names = sorted({name for each in of_ranks for name in each})
    return [name for name in names if len({each.get(name) for each in of_ranks}) > 1]


def concatenate(group: Group, inputs: dict[str, Any], names: list[str]) -> dict[str, Any]:
    """Joins the inputs `names` of all ranks along their first dimension. Others must be equal."""
    common = {name: value for name, value in inputs.items() if name not in names}
    common["the names of the per-sample inputs"] = sorted(names)
    check_equal(group, common, "only tensors with one row per sample may differ between ranks")
    joined = dict(inputs)
    shapes = group.objects({name: (*inputs[name].shape, inputs[name].dtype) for name in names})
    for name in sorted(names):
        if len({shape[name][1:] for shape in shapes}) > 1:
            raise UnsupportedError(
                f"per_rank_batches needs samples of one shape and type, but {name} is "
                f"{[shape[name] for shape in shapes]} on the ranks; draw each step's samples "
                "from one size bucket, or pass the same batch on every rank"
            )
        counts = [shape[name][0] for shape in shapes]
        joined[name] = group.gather(inputs[name], counts)
    return joined
