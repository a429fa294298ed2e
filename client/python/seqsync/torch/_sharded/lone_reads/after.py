"""Operators on sharded tensors after their call or in a hook, where one rank may be alone.

    logits.argmax(-1)  # equal on all ranks: runs on shards
    logits[:, rank()]  # differs between the ranks: the logits are gathered

Rules assume that all ranks make the same operator with the same operands. This file reduces both
to a checksum, which `reads.py` compares between the ranks.
"""

from __future__ import annotations

import numbers
import re
import zlib
from collections.abc import Callable
from typing import Any

import numpy
import torch
from torch import Tensor

from seqsync.torch._sharded.call import MIN_TOKENS, agreed, running
from seqsync.torch._sharded.lone_reads import reads
from seqsync.torch._sharded.operators import Op, each_tensor, tensors_in
from seqsync.torch._sharded.semantics import foreign, views
from seqsync.torch._sharded.tensor import Sharded, full_tensor, is_split
from seqsync.torch._transport.memory import Digest

GATHERED = object()


def run_if_common(op: Op, operands: list[Tensor], run: Callable[[], object]) -> Any:
    """Returns `run()` if all ranks make `op`. Otherwise it gathers, and returns `GATHERED`."""
    split: list[Sharded] = [x for x in operands if is_split(x)]
    if not op.call.reads.agree(_digest(op, operands), split):
        return GATHERED
    with agreed():
        result = run()
        if not running.call:
            result = each_tensor(result, lambda y: _for_the_script(op, y, split))
        reads.share(filter(is_split, tensors_in([result], [*split])))
    return result


def _digest(op: Op, operands: list[Tensor]) -> int:
    """Returns a checksum of all that decides the result of `op`."""
    device_type = operands[0].device.type
    is_autocast = device_type in ("cpu", "cuda") and torch.is_autocast_enabled(device_type)
    description = op.name, _comparable_arguments(op), torch.is_grad_enabled(), is_autocast
    names = []
    values = Digest()
    for position, x in enumerate(operands):
        is_deferred = getattr(x, "compute", None) is not None
        if is_split(x):  # its shards differ, but its name is equal on all ranks
            names.append((position, x.call.reads.name, x.shared_id))
        elif not _is_compared_elsewhere(op, x) and not is_deferred:
            values.add(full_tensor(x))
    return zlib.crc32(repr((description, names, values.value())).encode())


def _comparable_arguments(op: Op) -> object:
    if op.name in ("to", "cuda"):  # an int is the index of the rank's GPU
        return _comparable([x for x in (*op.args, *op.kwargs.values()) if type(x) is not int])
    return _comparable((op.args, sorted(op.kwargs.items())))


def _is_compared_elsewhere(op: Op, x: Tensor) -> bool:
    """Whether `x` is a parameter of the model, or another one that a hook trains."""
    is_trained = isinstance(x, torch.nn.Parameter) and x.requires_grad and torch.is_grad_enabled()
    return (is_trained and op.call.in_forward) or foreign.is_parameter(op.call, x)


def _comparable(value: object) -> object:
    """Returns an argument without the values of its tensors or the index of the rank's GPU."""
    if isinstance(value, Tensor):
        return value.shape, value.dtype
    if isinstance(value, str | torch.device):
        return re.sub(r"^cuda:\d+$", "cuda", str(value))
    if isinstance(value, slice):
        return slice(*map(_comparable, (value.start, value.stop, value.step)))
    if isinstance(value, tuple | list):
        return [_comparable(item) for item in value]
    if isinstance(value, numpy.ndarray):
        return value.shape, zlib.crc32(value.tobytes())
    if isinstance(value, numbers.Number | range | torch.dtype | torch.memory_format):
        return value
    return type(value).__name__


def has_few_values(x: Sharded) -> bool:
    """Whether the split `x` has few rows, or few values for each token."""
    assert x.placement is not None
    by_samples = x.axes == (0,) and len(x) <= x.call.samples
    tokens = x.shape[:2].numel() if by_samples else x.placement.total
    rows = x.shape[:-1].numel()
    return rows <= MIN_TOKENS or x.numel() <= MIN_TOKENS * tokens


def _for_the_script(op: Op, y: Tensor, operands: list[Sharded]) -> Tensor:
    """Gathers a small result, and one that goes to the host to be read much later."""
    if not is_split(y):
        return y
    leaves_device = y.device.type == "cpu" and any(x.device != y.device for x in operands)
    if (op.name == "cpu" or leaves_device) and not running.script_hook:
        return views.make_whole(y)
    shares_memory = bool(y.steps) or any(y is x for x in operands)
    if shares_memory or not has_few_values(y):
        return y
    whole: Tensor = full_tensor(y)
    return whole
