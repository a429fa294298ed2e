"""Lets the waiting ranks of a data-parallel job serve a call that one rank makes alone.

That rank calls them away from their wait (waiting/idle.py), and sends an order (lone_calls.py).
Each then makes the call with its own copy of the model. Two offers check that all are that far.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
import zlib
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn

from seqsync import _patches
from seqsync._patching import calling_first, patched
from seqsync.errors import UnsupportedError
from seqsync.torch._core import streams
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import compat, private_names, tree
from seqsync.torch._models import wrap
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._models.wrap import Method
from seqsync.torch._split import phases
from seqsync.torch._split.backward.reducers import DdpReducer
from seqsync.torch._split.calls import beginning, joining_facts, lone_calls
from seqsync.torch._split.model import watched
from seqsync.torch._split.model.watched import MARK, WatchedModel
from seqsync.torch._split.model.wrapped import VariableState
from seqsync.torch._split.phases import Phase
from seqsync.torch._split.reporting.training import training
from seqsync.torch._split.turns.request import pack_arguments
from seqsync.torch._split.waiting import idle, offers
from seqsync.torch._split.waiting.obstacles import ObstacleError
from seqsync.torch._split.waiting.offers import Place

_BROADCASTS = "buckets", "buffers"  # of DDP


class Finder(NamedTuple):
    """Finds the counterpart of another rank's model. finding.py has the unwatched ones."""

    run: VariableState
    candidates: Iterable[nn.Module]
    watch: Callable[[nn.Module], object]

    def by_name(self) -> dict[str, nn.Module]:
        """Names each model by its job, and then by its position among those of its kind."""
        self.run.find_models()
        models = [x.module for x in watched.models() if not x.is_found]
        models += [x for x in self.candidates if not vars(x).get(MARK) or _is_found_root(x)]
        kinds = [(type(x).__qualname__, _is_wrapped(x)) for x in models]
        named = {_job_of(x): x for x in models if _job_of(x)}
        for i, (module, kind) in enumerate(zip(models, kinds, strict=True)):
            named[f"{kind} {kinds[:i].count(kind)} of {kinds.count(kind)}"] = module
        return named

    def name_of(self, model: WatchedModel) -> str | None:
        names = (name for name, x in self.by_name().items() if vars(x) is vars(model.module))
        return next(names, None)

    def model_for(self, description: str) -> WatchedModel | None:
        name, _, layout = description.rpartition(" ")
        module = self.by_name().get(name)
        if module is None or _layout_of(module) != layout:
            return None
        if not vars(module).get(MARK):
            self.watch(module)
        model: WatchedModel | None = vars(module).get(MARK)
        return model if model and _can_serve(model) else None


_finders: list[Finder] = []  # that of this process
_refused: set[str] = set()  # the descriptions of models that some rank lacks
_fitted: weakref.WeakKeyDictionary[nn.Module, list[int]] = weakref.WeakKeyDictionary()


def _job_of(module: nn.Module) -> str:
    model: WatchedModel | None = vars(module).get(MARK)
    return model.runtime.jobs.name if model and model.adapter else ""


def _is_wrapped(module: nn.Module) -> bool:
    return bool((model := vars(module).get(MARK)) and not model.is_found)


def _is_found_root(module: nn.Module) -> bool:
    model: WatchedModel = vars(module)[MARK]
    return model.is_found and vars(model.module) is vars(module)


def _layout_of(module: nn.Module) -> str:
    """Returns a checksum of all that a turn cannot lend of the weights."""
    weights = [(name, p.shape, p.dtype, p.device.type) for name, p in module.named_parameters()]
    return str(zlib.crc32(repr(weights).encode()))


def _can_serve(model: WatchedModel) -> bool:
    if model.communicates or model.meetings.why_no_offers or tree.is_lazy(model.module):
        return False
    return model.is_on() and not (model.adapter and model.adapter.is_inside_unsplit)


# The places at which a rank waits


