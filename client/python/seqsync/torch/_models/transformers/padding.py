"""Decides which padding a call of a transformers model skips, before the model runs.

The batch's own padding is skipped only while nothing but library code can see it. If that code
reads it after all, the model starts again and computes it. The script's code never runs twice.
The padding that is added to give per-rank batches one length is never returned.
"""

from __future__ import annotations

import enum
import weakref
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn
from transformers import GenerationMixin

from seqsync.errors import UnsupportedError, warn
from seqsync.torch import _compat
from seqsync.torch._core import streams
from seqsync.torch._models.family import Hints
from seqsync.torch._models.structure import Inputs, map_tensors, tensors_of
from seqsync.torch._models.transformers import script_code
from seqsync.torch._models.wrap import Wrapping
from seqsync.torch._sharded.call import NeedsPadding, SplitCall
from seqsync.torch._sharded.tensor import (
    Origin,
    Sharded,
    filled,
    full_tensor,
    is_split,
    local_template,
)

_READ_PADDING = "output_attentions", "output_router_logits", "start_positions"
_MUCH_PADDING = 0.25  # of the positions of a batch
_SAVED_ELEMENTS = 1 << 16  # of a buffer; larger ones are mostly constant tables


class Treatment(enum.IntEnum):
    """Of the padding in one call. If the ranks differ, the least holds."""

    READ = 0  # by the model's own code, which mixes tokens, so the layers get no planned layout
    COMPUTE = 1  # all but the added padding, which reads as zeros
    SKIP_ADDED = 2  # likewise, but a read starts the model again
    SKIP_ALL = 3


@dataclass
class _History:
    readers: set[Hashable] = field(default_factory=set)  # the kinds of call that have read padding
    has_warned: bool = False


_histories: weakref.WeakKeyDictionary[nn.Module, _History] = weakref.WeakKeyDictionary()


def option(model: nn.Module, inputs: Inputs, name: str) -> object:
    """An argument of the call, or its default in the model's configuration."""
    return getattr(model.config, name, None) if inputs.get(name) is None else inputs[name]


def run(
    call: SplitCall,
    model: nn.Module,
    inputs: Inputs,
    hints: Hints,
    forward: Callable[[Treatment], Wrapping],
) -> Wrapping:
    """Runs an outermost transformers model. Collective."""
    treatment = _choose(call, model, inputs, hints)
    if treatment < Treatment.SKIP_ADDED:
        return (yield from forward(treatment))
    rewind = _snapshot(model, inputs)
    flops = call.flops.copy()
    try:
        outputs = yield from forward(treatment)
        if treatment is Treatment.SKIP_ADDED or hints.labels or not _has_gaps(model, outputs):
            return _for_caller(call, hints, outputs)
        del outputs
    except NeedsPadding:
        pass  # leaving this block frees the activations
    _histories[model].readers.add(_kind(model, inputs))
    rewind()
    call.flops = flops
    return (yield from forward(Treatment.READ))


def _for_caller(call: SplitCall, hints: Hints, outputs: object) -> object:
    """A script's wrapper may write to the logits, so it gets them with zeros in the gaps."""
    if hints.samples or not hints.is_part or not script_code.in_model(call.context.module):
        return outputs

    def fill(_: str, x: Tensor) -> Tensor:
        if not (is_split(x) and x.placement.skips_padding):
            return x
        logits: Sharded = filled(x)
        logits.origin = logits.origin or Origin(x)  # which also has the model's own gradient
        logits.is_used = x.is_used
        return logits

    return map_tensors(outputs, fill)


