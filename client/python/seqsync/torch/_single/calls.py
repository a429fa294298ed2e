"""Finds the script's models, and takes each of their long calls along its route.

The class of each module that has a stack of layers, or that mostly convolves, gets a check before
its calls. A hook on all modules would slow every layer down. The modules stay as they are.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from seqsync import _patches
from seqsync._messages import format_size
from seqsync._patching import patched
from seqsync.errors import UnsupportedError, warn
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import compat, private_names, tree
from seqsync.torch._models import adapter
from seqsync.torch._models.arguments import Inputs, by_name
from seqsync.torch._models.call.unsplit_call import has_long_input
from seqsync.torch._models.layers.module_tree import has_stack, is_stack, is_trainable
from seqsync.torch._sharded.call import MIN_TOKENS, is_bypassed, running
from seqsync.torch._sharded.interop.entry import entered
from seqsync.torch._sharded.operators import Kwargs
from seqsync.torch._single import (
    backward,
    convolutions,
    decision,
    job,
    model_code,
    patches,
    split_call,
)
from seqsync.torch._single.decision import CallDecision, Model
from seqsync.torch._single.job import ScriptRun
from seqsync.torch._single.process import lock, process
from seqsync.torch._split.calls import parts
from seqsync.torch._split.decision.fitting import PROMPT_TOKENS
from seqsync.torch._split.prediction import clips
from seqsync.torch._split.prediction.clips import Clip
from seqsync.torch._split.prediction.tokens import is_cache, is_longer_than_prompt
from seqsync.torch._split.reporting.training import training

Method = Callable[..., Any]


class _Thread(threading.local):
    is_in_whole_call = False  # which has decided for all modules inside it


_thread = _Thread()
_models = WeakIdKeyDictionary()  # each with its `Model`, once it has had a long call
_with_stacks = WeakIdKeyDictionary()  # those of them that have a stack of layers
_networks = WeakIdKeyDictionary()  # those that mostly convolve, each with its `Growth`
_runs: list[ScriptRun] = []  # that of this process


def models() -> list[Model]:
    """Returns what is known of each model that has had a long call."""
    return [model for model in list(_models.values()) if model]


def look_at(built: list[nn.Module], run: ScriptRun) -> None:
    """Prepares for the calls of the models among the modules that the script has `built` lately."""
    if not _runs:
        private_names.SINGLE.check()
        _patches.backward_engine.wrap(backward.run_engine)
        adapter.before_parallelize.add(_before_parallelize)
        process.device = torch.device("cuda:0" if run.has_gpus else "cpu")
    _runs[:] = [run]
    inner = {id(child) for module in built for child in module.children()}
    for root in built:
        if id(root) in inner:
            continue
        for network in convolutions.networks_in(root):
            _models.setdefault(network, None)
            _networks[network] = convolutions.growth_of(network)
            _patches.module_calls(type(network), _call)
        if is_stack(root) or not has_stack(root):
            continue
        for module in root, *parts.backbones(root):
            if type(module) is not nn.Sequential and parts.has_forward(module):
                _models.setdefault(module, None)
                _with_stacks[module] = None
                _patches.module_calls(type(module), _call)
            if clips.is_video_vae(module):
                _models.setdefault(module, None)
                kind: type = type(module)
                _follow_vae(kind)


def ignore(model: nn.Module) -> bool:
    """Leaves `model` and its parts whole. Returns whether it has a stack of layers."""
    for module in model.modules():
        _models.pop(module, None)
    return has_stack(model)


def _before_parallelize(_: nn.Module) -> None:
    if process.helpers:
        raise UnsupportedError(
            "SEQSYNC_SPLIT=single has split a call before this parallelize; unset the variable"
        )
    _runs[0].report_overruled()


@functools.cache
def _follow_vae(kind: type) -> None:
    _patches.vae_methods.wrap(*(functools.partial(_call_vae, x) for x in clips.PARTS), of=kind)


@compat.never_begins_graph
def _call(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
    """Takes the place of the method that runs a module's hooks and its `forward`."""
    method = getattr(nn.Module, compat.CALL_METHOD)
    if torch.compiler.is_dynamo_compiling():
        return method(module, *args, **kwargs)
    with _surroundings(module, "", args, kwargs) as split:
        if split is None:
            return method(module, *args, **kwargs)
        return split(functools.partial(_in_scope, method, module, args, kwargs))