def install(finder: Finder) -> None:
    """Has this rank serve lone calls, wherever it waits from now on."""
    _finders[:] = [finder]
    if idle.rank.serve:
        return
    offers.set_waiter(idle.rank)
    idle.rank.serve = _serve
    _patches.barrier.wrap(_barrier)
    _patches.ddp_collectives.wrap(*(functools.partial(_in_ddp, x) for x in _BROADCASTS))
    _patches.transfers.wrap(calling_first(_note_transfer))


def _note_transfer() -> None:
    idle.rank.has_transfers |= not phases.is_busy()


@compat.outside_graphs
def _barrier(original: Method, group: dist.ProcessGroup, *args: Any, **kwargs: Any) -> object:
    options: Any = kwargs.get("opts")
    is_usual = group is dist.group.WORLD and not getattr(options, "asyncOp", True)
    if not is_usual or phases.is_in_call():
        return original(group, *args, **kwargs)

    def run() -> object:
        work: Any = original(group, *args, **kwargs)
        if work is not None:
            work.wait()
        return work

    def locate() -> Place:
        return f"barrier {options.device and options.device.type}", group.size()

    work = idle.rank.wait(locate, run, count=lambda: compat.collectives_begun_in(group))
    idle.rank.has_transfers = False
    return work


@compat.outside_graphs
def _in_ddp(kind: str, original: Method, owner: object) -> object:
    """Wraps a broadcast of DDP: that of its buffers, or of its new buckets in its second step."""
    run = functools.partial(original, owner)
    call = phases.of_thread(*Phase)
    model = call.model if call and call.phase is Phase.IN_DDP else None
    if not isinstance(model, WatchedModel) or not (ddp := _ddp_of(model)):
        return run()
    if owner is not ddp and owner is not ddp.reducer:
        return run()
    return idle.rank.wait(lambda: model.meetings.place(kind), run, call)


def _ddp_of(model: WatchedModel) -> Any:
    """Returns None unless the model has a DDP with the usual collectives."""
    ddp = model.reducer.ddp if isinstance(model.reducer, DdpReducer) else None
    return None if not ddp or model.reducer.is_in_join or hasattr(ddp, "buffer_hook") else ddp


def _model_at(place: Place) -> WatchedModel | None:
    kind, _, _ = place[0].partition(" ")
    models = [x for x in watched.models() if not x.is_found and x.meetings.place(kind) == place]
    return models[0] if len(models) == 1 else None


def _up_to_meeting(places: Sequence[Place]) -> list[Place]:
    """Adds the places that follow a broadcast of DDP. Other groups would not stop at those."""
    model = _model_at(places[0])
    if not (model and places[0][0].startswith(_BROADCASTS)):
        return list(places)
    if model.has_several_groups or not (ddp := _ddp_of(model)):
        return []
    if not private_names.DDP_BROADCASTS.check():
        return []
    kinds = ["buffers"] if places[0][0].startswith("buckets") and compat.syncs_buffers(ddp) else []
    kinds.append("meeting" if model.adapter else "start")
    return [places[0], *map(model.meetings.place, kinds)]


def _way_to_join(place: Place, device: torch.device) -> Callable[[], object] | None:
    """Returns a function that ends the others' wait at `place`, and changes nothing here."""
    kind, _, name = place[0].partition(" ")
    if kind == "offer":
        return lambda: None
    if kind == "barrier" and name in ("cpu", device.type):
        return functools.partial(dist.barrier, device_ids=None if name == "cpu" else [device.index])
    model = _model_at(place)
    if model and kind in _BROADCASTS:
        join = compat.rebuild_buckets if kind == "buckets" else compat.broadcast_copies_of_buffers
        return functools.partial(join, _ddp_of(model))
    return functools.partial(_join_meeting, model, kind) if model else None


def _join(places: Sequence[Place], device: torch.device) -> None:
    joins = [_way_to_join(place, device) for place in places]
    with torch.inference_mode(False):
        for join in filter(None, joins):
            join()


