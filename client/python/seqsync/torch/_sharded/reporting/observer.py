"""Tells a measurement of activations which operators ran on shards, and on which tensors."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, TypeVar

from torch import Tensor

from seqsync._packages import with_script_line
from seqsync._patching import patched
from seqsync.torch._internals import compat
from seqsync.torch._sharded import dispatch
from seqsync.torch._sharded.call import source_line
from seqsync.torch._sharded.operators import is_builtin, tensors_in
from seqsync.torch._sharded.placement import REPLICATED
from seqsync.torch._sharded.reporting import attention_memory
from seqsync.torch._sharded.reporting.activations import WHOLE, Measurement, Value, measuring
from seqsync.torch._sharded.reporting.footprint import OUTPUTS, Cause
from seqsync.torch._sharded.rules import axes, recurrent
from seqsync.torch._sharded.tensor import Sharded, entries, is_split, scale_of

T = TypeVar("T")
_Further = Callable[[Measurement], Sequence[Value]]  # see `Span.further`

RULE_REMEDY = "if it does not mix tokens, give it a rule with seqsync.torch.register_rule"
_GATHER_REMEDY = f"it runs on whole tensors, so replace it, or {RULE_REMEDY}"
_CHECKPOINT_REMEDY = "checkpoint the layers around it"
# One process also keeps what these save beside their operands, such as a mask or the gates.
_WITH_OWN_TENSORS = {
    *f"dropout {recurrent.LAYERS} {recurrent.CELLS}".split(),
    *(name for name, row in axes.TABLE.items() if not row.is_plain),
}


@contextlib.contextmanager
def observing(measurement: Measurement | None) -> Iterator[None]:
    """Replaces the entry point of operators, so that calls without a measurement pay nothing."""
    outer = measuring.current
    entry = Sharded.on_function
    measuring.current = measurement
    if measurement:
        Sharded.on_function = staticmethod(on_function)
    try:
        yield
    finally:
        measuring.current = outer
        if measurement:
            Sharded.on_function = staticmethod(entry)


@compat.uncompiled
def on_function(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    name = getattr(func, "__name__", "an operator")
    if name == "multi_head_attention_forward":  # it is several operators in one process too
        return dispatch.on_function(func, args, kwargs)
    run = functools.partial(dispatch.on_function, func, args, kwargs)
    if name != "scaled_dot_product_attention" or not is_builtin(func):
        return observe(name, (args, kwargs), run)
    # The mask is left out of the operands, since one process may keep it in another type.
    operands = args[:3], [kwargs.get(x) for x in ("query", "key", "value")]
    return observe(name, operands, run, lambda m: attention_memory.of_sdpa(m, *args, **kwargs))


def observe(
    name: str, arguments: object, run: Callable[[], T], further: _Further | None = None
) -> T:
    """Runs an operator. Those that its rule calls count as a part of it.

    `further` returns what one process keeps for it besides the `arguments` and the result.
    """
    measurement = measuring.current
    if measurement is None or measurement.in_operator:
        return run()
    operands = tensors_in([arguments], [])
    values = [_record(measurement, x, WHOLE) for x in operands]
    measurement.end_span()
    with patched(measurement, "in_operator", True):
        result = run()
        results = tensors_in([result], [])
        further_values = further(measurement) if further and any(map(is_split, results)) else ()
    _end_operator(measurement, name, operands, values, results, further_values)
    measurement.note_peak(lambda: f"{name} at {with_script_line(source_line())}")
    return result


def _end_operator(
    measurement: Measurement,
    name: str,
    operands: list[Tensor],
    values: list[Value],
    results: list[Tensor],
    further: Sequence[Value],
) -> None:
    """Records whether an operator ran on shards. `values` are the memory of its `operands`."""
    split_operands = list(filter(is_split, operands))
    ungathered = [x for x in split_operands if REPLICATED not in (x.cached_layouts or ())]
    split = next(filter(is_split, (*results, *ungathered)), None)
    if split is not None:
        cause = Cause(f"{name} at {source_line()}", _CHECKPOINT_REMEDY)
    elif split_operands:  # all of them were gathered
        cause = Cause(f"{name} at {with_script_line(source_line())}", _GATHER_REMEDY, True)
    else:
        cause = WHOLE
    with patched(measurement, "has_results", True):
        for x in (*operands, *results):
            _record(measurement, x, cause)
    takes_logits = any(x.template is not None for x in split_operands)
    # Without gradients, a whole call defers its logits too, except under `single`.
    if (
        split is not None
        and split.head
        and not takes_logits
        and (entries(split) or split.call.is_ordered)
    ):
        copy = split.head.weights[0]
        is_cast = any(x.shape == copy.shape and x.dtype != copy.dtype for x in operands)
        measurement.record_logits(split.numel(), split.head.weights, is_cast)
    if split is None:
        measurement.end_span(1, cause)
    elif name in _WITH_OWN_TENSORS:
        measurement.end_span(scale_of(split), cause)
    else:
        measurement.end_span(scale_of(split), cause, values, further)


def record_outputs(outputs: Iterable[Tensor]) -> None:
    """Records the whole copies that the call has gathered, which replace its `outputs`."""
    if measurement := measuring.current:
        for x in filter(is_split, outputs):
            if REPLICATED in (x.cached_layouts or ()):
                _record(measurement, x, OUTPUTS)
                measurement.discard(x.local)


def _record(measurement: Measurement, x: Tensor, cause: Cause) -> Value:
    if type(x) is not Sharded:
        return measurement.record(x, 1, cause)
    if x.head or x.compute:  # it has no memory yet
        return Value(x.numel() * x.dtype.itemsize, cause)
    if is_split(x) and not x.placement.count:  # an empty shard does not show the whole size
        return measurement.record_empty(x.local, x.numel() * x.dtype.itemsize, cause)
    return measurement.record(x.local, scale_of(x), cause, (x.cached_layouts or {}).values())
