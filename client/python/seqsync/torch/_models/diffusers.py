"""Splits diffusion transformers: those of diffusers by their `_cp_plan`, and Open-Sora's MMDiT.

The plan names the tensors to split, such as image and text tokens, and the output to gather. Each
rank takes a contiguous part of each. Attention is full, so the order of the tokens does not matter
to it, and only the few rows by which the parts differ from the step's plan change rank.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from seqsync.errors import UnsupportedError
from seqsync.torch._compat import has_version, tree_map_only, uncompiled
from seqsync.torch._core.context import Context
from seqsync.torch._core.inputs import concatenate
from seqsync.torch._models.adapter import Adapter, Inputs, ModelCall, by_name
from seqsync.torch._models.wrap import Wrapping, patched, wrap
from seqsync.torch._transport.layout import Layout


@dataclass(frozen=True)
class Axis:
    """An entry of a plan, with the fields that diffusers gives it."""

    split_dim: int = 1
    gather_dim: int = 1
    expected_dims: int | None = 3
    split_output: bool = False


OPEN_SORA_PLAN = {
    "": {name: Axis() for name in ("img", "img_ids", "txt", "txt_ids", "cond")},
    "final_layer": Axis(),
}

# The models that are served on diffusers 0.35, which has no plans, and their processors.
_PLANS_0_35 = {
    "diffusers.models.transformers.transformer_wan.WanTransformer3DModel": {
        "": {"timestep": Axis(expected_dims=2)},
        "rope": {0: Axis(expected_dims=4), 1: Axis(expected_dims=4)},
        "blocks.0": {"hidden_states": Axis()},
        "proj_out": Axis(),
    },
    "diffusers.models.transformers.transformer_flux.FluxTransformer2DModel": {
        "": {
            **dict.fromkeys(("hidden_states", "encoder_hidden_states"), Axis()),
            **dict.fromkeys(("img_ids", "txt_ids"), Axis(split_dim=0, expected_dims=2)),
        },
        "proj_out": Axis(),
    },
}
_PROCESSORS_0_35 = "WanAttnProcessor", "FluxAttnProcessor"


def is_open_sora(model: nn.Module) -> bool:
    return any(base.__name__ == "MMDiTModel" for base in type(model).__mro__)


def plan_of(model: nn.Module) -> Any:
    """The plan by which `model` is split, or None."""
    if is_open_sora(model):
        return OPEN_SORA_PLAN
    own = vars(model).get("_cp_plan") or getattr(type(model), "_cp_plan", None)
    names = (f"{base.__module__}.{base.__name__}" for base in type(model).__mro__)
    return own or next(filter(None, map(_PLANS_0_35.get, names)), None)


class _Gathered(Exception):
    """Ends a run on a sample, whose length the rest of the model would not expect."""


class _Call(ModelCall):
    longest = 0  # tokens of the longest split tensor
    whole = False  # there are fewer tokens than ranks, or this is the check's whole run
    gathered = False
    lengths: list[int] | None = None  # of the sequences whose attention is planned


class Diffusion(Adapter):
    def __init__(self, model: Any, context: Context, per_rank: bool, check: bool) -> None:
        super().__init__(model, context, per_rank, check)
        self.plan: dict[str, Any] = plan_of(model)
        self.entries: dict[nn.Module, list[Any]] = {}
        for path, entry in self.plan.items():
            for module in _find(model, path.split(".") if path else []):
                self.entries.setdefault(module, []).append(entry)
                wrap(module, self._split_point)
        for module in model.modules():
            if hasattr(module, "processor"):
                wrap(module, self._switch)
        self._forward = model.forward

    @property
    def _sample_tokens(self) -> int:
        return 2 * self.group.size + 27

    def join(self, inputs: Inputs) -> tuple[Inputs, slice]:
        group, planned = self.group, self.plan.get("", {})
        tensors = {name: x for name, x in inputs.items() if isinstance(x, Tensor) and x.dim()}
        main = tensors.get("hidden_states", tensors.get("img", next(iter(tensors.values()))))
        names = [
            name
            for name, x in tensors.items()
            if len(x) == len(main) and getattr(planned.get(name), "split_dim", 1) != 0
        ]
        first = sum(group.lengths(main)[: group.rank])
        return concatenate(group, inputs, names), slice(first, first + len(main))

    def split(self, inputs: Inputs, own: slice | None, check: bool) -> Wrapping:
        call = _Call(self.context, own, check)
        device = next(x.device for x in inputs.values() if isinstance(x, Tensor))
        with self.calling(call), self.context.local_rng(device, seed=call.seed):
            try:
                outputs = yield (), inputs
            except _Gathered as stop:
                return stop.args[0]
            if call.longest and not (call.gathered or call.whole):
                raise self.unsupported(self.model, "never gathers its output", "mend its _cp_plan")
            if own is not None:
                outputs = tree_map_only(Tensor, lambda x: x[own], outputs)
            elif not check:
                call.expect_equal_gradients(outputs)
            if call.whole and not check and torch.is_grad_enabled():
                self.warn_unsplit("its sequence has fewer tokens than there are ranks")
            call.watch(outputs)
        return outputs

    def _split_point(self, module: nn.Module, args: Any, kwargs: Any) -> Wrapping:
        call: _Call | None = self.call
        if call is None:
            self.note_bypass(module, (args, kwargs))
            return (yield args, kwargs)
        entries = self.entries[module]
        axes = {key: axis for e in entries if isinstance(e, dict) for key, axis in e.items()}
        if any(isinstance(key, str) for key in axes):
            args, kwargs = (), self._shard(call, by_name(module.forward, args, kwargs), axes)
        result = yield args, kwargs
        single = isinstance(result, Tensor)
        gathers = [
            e if isinstance(e, list | tuple) else [e] for e in entries if type(e) is not dict
        ]
        if not gathers and not any(isinstance(key, int) for key in axes):
            return result
        outputs = self._shard(call, dict(enumerate([result] if single else result)), axes)
        for i, axis in enumerate(itertools.chain(*gathers)):
            if axis is not None and not call.whole:
                outputs[i], call.gathered = self._gather(outputs[i], axis.gather_dim), True
                if call.step is None:  # all attention gathered its keys; backward needs a step
                    call.begin(1)
                call.watch(outputs[i])
        if gathers and call.checking:
            raise _Gathered(outputs)
        return outputs[0] if single else tuple(outputs.values())

    def _shard(self, call: _Call, values: dict[Any, Any], axes: dict[Any, Any]) -> dict[Any, Any]:
        def each(function: Callable[[Tensor, int], Any], value: Any, axis: Any) -> Any:
            if isinstance(value, list | tuple) and isinstance(axis, list | tuple):
                return [each(function, *pair) for pair in zip(value, axis, strict=True)]
            if axis is None or not isinstance(value, Tensor):
                return value
            fits = axis.expected_dims in (None, value.dim())
            return function(value, axis.split_dim) if fits else value

        def take(x: Tensor, dim: int) -> Tensor:
            if call.checking and x.shape[dim]:
                sample = torch.arange(self._sample_tokens, device=x.device) % x.shape[dim]
                x = x.index_select(dim, sample)
            part = range(x.shape[dim]) if call.whole else self._part(x.shape[dim])
            return x.narrow(dim, part.start, len(part)).contiguous()

        lengths: list[int] = []
        for key, value in values.items():
            each(lambda x, dim: lengths.append(x.shape[dim]), value, axes.get(key))
        if lengths and not call.longest and not call.checking:
            call.whole = max(lengths) < self.group.size
        call.longest = max([call.longest, *lengths])
        return {key: each(take, value, axes.get(key)) for key, value in values.items()}

    def _part(self, tokens: int) -> range:
        group = self.group
        return range(tokens * group.rank // group.size, tokens * (group.rank + 1) // group.size)

    def _gather(self, x: Tensor, dim: int) -> Tensor:
        group, rows = self.group, x.movedim(dim, 0)
        return group.gather(rows, group.lengths(rows)).movedim(0, dim).contiguous()

    # Attention

    def _switch(self, module: Any, args: Any, kwargs: Any) -> Wrapping:
        """Replaces the attention function of the module's processor while it runs split."""
        call, processor = self.call, module.processor
        with contextlib.ExitStack() as stack:
            if call and not call.whole and call.longest:
                source = sys.modules[type(processor).__call__.__module__]
                if hasattr(source, "dispatch_attention_fn"):
                    name = "dispatch_attention_fn"
                    stack.enter_context(patched(processor, "_parallel_config", _SHARDED))
                elif is_open_sora(self.model) and hasattr(source, "attention"):
                    name, source = "flash_attn_func", sys.modules[source.attention.__module__]
                else:
                    problem = f"computes attention in {type(processor).__name__}"
                    raise self.unsupported(module, problem, "use the model's default processor")
                hook = functools.partial(self._attend, module, getattr(source, name))
                if name == "dispatch_attention_fn" and not has_version("diffusers", "0.36"):
                    # Its processors cannot tell that function whether their keys are split.
                    if (kind := type(processor).__name__) not in _PROCESSORS_0_35:
                        problem = f"computes attention in {kind}"
                        raise self.unsupported(module, problem, "it needs diffusers 0.36 or later")
                    if not getattr(module, "is_cross_attention", False):  # Wan's text is whole
                        hook = functools.partial(hook, parallel_config=_SHARDED)
                stack.enter_context(patched(source, name, hook))
            return (yield args, kwargs)

    @uncompiled
    def _attend(self, module: nn.Module, original: Any, *args: Any, **kwargs: Any) -> Any:
        """Takes and returns [batch, tokens, heads, head_dim]."""
        call, group = self.call, self.group
        options = by_name(original, args, kwargs)
        names = list(options)[:3] if args else ["query", "key", "value"]
        q, k, v = (options.pop(name) for name in names)
        if not is_open_sora(self.model) and options.pop("parallel_config", None) is None:
            return original(q, k, v, **options)  # its keys are whole on every rank
        mask = options.get("attn_mask")
        for name, value in options.items():
            if name not in _KNOWN_OPTIONS and (isinstance(value, Tensor) or value):
                raise self.unsupported(module, f"passes {name} to attention", "switch it off")
        if mask is not None and mask.dim() > 2 < mask.shape[-2] + 1:
            raise self.unsupported(module, "adds an attention bias", "remove it")
        if mask is not None and mask.shape[-1] != k.shape[1]:
            problem = "gets an attention mask that its model's _cp_plan does not split"
            raise self.unsupported(module, problem, "batch without padding, and pass no mask")
        queries, keys = zip(*group.numbers(q.shape[1], k.shape[1]), strict=True)
        tokens, longest = sum(queries), self._sample_tokens if call.checking else call.longest
        if mask is None and queries == keys and tokens >= longest:
            if call.step is None:
                call.lengths = [tokens] * len(q)
                call.begin(call.lengths, placement="zigzag")
            if call.lengths == [tokens] * len(q):
                return self._self_attention(call, [q, k, v], queries, options)
        if mask is not None:
            options["attn_mask"] = self._gather(mask, -1)
        return original(q, self._gather(k, 1), self._gather(v, 1), **options)

    def _self_attention(self, call: Any, qkv: list[Tensor], counts: Any, options: Inputs) -> Tensor:
        step, samples, tokens = call.step, len(qkv[0]), sum(counts)
        dropout = options.get("dropout_p") or 0
        parts = self._model_order(tokens, call.longest) if dropout else []
        if tuple(map(len, parts)) == counts:  # the mask then does not depend on the ranks
            first = torch.arange(samples, device="cpu")[:, None] * tokens
            held = [(first + part).flatten() for part in parts]
        else:  # number each sample's tokens in the order of the ranks that the plan gives them to
            order = torch.cat(list(call.planned.held))
            order = order[torch.argsort(order // tokens, stable=True)].view(samples, tokens)
            held = [part.flatten() for part in order.split(list(counts), dim=1)]
        layout = Layout(self.group, held, samples * tokens)
        q, k, v = (layout.move(x.flatten(0, 1), call.planned) for x in qkv)
        out = step.attention(q, k, v, scale=options.get("scale"), dropout=dropout)
        result: Tensor = call.planned.move(out, layout).unflatten(0, qkv[0].shape[:2])
        return result

    def _model_order(self, tokens: int, longest: int) -> list[Tensor]:
        """Each rank's positions in a sequence of text, if any, and then the longest tensor."""
        size = self.group.size
        streams = torch.arange(tokens, device="cpu").tensor_split([max(0, tokens - longest)])
        return [
            torch.cat([x[len(x) * rank // size : len(x) * (rank + 1) // size] for x in streams])
            for rank in range(size)
        ]

    # The check

    def run_sample(self, inputs: Inputs, split: bool) -> Any:
        """Every split tensor is cut, or repeated, to the same few tokens."""
        if split:
            return self.run_split(inputs)
        call = _Call(self.context, None, checking=True)
        call.whole = True
        with self.calling(call):
            try:
                return self._forward(**inputs)
            except _Gathered as stop:
                return stop.args[0]
            except RuntimeError as error:
                raise UnsupportedError(
                    f"the model fails on a part of its tokens ({error}); if it runs without "
                    "seqsync, it gets an attention mask or another per-token input that its "
                    "_cp_plan does not split; batch without padding, and leave that input out"
                ) from error

    def expected(self, whole: Tensor, actual: Tensor) -> Tensor | None:
        if whole.shape == actual.shape or whole.dim() != actual.dim():
            return whole if whole.shape == actual.shape else None
        dim, *others = (i for i in range(whole.dim()) if whole.shape[i] != actual.shape[i])
        tokens, part = self._sample_tokens, self._part(self._sample_tokens)
        if others or whole.shape[dim] * len(part) != actual.shape[dim] * tokens:
            return None
        if whole.shape[dim] % tokens:
            return None
        streams: Tensor = whole.unflatten(dim, (-1, tokens))
        return streams.narrow(dim + 1, part.start, len(part)).flatten(dim, dim + 1)


_KNOWN_OPTIONS = {"attn_mask", "dropout_p", "scale", "enable_gqa", "backend"}
_SHARDED = object()  # what diffusers passes on to attention whose keys are split


def _find(module: nn.Module, path: list[str]) -> list[nn.Module]:
    if not path:
        return [module]
    children = module.children() if path[0] == "*" else [getattr(module, path[0])]
    return [found for child in children for found in _find(child, path[1:])]
