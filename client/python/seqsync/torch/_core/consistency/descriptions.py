"""Describes the values of a batch in short texts, which ranks compare and messages show."""

from __future__ import annotations

import array
import datetime
import enum
import numbers
import pathlib
import zlib
from collections import deque
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from seqsync.torch._core import containers
from seqsync.torch._core.structure import Leaf
from seqsync.torch._transport.memory import checksum, checksums

# Their `repr` shows their value.
_SHOWN = (
    *(numbers.Number, str, enum.Enum, pathlib.PurePath, range, torch.dtype, np.dtype),
    *(datetime.date, datetime.time, datetime.timedelta),
)
_BUFFERS = bytes, bytearray, memoryview, array.array
_COLLECTIONS = Mapping, list, tuple, deque
# Scripts pass their parsed arguments to models, and these differ in every process.
_OF_PROCESS = frozenset(
    "rank local_rank global_rank node_rank process_index local_process_index "
    "is_main_process is_local_main_process is_main is_master device device_id gpu".split()
)


class Description(NamedTuple):
    text: str
    # A difference in data is an error. Other values may not matter, like the name of a log file.
    is_data: bool


def describe(leaves: list[Leaf]) -> dict[str, Description]:
    """Returns the description of each leaf, by its path."""
    sums = iter(checksums([x for _, x, _ in leaves if isinstance(x, Tensor)]))
    descriptions = {}
    for path, value, in_object in leaves:
        if isinstance(value, Tensor):
            shape = "nested" if value.is_nested else tuple(value.shape)
            text = f"{value.dtype} {shape} with checksum {next(sums):08x}"
            descriptions[path] = Description(text, is_data=True)
        elif _is_array(value):
            is_setting = in_object and isinstance(value, np.generic)
            descriptions[path] = Description(_describe_array(value), is_data=not is_setting)
        elif not (in_object and path.rpartition(".")[2] in _OF_PROCESS):
            is_literal = isinstance(value, (int, float, str, type(None), *_COLLECTIONS))
            text = _show(value) or type(value).__name__
            descriptions[path] = Description(text, is_data=is_literal and not in_object)
    return descriptions


def _is_array(value: object) -> bool:
    """It may also be a NumPy scalar or a PIL image."""
    return hasattr(type(value), "__array_interface__")


def _describe_array(value: object) -> str:
    values = np.asarray(value)
    data = b"" if values.dtype.hasobject else values.tobytes()
    return f"{values.dtype} {values.shape} with checksum {zlib.crc32(data):08x}"


def _show(value: Any) -> str | None:
    """Returns a text that is equal for equal values, or None if the value cannot be read."""
    if value is None or isinstance(value, _SHOWN):
        return repr(value)
    if isinstance(value, type):
        return value.__qualname__
    if isinstance(value, _COLLECTIONS):
        if len(value) and not containers.is_long_table(value):  # it is out of the walk's reach
            return None
        return repr(list(value.items() if isinstance(value, Mapping) else value))
    if isinstance(value, set | frozenset):
        return _show_all(value, is_ordered=False)
    if isinstance(value, slice):
        return _show_all((value.start, value.stop, value.step), is_ordered=True)
    if isinstance(value, _BUFFERS):
        return f"bytes with checksum {zlib.crc32(bytes(value)):08x}"
    if isinstance(value, torch.Generator):
        return f"a Generator with checksum {checksum(value.get_state()):08x}"
    return None


def _show_all(values: Any, is_ordered: bool) -> str | None:
    texts = [text for text in map(_show, values) if text is not None]
    if len(texts) < len(values):
        return None
    return f"({', '.join(texts if is_ordered else sorted(texts))})"
