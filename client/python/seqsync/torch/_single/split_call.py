"""Runs one call of the script's model as a `SplitCall` of all ranks."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from seqsync import _patches
from seqsync._patching import patched
from seqsync.torch._core import containers
from seqsync.torch._core.gpu import unlike_gpus
from seqsync.torch._core.gpu.allocator import allocator_bytes
from seqsync.torch._core.options import CallOptions, WeightChecks
from seqsync.torch._core.structure import map_tensors, tensors_of
from seqsync.torch._internals import compat, tree
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._models.call import outputs
from seqsync.torch._models.explain.record import RecordedCall, StepRecord
from seqsync.torch._sharded.call import OUTPUT, running, source_line
from seqsync.torch._sharded.interop import grids, xformers
from seqsync.torch._sharded.kernels import python_functions
from seqsync.torch._sharded.reporting.activations import measuring
from seqsync.torch._sharded.semantics import views
from seqsync.torch._sharded.tensor import Sharded, local_template
from seqsync.torch._sharded.unseen_writes import UnseenWrites, is_saved_result
from seqsync.torch._single import alone, backward, copies, decision, model_code, operands, resting
from seqsync.torch._single.decision import CallDecision, Model
from seqsync.torch._single.orders import order, publish
from seqsync.torch._single.process import has_number, process, register
from seqsync.torch._single.shares import Shares

_OPTIONS = CallOptions(
    WeightChecks(are_done=True),
    is_of_variable=True,
    checks_itself=False,
    keeps_cpu_stream=True,
    has_one_reader=True,
)


class OrderedCall(RecordedCall):
    """All ranks run each operator on its tensors, also in hooks and after its end."""

    is_ordered = True

    def __init__(
        self, work_per_token: int, vocabulary: int, has_gradients: bool, shares: Shares
    ) -> None:
        self.shares = shares
        super().__init__(process.context, _OPTIONS, StepRecord())
        self.vocabulary = vocabulary
        self.has_gradients = has_gradients
        self.writes = UnseenWrites()
        self.line = ""
        self.unlike_gpus = unlike_gpus.find(self.group, process.device)
        self.runtime.jobs.work_per_token = work_per_token
        self.runtime.dropout.used_local_rng = False
        self.runtime.in_split_call = True
        self.runtime.jobs.begin_log()
        register(self)

    @property
    def ranks_may_differ(self) -> bool:
        return False

    def record_in(self, record: StepRecord) -> None:
        self._record = record

    def finish(self) -> None:
        with self.at_end:
            self.end(None)
            self.group.transport.end_log()
        self.in_forward = False
        self.runtime.in_split_call = False
        backward.confirm()

    def before_attention(self, device: torch.device) -> None:
        """An idle GPU would lead to the advice to compile, which does not help here."""

    def enter_backward(self) -> None:
        super().enter_backward()
        if compat.in_backward():
            self.writes.compare()

    def after_backward(self) -> None:
        super().after_backward()
        self.writes.check(self.line)


def run(
    model: Model,
    module: nn.Module,
    found: CallDecision,
    most_whole_tokens: int,
    inputs: Inputs,
    forward: Callable[[], Any],
) -> Any:
    """Returns `forward()`, which calls `module` with these `inputs`."""
    xformers.install()
    python_functions.install()
    helpers = process.script
    allocated = allocator_bytes(process.device, "allocated")
    sent, saved = operands.Sent.nbytes, operands.Sent.saved_bytes
    measurement = model.record.measurement(module, _OPTIONS._replace(must_measure=found.measures))
    with backward.active(), patched(measuring, "current", measurement):
        copies.drop_changed()
        sizes = _work_per_token(module), _vocabulary(module)
        call = order(OrderedCall, *sizes, found.has_gradients, found.shares)
        call.most_whole_tokens = most_whole_tokens
        call.record_in(model.record)
        try:
            model_code.find_forwards(call, module)
            with model_code.inside(call), _splitting_grids(found):
                result = forward()
            tensors = list(tensors_of(inputs).values())
            returned = list(tensors_of(result).values())
            result = _for_script(result, tensors, found.has_gradients)
            if _asks_for_cache(inputs):
                _gather_caches(inputs, result)
            outputs.unwrap_state(module)
        finally:
            if not helpers.loss:
                order(OrderedCall.finish, call)

    results = list(tensors_of(result).values())
    if any(x.requires_grad for x in results):
        whole = (x for x in results if type(x) is Tensor and _is_saved(x, returned))
        call.writes = UnseenWrites([*tensors, *whole])
        call.line = source_line()
    model.record.add_split(module, call)
    if measurement:
        measurement.deferred_head = measurement.largest_head()  # A whole call is not repeated.
        call.footprint = model.record.add_activations(measurement, results)
    allocated = allocator_bytes(process.device, "allocated") - allocated
    decision.learn(model, found, call, allocated, operands.Sent.nbytes - sent)
    if found.has_gradients:
        model.saved_bytes = operands.Sent.saved_bytes - saved
    resting.note_split(module)
    return result


def _work_per_token(module: nn.Module) -> int:
    layers = [x for x in tree.modules(module) if not isinstance(x, nn.Embedding)]
    return sum(p.numel() for p in tree.tensors_in(tree.parameter_tables(layers)))


def _vocabulary(module: nn.Module) -> int:
    configs = (vars(x).get("config") for x in tree.modules(module))
    sizes = (getattr(x, "__dict__", {}).get("vocab_size") for x in configs if x is not None)
    return next((size for size in sizes if isinstance(size, int)), 0)


def _is_saved(x: Tensor, returned: list[Tensor]) -> bool:
    """Returns whether the plain run has saved the output `x` itself, as a result of tanh."""
    alike = (y for y in returned if type(y) is Sharded and y.shape == x.shape)
    return any(is_saved_result(local_template(y)) for y in alike)


def _splitting_grids(found: CallDecision) -> contextlib.AbstractContextManager[None]:
    def meshgrid(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        whole = original(*args, **kwargs)
        return whole if running.is_agreed else grids.split(whole, functools.partial(order, _rows))

    return _patches.meshgrid.wrapped(meshgrid) if found.clip else contextlib.nullcontext()


def _rows(x: Tensor) -> Tensor:
    return publish(grids.rows_of(x))


def _for_script(result: Any, inputs: list[Tensor], has_gradients: bool) -> Any:
    """Gathers the small outputs, and without gradients also the first. Deferred logits stay so."""
    plain_inputs = (x.nbytes for x in inputs if type(x) is not Sharded)
    small_bytes = max(outputs.WHOLE_BYTES, 2 * max(plain_inputs, default=0))
    converted: dict[int, Tensor] = {}

    def convert(path: str, x: Tensor) -> Tensor:
        if id(x) not in converted:
            is_first = not (converted or has_gradients)
            is_read = type(x) is Sharded and not x.head and (is_first or x.nbytes <= small_bytes)
            is_read = is_read and not _may_get_hooks(x)
            converted[id(x)] = _gather_output(x, f"{OUTPUT} {path}".strip()) if is_read else x
        return converted[id(x)]

    return map_tensors(result, convert, updates_objects=True)


def _may_get_hooks(x: Any) -> bool:
    """Returns True for a hidden state, whose gradient also comes from later layers."""
    return bool(x.is_used and local_template(x).requires_grad)


def _gather_output(x: Any, name: str) -> Tensor:
    """The model may have kept `x`, and must then see what the script writes to the output."""
    for_good = has_number(x) and not x.requires_grad and views.root_of(x).numel() <= 2 * x.numel()
    return alone.gather(x, name, for_good)


def _asks_for_cache(inputs: Inputs) -> bool:
    if torch.is_grad_enabled():
        return False
    return bool(inputs.get("use_cache")) or any(map(containers.is_kv_cache, inputs.values()))


def _gather_caches(inputs: Inputs, result: Any) -> None:
    """The calls that follow a prompt are short, and would each need the helpers."""

    def gather(_: str, x: Tensor) -> Tensor:
        return alone.gather(x, "the KV cache") if type(x) is Sharded else x

    returned = result.values() if isinstance(result, dict) else result
    values = *inputs.values(), *(returned if isinstance(result, dict | tuple) else ())
    for cache in filter(containers.is_kv_cache, values):
        for part in cache, *(x for x in vars(cache).values() if containers.is_kv_cache(x)):
            map_tensors(list(vars(part).values()), gather, updates_objects=True)
