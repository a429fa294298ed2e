"""Offers `encode` and `decode` of a video VAE, which bypass its `forward`.

Such a method calls the encoder or the decoder for each few frames. A turn runs all of it as one
split call, so the caches of frames stay sharded. The class may be the script's own, since a turn
treats these methods like any `forward`.
"""

from __future__ import annotations

import weakref
from typing import Any

import torch
from torch import nn

from seqsync import _patches
from seqsync._patching import patched
from seqsync.errors import UnsupportedError
from seqsync.torch._core import streams
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import compat, tree
from seqsync.torch._models import adapter, wrap
from seqsync.torch._models.arguments import Inputs, as_arguments
from seqsync.torch._models.call.hooks import count_hooks
from seqsync.torch._models.call.unsplit_call import has_graph
from seqsync.torch._models.explain.record import RecordedCall
from seqsync.torch._models.layers.module_tree import is_trainable
from seqsync.torch._models.wrap import Args, Kwargs, Method, Wrapping
from seqsync.torch._sharded.call import with_options
from seqsync.torch._sharded.interop import grids
from seqsync.torch._split.calls import joining_facts
from seqsync.torch._split.calls.joining_facts import thread
from seqsync.torch._split.calls.routes import route
from seqsync.torch._split.model.watched import MARK, WatchedModel
from seqsync.torch._split.prediction.clips import MeasuredClips, clip_in, describe, part_of
from seqsync.torch._split.sending.packing import pack

_measured: weakref.WeakKeyDictionary[nn.Module, MeasuredClips] = weakref.WeakKeyDictionary()


def may_take_turns(vae: nn.Module, args: Args, kwargs: Kwargs) -> bool:
    """Returns whether a call has a clip on this rank's device, and seems to need no gradient."""
    inputs = _named(args, kwargs)
    x = clip_in(inputs)
    if x is None or x.is_meta or x.device != streams.device_of(x.device):
        return False
    if any(p.device != x.device for p in tree.parameters(vae)):  # A hook is going to move them.
        return False
    if not torch.is_grad_enabled():
        return True
    return not (is_trainable(vae) or has_graph(inputs) or count_hooks(vae, with_parameters=False))


@compat.outside_graphs
def offer(vae: nn.Module, name: str, method: Method, args: Args, kwargs: Kwargs) -> object:
    """Runs the `method` with this `name` of a watched VAE as a call without gradients."""
    part = part_of(vae, name)
    assert part is not None
    model: WatchedModel = vars(vae)[MARK]
    module = model.module if vars(model.module) is vars(vae) else vae  # see twins.py
    reference = weakref.ref(vae)  # which a kept turn must not keep alive
    clips = _measured.setdefault(part, MeasuredClips())
    is_decoder = name == "decode"

    def run(is_grad_enabled: bool, positional: int, **inputs: Any) -> object:
        args, kwargs = as_arguments(inputs, positional)
        with torch.set_grad_enabled(is_grad_enabled):
            return method(reference(), *args, **kwargs)

    def run_without_graph(**inputs: Any) -> object:
        with _patches.meshgrid.wrapped(_sharded_grids):
            result = run(**inputs)
        if any(x.requires_grad for x in pack(result, "its result").tensors):
            raise UnsupportedError(joining_facts.TRAINS_BESIDE_VAE)
        return result

    def run_turn(**inputs: Any) -> object:
        model: WatchedModel = vars(module)[MARK]
        assert model.adapter
        clip = describe(module, is_decoder, inputs)
        is_split = not model.adapter.suspended  # or it runs whole, beside the turns of others
        with with_options(must_measure=clip not in clips):
            result = wrap.run(adapter.enter, module, run_without_graph, **inputs)
        call = model.adapter.latest
        if is_split and isinstance(call, RecordedCall) and call.footprint:
            whole = call.footprint.whole
            clips.add(clip, whole.peak + whole.largest_tensor)  # which a kernel may copy
        return result

    def enter(module: nn.Module, args: Args, kwargs: Kwargs) -> Wrapping:
        return (yield from route(module, run_turn, args, kwargs))

    inputs = _named(args, kwargs)
    inputs.update(is_grad_enabled=torch.is_grad_enabled(), positional=len(args))
    clip = describe(module, is_decoder, inputs)
    nbytes = clips.predict(clip)
    copied = sum(x.nbytes for x in tensors_of(inputs).values())
    if nbytes / model.run.size() + copied > nbytes:  # With small tiles, a turn needs more.
        nbytes = 0
    device = tree.device_of(vae, tensors_of(inputs).values())
    call = joining_facts.VaeCall(
        name, part, nbytes, bool(clip.pixel_bytes), device, torch.is_grad_enabled()
    )
    with torch.no_grad(), patched(thread, "vae_call", call):
        return wrap.run(enter, module, run, **inputs)


def _sharded_grids(original: Method, *args: Any, **kwargs: Any) -> object:
    return grids.split(original(*args, **kwargs), grids.rows_of)


def _named(args: Args, kwargs: Kwargs) -> Inputs:
    """Names all arguments, which would otherwise be taken for those of `forward`."""
    return {f"argument {i}": x for i, x in enumerate(args)} | kwargs
