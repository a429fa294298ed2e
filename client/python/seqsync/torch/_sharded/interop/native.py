"""Runs C++ extensions and Triton kernels, which take the memory of their operands directly.

`seqsync/_extensions.py` sends their calls here. They get whole, plain tensors. So an autotuner may
launch a kernel as often as its rank's clock says, and the other ranks take no part in that.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch

from seqsync import _extensions
from seqsync.errors import warn
from seqsync.torch._internals import compat
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import is_bypassed, running, source_line
from seqsync.torch._sharded.interop import functions
from seqsync.torch._sharded.kernels import noise
from seqsync.torch._sharded.operators import each_tensor, tensors_in
from seqsync.torch._sharded.tensor import Sharded, Uncomputed, full_tensor, is_split


def install() -> None:
    compat.never_begins_graph(_extensions.call)
    _extensions.run_on_plain_tensors = _run


@compat.never_begins_graph
def _run(
    name: str, function: Callable[..., object], args: Sequence[Any], kwargs: dict[str, Any]
) -> object:
    if torch.compiler.is_dynamo_compiling():  # Dynamo breaks its graph, unless it has a substitute.
        return function(*args, **kwargs)
    return _run_eagerly(name, function, args, kwargs)


@compat.uncompiled
def _run_eagerly(
    name: str, function: Callable[..., object], args: Sequence[Any], kwargs: dict[str, Any]
) -> object:
    operands = tensors_in((args, kwargs), [])
    if any(isinstance(x, Uncomputed) for x in operands):
        args, kwargs = compat.tree_map_only(Uncomputed, lambda x: x.computed(), (args, kwargs))
    sharded = [x for x in operands if type(x) is Sharded]
    if not sharded:
        return noise.run_alike(name, lambda: function(*args, **kwargs), (args, kwargs))

    if running.call and any(map(is_split, sharded)):
        place = f"{name} at {source_line()}"
        warn(
            f"{place} runs on the whole sequence on every rank; if it does not mix tokens, give "
            "the Python function that calls it a rule with seqsync.torch.register_rule",
            key=place,
        )
    if log := operand_log.current():
        values = [*args, *kwargs.values()]
        if name == _extensions.TRITON:  # Its integers may be options that each rank has tuned.
            values = [x for x in values if isinstance(x, float)]
        if values:
            log.add(name, values)
    # `run_whole` finds writes by checksums. These wait for the GPU, and miss those to an export.
    if is_bypassed() or name in (_extensions.TRITON, "_to_dlpack"):
        for x in sharded:
            x.data_ptr()  # makes `x` and its views whole, so that they see any write
            if log := operand_log.current():
                log.note_unknown(x)
        args, kwargs = each_tensor((args, kwargs), full_tensor)
    return operand_log.paused(lambda: functions.run_whole(name, function, *args, **kwargs))