def _join_meeting(model: WatchedModel, kind: str) -> None:
    with phases.new_call(model, Phase.AGREEING):
        if kind == "start":
            model.begin_call()
        else:
            model.meetings.interrupt()


# The rank with the call


def can_order(model: WatchedModel, call: beginning.ScriptCall) -> bool:
    """Returns whether other ranks could make this call."""
    if torch.is_grad_enabled() or joining_facts.thread.step or compat.in_custom_function(None):
        return False
    if idle.rank.serve is None or idle.rank.has_transfers or call.module in model.layers:
        return False
    return _can_serve(model) and not (call.is_of_wrapper or wrap.is_compiled(call.method))


def has_fitted(module: nn.Module, inputs: Inputs) -> bool:
    """Returns whether a call as large has run since the latest backward pass, or notes this one."""
    sizes = [training.backward_passes, *(n for x in tensors_of(inputs).values() for n in x.shape)]
    before = _fitted.get(module, [])
    if len(before) == len(sizes) and all(x <= y for x, y in zip(sizes, before, strict=True)):
        return True
    _fitted[module] = sizes
    return False


def ask(
    model: WatchedModel,
    call: beginning.ScriptCall,
    inputs: Inputs,
    places: Sequence[Place],
    is_urgent: bool,
) -> bool:
    """Returns whether the ranks that wait at `places` have got the order for `call`."""
    _fitted.clear()
    device = _device_of(model)
    places = _up_to_meeting(places)
    if not (places and all(_way_to_join(place, device) for place in places)):
        return False
    size = max(size for _, size in places)
    name = _finders[0].name_of(model)
    description = f"{name} {_layout_of(model.module)}"
    if name is None or size % _ranks_for(model):
        return False
    if description in _refused and not is_urgent:
        return False
    try:
        order = lone_calls.describe(model, call, pack_arguments(inputs, device), device)
    except UnsupportedError:
        return False

    def join() -> None:
        if is_urgent:  # NCCL allocates outside PyTorch, whose cache the failed call has filled.
            torch.cuda.empty_cache()
        _join(places, device)

    if not idle.rank.ask(places, description, join, is_urgent):
        return False
    if _share(model, description, order) is None:
        _refused.add(description)
        return False
    return True


def _ranks_for(model: WatchedModel) -> int:
    """All ranks start a model's job together."""
    return model.run.size() if model.adapter else dist.get_world_size()


def _device_of(model: WatchedModel) -> torch.device:
    return streams.device_of(tree.device_of(model.module, ()))


def _share(
    model: WatchedModel, description: str, order: lone_calls.CallOrder | None
) -> lone_calls.CallOrder | None:
    """Returns the order of this rank's group. It travels in their job, and not in the store."""
    kind = f"{description} {_job_of(model.module)}"
    if offers.offer(kind, _ranks_for(model), False, idle.ANSWER_SECONDS).why_alone:
        return None
    with phases.new_call(model, Phase.AGREEING), contextlib.suppress(ObstacleError):
        beginning.begin_offered_call(model)
        model.runtime.revive()
        return next(filter(None, model.runtime.group.objects(order)), None)
    return None


# A rank that serves it


def _serve(request: idle.HelpRequest, unreached: Sequence[Place]) -> None:
    _join(unreached, torch.device("cpu"))
    if not request.await_others():
        return
    thread = joining_facts.thread
    with contextlib.ExitStack() as stack:
        stack.enter_context(phases.outside_calls())
        stack.enter_context(patched(thread, "step", None))
        stack.enter_context(patched(thread, "vae_call", None))
        model = _finders[0].model_for(request.model)
        if model is None:
            return
        size = _ranks_for(model)
        if dist.get_rank() // size != request.owner // size:
            return
        stack.enter_context(patched(model, "line", model.line))
        if order := _share(model, request.model, None):
            device = _device_of(model)
            with lone_calls.serving(order, device):
                lone_calls.make_call(model.module, order, device)