@_compat.unrecorded
def _choose(call: SplitCall, model: nn.Module, inputs: Inputs, hints: Hints) -> Treatment:
    options = (option(model, inputs, name) for name in _READ_PADDING)
    if any(value is not None and value is not False for value in options):
        return Treatment.READ
    outer = _with_head(call, model) if hints.labels else model
    treatment = Treatment.SKIP_ADDED
    added = share = _added_share(hints)
    if _returns_only_logits(outer) and not option(model, inputs, "output_hidden_states"):
        treatment = Treatment.SKIP_ALL
        share = max(share, _masked_share(inputs))
    if not share or _compat.in_checkpoint():  # which could not recompute a second start
        return Treatment.COMPUTE
    history = _histories.setdefault(model, _History())
    if _kind(model, inputs) in history.readers:
        treatment = Treatment.READ
    elif code := script_code.in_model(outer) or script_code.in_functions(*inputs.values()):
        treatment = Treatment.COMPUTE
        if share - added >= _MUCH_PADDING and not history.has_warned:
            history.has_warned = True
            warn(
                f"{type(outer).__name__} computes its padding, {share - added:.0%} of this batch, "
                f"because {code} runs inside it and may read padded positions; to save that "
                "time and memory, remove the hook or patch, or pack the documents"
            )
    return Treatment(min(each for (each,) in call.group.numbers(int(treatment))))


def _with_head(call: SplitCall, backbone: nn.Module) -> nn.Module:
    """The language model whose call splits only `backbone`, as under a trainer."""
    models = filter(_is_causal_lm, call.context.module.modules())
    return next((model for model in models if backbone in model.modules()), backbone)


def _is_causal_lm(model: nn.Module) -> bool:
    generates = issubclass(type(model), GenerationMixin)
    return generates and not getattr(model.config, "is_encoder_decoder", False)


def _returns_only_logits(model: nn.Module) -> bool:
    if getattr(model.config, "is_encoder_decoder", False):
        return False
    return _is_causal_lm(model) or type(model).__name__.endswith("ForSequenceClassification")


def _has_gaps(model: nn.Module, outputs: object) -> bool:
    """Whether an output lacks its padding, besides the logits of a causal language model."""
    tensors = [x for x in tensors_of(outputs).values() if x.ndim]
    if _is_causal_lm(model) and tensors:
        logits = outputs.get("logits") if isinstance(outputs, Mapping) else tensors[0]
        tensors = [x for x in tensors if x is not logits]
    return any(is_split(x) and x.placement.skips_padding for x in tensors)


def _added_share(hints: Hints) -> float:
    if hints.samples is None or hints.samples.tokens is None:
        return 0
    counts = hints.samples.counts
    lengths = hints.samples.tokens
    real = sum(count * length for count, length in zip(counts, lengths, strict=True))
    return 1 - real / (sum(counts) * max(lengths))


def _masked_share(inputs: Inputs) -> float:
    mask = inputs.get("attention_mask")
    if not isinstance(mask, Tensor) or mask.ndim != 2 or not mask.numel():
        return 0
    return 1 - int(full_tensor(mask).count_nonzero()) / mask.numel()


def _kind(model: nn.Module, inputs: Inputs) -> Hashable:
    return model.training, *(name for name, value in inputs.items() if value is not None)


def _snapshot(model: nn.Module, inputs: Inputs) -> Callable[[], None]:
    """A function that undoes what library code does to random streams and buffers.

    Spectral norms, batch norms and dynamic rotary embeddings change their buffers.
    """
    tensors = tensors_of(inputs)
    watched = [
        (name, local_template(x) if type(x) is Sharded else x) for name, x in tensors.items()
    ]
    devices = (x.device for x in (*tensors.values(), *model.parameters()))
    accelerators = (device for device in devices if device.type not in ("cpu", "meta"))
    rewind_streams = streams.snapshot(next(accelerators, torch.device("cpu")))
    tables = []
    copies = []
    for module in model.modules():
        if not (buffers := _compat.buffers_of(module)):
            continue
        tables += [(buffers, dict(buffers)), (vars(module), dict(vars(module)))]
        for name, x in module.named_buffers(recurse=False):
            if module.training and x.numel() <= _SAVED_ELEMENTS:
                copies.append((x, x.detach().clone()))
            else:
                watched.append((name, x))
    versions = [_compat.version(x) for _, x in watched]

    def rewind() -> None:
        for (name, x), version in zip(watched, versions, strict=True):
            if _compat.version(x) != version:
                raise UnsupportedError(
                    f"{type(model).__name__} reads skipped padding after it has changed {name!r} "
                    "in place; pass output_hidden_states=True and batches of one length, so that "
                    "it computes the padding"
                )
        rewind_streams()
        for table, entries in tables:
            table.update(entries)
        for x, value in copies:
            x.data = value

    return rewind