@compat.never_begins_graph
def _call_vae(name: str, method: Method, vae: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
    """Takes the place of `encode` or `decode`, which bypass `forward`."""
    if torch.compiler.is_dynamo_compiling():
        return method(vae, *args, **kwargs)
    with _surroundings(vae, name, args, kwargs) as split:
        if split is None:
            return method(vae, *args, **kwargs)
        return split(functools.partial(method, vae, *args, **kwargs))


def _in_scope(method: Method, module: nn.Module, args: Any, kwargs: Kwargs) -> Any:
    with _scope_of(module, args, kwargs):
        return method(module, *args, **kwargs)


def _scope_of(
    module: nn.Module, args: Any, kwargs: Kwargs
) -> contextlib.AbstractContextManager[Any]:
    """Has a model of transformers describe its masks, instead of building them."""
    call = running.call
    if call is None or running.is_agreed or is_bypassed():
        return contextlib.nullcontext()
    scope = adapter.family_of(module).plain_scope(module, by_name(module.forward, args, kwargs))
    return entered(call, scope) if scope else contextlib.nullcontext()


@compat.outside_graphs
def _surroundings(
    module: nn.Module, vae_method: str, args: Any, kwargs: Kwargs
) -> contextlib.AbstractContextManager[Method | None]:
    """Returns the block for a call. It yields the function that splits the call, or else None."""
    if running.call:
        return _scope_of(module, args, kwargs) if not vae_method else contextlib.nullcontext()
    if _thread.is_in_whole_call or running.is_agreed or module not in _models:
        return contextlib.nullcontext()
    (run,) = _runs
    if vae_method:
        inputs = {f"argument {i}": x for i, x in enumerate(args)} | kwargs
    else:
        inputs = by_name(module.forward, args, kwargs)
    if not is_long_call(run, module, vae_method, inputs) or adapter.Adapter.of_process():
        return contextlib.nullcontext()
    model = _models[module] = _models[module] or Model(module)
    run.note_whole()  # The call now says itself why it is not split.
    training.calls += 1
    clip = None if trains(module, inputs) else _long_clip(run, module, vae_method, inputs)
    found = None
    if clip and not vae_method:  # Its input is on the GPU. If it fits, it needs no warning.
        found = decision.decide_for_vae(run, model, module, vae_method, clip)
    may_be_split = not found or found.reason.is_split
    if may_be_split and (cause := _obstacle(run, module, inputs)):
        return _OutsideGraphs(_whole(model, cause, warns=not compat.in_backward()))
    if clip and vae_method:  # This uses CUDA, which a loader's worker with a VAE cannot.
        found = decision.decide_for_vae(run, model, module, vae_method, clip)
    found = found or decision.decide(run, model, module, inputs)
    return _OutsideGraphs(_on_route(run, model, module, inputs, found))


class _OutsideGraphs:
    """Keeps `model.compile()` from tracing the code around the model's call."""

    def __init__(self, block: contextlib.AbstractContextManager[Method | None]) -> None:
        self._block = block

    @compat.outside_graphs
    def __enter__(self) -> Method | None:
        return self._block.__enter__()

    @compat.outside_graphs
    def __exit__(self, *error: Any) -> bool | None:
        return self._block.__exit__(*error)


def is_long_call(run: ScriptRun, module: nn.Module, vae_method: str, inputs: Inputs) -> bool:
    """Returns whether a call is worth a look."""
    if run.calls() == "training" and not torch.is_grad_enabled():
        return False
    has_tokens = not vae_method and _has_long_input(run, module, inputs)
    if not (has_tokens or _long_clip(run, module, vae_method, inputs)) or _is_traced():
        return False
    return not any(map(nn.parameter.is_lazy, tree.parameters(module)))


def _long_clip(run: ScriptRun, module: nn.Module, vae_method: str, inputs: Inputs) -> Clip | None:
    """Describes the call of an encoder or a decoder, if it is worth a look."""
    if vae_method:
        x = clips.clip_in(inputs)
        is_real = x is not None and not x.is_meta
        return clips.describe(module, vae_method == "decode", inputs) if is_real else None
    if module not in _networks or trains(module, inputs) or _has_long_input(run, module, inputs):
        return None
    clip, positions = convolutions.describe(inputs, _networks[module]) or (None, 0)
    return clip if positions > max(_most_whole_tokens(run), run.threshold() or 0) else None


def _has_long_input(run: ScriptRun, module: nn.Module, inputs: Inputs) -> bool:
    """A low SEQSYNC_SPLIT_ABOVE asks for short calls too."""
    own = {name: x for name, x in inputs.items() if not is_cache(name, x)}
    if module not in _with_stacks or _is_decoding(inputs, own):
        return False
    if module in _networks and parts.is_part_of_frozen_model(module) and not trains(module, inputs):
        return False  # Its layers tell more than its input.
    is_long = has_long_input if _most_whole_tokens(run) < PROMPT_TOKENS else is_longer_than_prompt
    return is_long(own) and not any(isinstance(x, Tensor) and x.is_meta for x in inputs.values())


def _is_decoding(inputs: Inputs, own: Inputs) -> bool:
    """Returns True for a step of one token after a cache, although it may get long audio too."""
    if torch.is_grad_enabled() or len(own) == len(inputs):
        return False
    first = next((x for x in own.values() if isinstance(x, Tensor)), None)
    return first is not None and first.shape[1:] == (1,) and not first.is_floating_point()


def _is_traced() -> bool:
    """Returns whether the call is being recorded, for a compiler or as a CUDA graph."""
    if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():
        return True
    return bool(torch.jit.is_tracing() or torch.compiler.is_compiling())  # type: ignore[attr-defined,no-untyped-call]


def trains(module: nn.Module, inputs: Inputs) -> bool:
    if not torch.is_grad_enabled():
        return False
    return is_trainable(module) or any(x.requires_grad for x in tensors_of(inputs).values())


def _most_whole_tokens(run: ScriptRun) -> int:
    threshold = run.threshold()
    return PROMPT_TOKENS if threshold is None else min(max(threshold, MIN_TOKENS), PROMPT_TOKENS)


def _obstacle(run: ScriptRun, module: nn.Module, inputs: Inputs) -> str | None:
    """Returns why a call is not split, whatever memory and time it needs."""
    if compat.in_transform() or compat.in_forward_ad():
        return "it is inside a forward-mode derivative or a transform of torch.func"
    if is_bypassed() or compat.in_backward() or compat.in_checkpoint():
        return "it is checkpointed as a whole; checkpoint its layers"
    if unknown := patches.unknown_surroundings() or patches.replaced_kernel():
        return f"helpers lack {unknown}"
    if compat.has_old_backward_hooks(tree.modules(module)):
        return "it has a hook from register_backward_hook; use register_full_backward_hook"
    devices = {x.device for x in (*tensors_of(inputs).values(), *tree.parameters(module))}
    is_offloaded = not {"_hf_hook", "_diffusers_hook"}.isdisjoint(vars(module))
    if process.device not in devices and not (run.has_gpus and is_offloaded):
        return f"it computes on {min(map(str, devices))}, and the helpers do not"
    return None


@contextlib.contextmanager
def _on_route(
    run: ScriptRun, model: Model, module: nn.Module, inputs: Inputs, found: CallDecision
) -> Iterator[Method | None]:
    with contextlib.ExitStack() as stack:
        cause = None if found.reason.is_split else found.reason.value
        warns = False
        if cause is None:
            with lock:  # which another thread holds while it closes the communicators
                is_free = backward.PassCounts.activity.acquire(blocking=False)
            if is_free:
                stack.callback(backward.PassCounts.activity.release)
                cause = job.prepare(run)
                cause = cause and f"the script has no helpers: {cause}"
            else:
                cause = "another thread is in a split call"
            warns = cause is not None
        if found.has_gradients:
            tokens = model.limits[True].known_tokens(found.shape.sizes) if found.shape else 0
            training.add_batch(module, tokens, is_split=cause is None)
            model.record.add_batches(split=cause is None, whole=cause is not None)
        if cause:
            stack.enter_context(_whole(model, cause, warns, found))
            yield None
            return
        backward.PassCounts.whole_call = ""
        decision.divide(model, found)
        _log(model, "is split", found.reason.value, found)
        run.note_split(model.name, run.size())
        if compat.uses_compile() and any(map(compat.is_compiled, tree.modules(module))):
            model_code.warn_of_compiled(model.name)
        split = functools.partial(split_call.run, model, module, found, _most_whole_tokens(run))
        yield compat.outside_graphs(functools.partial(split, inputs))


@contextlib.contextmanager
def _whole(
    model: Model, cause: str, warns: bool, found: CallDecision | None = None
) -> Iterator[None]:
    _log(model, "runs whole", cause, found)
    if warns:
        warn(f"{model.name} runs unsplit, since {cause}", key=cause)
    remedy = "" if warns else "; SEQSYNC_SPLIT_ABOVE=0 splits every call"
    backward.PassCounts.whole_call = f"{model.name} ran whole, since {cause}{remedy}"
    with patched(_thread, "is_in_whole_call", True), backward.naming_whole_call():
        yield


def _log(model: Model, route: str, cause: str, found: CallDecision | None) -> None:
    if os.environ.get("SEQSYNC_LOG") == "debug":
        text = f"seqsync: {model.name} {route}, since {cause}"
        if found and found.memory:
            need, allowed = (format_size(int(x)) for x in found.memory)
            text += f"; predicted whole: {need}, allowed: {allowed}"
        if found and found.shares:
            percents = (f"{100 * x / sum(found.shares):.0f}" for x in found.shares)
            text += f"; shares: {', '.join(percents)} %"
        print(text, file=sys.stderr, flush=True)
