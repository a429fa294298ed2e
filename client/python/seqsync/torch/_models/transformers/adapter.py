"""Splits a transformers model at its stack of attention layers.

Embeddings, positions and masks are built whole by the model's own code. The first layer takes this
rank's tokens as one packed row, and the last layer's output is gathered. The final norm and the
head of a causal language model, with its loss, run on the shard again.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import warnings
import weakref
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from transformers import AttentionInterface, AttentionMaskInterface, PreTrainedModel
from transformers.integrations.sdpa_attention import sdpa_attention_forward
from transformers.loss.loss_utils import ForCausalLMLoss
from transformers.utils import ModelOutput

from seqsync.errors import Error, UnsupportedError
from seqsync.torch._compat import has_version, tree_map_only, uncompiled, unrecorded
from seqsync.torch._core.context import Context
from seqsync.torch._core.inputs import concatenate
from seqsync.torch._models.adapter import Adapter, Inputs, ModelCall, by_name
from seqsync.torch._models.lazy import Lazy
from seqsync.torch._models.transformers import alibi
from seqsync.torch._models.transformers.mask import Described, describe
from seqsync.torch._models.transformers.options import unknown
from seqsync.torch._models.wrap import Wrapping, patched, wrap
from seqsync.torch._plan.mask import Mask
from seqsync.torch._transport.layout import Layout

IGNORE = -100
LABELS = ("labels", "shift_labels")
CACHES = ("cache", "past_key_values")
FLASH_ARGUMENTS = ("cu_seq_lens_q", "cu_seq_lens_k", "max_length_q", "max_length_k")

# What older versions do differently in one process.
_IGNORES_DOCUMENTS = not (has_version("transformers", "5.0") or has_version("torch", "2.6"))
_SDPA_SEES_MASKED_KEYS = not has_version("torch", "2.5")
_UPGRADE = (
    "; transformers may also be too old: BERT and RoBERTa need 5.0, ModernBERT 5.1, and BLOOM, MPT "
    "and OPT 5.2"
) * (not has_version("transformers", "5.2"))


class _Active:
    adapter: Transformers | None = None


_active = _Active()


class NoCache:
    """Stands where a split call would return its KV cache."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name not in ("update", "get_seq_length", "layers"):
            raise AttributeError(name)
        raise _no_cache()


def _no_cache() -> UnsupportedError:
    return UnsupportedError("a split call has no KV cache; pass use_cache=True to run it unsplit")


class _Call(ModelCall):
    shape: tuple[int, int]  # batch, tokens
    layout: Layout  # of the rows of the flattened batch
    rows: Tensor  # that this rank computes: those of the plan, padding with a label, a dummy

    def __init__(self, context: Context, inputs: Inputs, own: slice | None, checking: bool) -> None:
        super().__init__(context, own, checking)
        self.inputs = inputs
        self.masks: list[Described] = []
        # Other outputs of layers, which later layers may take. Their graph refers to this call.
        self.shards: list[weakref.ref[Tensor]] = []
        self.sharded = self.head_sharded = self.every_layer = self.has_loss = False
        self.implementation = ""  # of attention in one process
        self.received: set[str] = set()  # the keywords with which attention was called last

    def shard(self, x: Tensor) -> Tensor:
        """[batch or 1, tokens, ...] -> [1, rows, ...]"""
        rows = self.rows.to(x.device)
        return x.flatten(0, 1).index_select(0, rows % (len(x) * self.shape[1])).unsqueeze(0)

    def gather(self, x: Tensor) -> Tensor:
        whole = self.layout.gather(x[0, : len(self.layout.mine)], self.shape)
        return self.guard_padding(whole, slice(None))

    def gather_own(self, x: Tensor) -> Tensor:
        """The samples of this rank, or all of them if the ranks share a batch."""
        if self.own_samples is None:
            return self.gather(x)
        tokens = self.shape[1]
        own = slice(self.own_samples.start * tokens, self.own_samples.stop * tokens)
        mine = torch.arange(own.start, own.stop, device="cpu")
        target = Layout.of_ranks(self.layout.group, mine, self.layout.total)
        rows = self.layout.move(x[0, : len(self.layout.mine)], target)
        return self.guard_padding(rows.unflatten(0, (-1, tokens)), self.own_samples)

    def padding(self) -> Tensor:
        skipped = torch.ones(self.layout.total, dtype=torch.bool, device="cpu")
        return skipped.index_fill_(0, torch.cat(list(self.layout.held)), False).view(self.shape)

    def is_whole(self, x: Tensor) -> bool:
        """Whether `x`, after the stack of layers, has a row for every token."""
        return self.step is not None and not self.sharded and x.shape[:2] == self.shape

    def guard_padding(self, x: Tensor, samples: slice) -> Tensor:
        padding = self.padding()[samples].to(x.device)

        def check(grad: Tensor | None) -> None:
            if grad is None or not (grad[padding].abs() > 0).any():
                return
            problem = "the loss depends on outputs at padded positions, which seqsync leaves zero"
            if self.has_loss and not self.head_sharded:
                raise UnsupportedError(f"{problem}; mask them in a loss of your own, or do not pad")
            warnings.warn(f"{problem}; mask them to get the numbers of one process", stacklevel=1)

        if x.requires_grad and padding.any():
            x.register_hook(check)
        return x


class Transformers(Adapter):
    model: Any
    outer: Inputs | None = None  # the model's inputs, during a call that splits only its backbone

    def __init__(self, model: Any, context: Context, per_rank: bool, check: bool) -> None:
        super().__init__(model, context, per_rank, check)
        self.layers, self.parent, self.owner = self._find_stack()
        self.attention = {m for layer in self.layers for m in layer.modules() if _attends(m)}
        self.lengths: list[int] = []  # with per-rank batches, the tokens of each sample
        for layer in self.layers:
            wrap(layer, self._layer)
        for module in self.attention:
            if alibi.forward_of(module):
                module.forward = functools.partial(_alibi_forward, module, module.forward)
            wrap(module, self._switch)
        for module in {*self.parent.children(), *self.owner.children()}:
            if type(module).__name__.endswith(("LayerNorm", "RMSNorm")):
                wrap(module, self._norm)
        wrap(self.owner, self._switch)
        if hasattr(model, "generate"):
            wrap(model, self._generate, "generate")
        self._forward = model.forward

    def _find_stack(self) -> tuple[list[nn.Module], nn.Module, Any]:
        """The attention layers, the module that loops over them, and the model around that."""
        stacks: dict[str, nn.ModuleList] = {}
        for name, module in self.model.named_modules():
            nested = any(name.startswith(f"{other}.") for other in stacks)
            if isinstance(module, nn.ModuleList) and not nested:
                if any(map(_attends, module.modules())):
                    stacks[name] = module
        if len(stacks) > 1:
            encodes = self.model.config.is_encoder_decoder
            part = self.model.get_encoder() if encodes else self.model.get_decoder()
            stacks = {name: s for name, s in stacks.items() if s in set(part.modules())}
        if len(stacks) != 1:
            raise self.unsupported(
                self.model,
                f"has {len(stacks)} stacks of layers that use the AttentionInterface, not one",
                "parallelize the encoder or decoder that has the long sequence, or write its "
                f"attention with seqsync.torch.Context{_UPGRADE}",
            )
        ((name, stack),) = stacks.items()
        path = name.split(".")
        above = [self.model.get_submodule(".".join(path[:i])) for i in range(len(path))]
        return list(stack), above[-1], [m for m in above if isinstance(m, PreTrainedModel)][-1]

    # The whole model

    def _generate(self, model: nn.Module, args: Any, kwargs: Any) -> Wrapping:
        with self.unsplit():
            return (yield args, kwargs)

    def why_unsplit(self, inputs: Inputs) -> str | None:
        caches = [inputs[name] for name in CACHES if inputs.get(name) is not None]
        if any(isinstance(cache, NoCache) for cache in caches):
            raise _no_cache()
        if caches or inputs.get("use_cache"):
            reason = "it has a KV cache, as with use_cache=True or prefix tuning"
        elif inputs.get("encoder_outputs") is not None:
            reason = "it gets encoder_outputs"
        else:
            return None
        trains = torch.is_grad_enabled() and inputs.get("labels") is not None
        if trains and self.per_rank and not self.in_framework():
            raise self.unsupported(
                self.model,
                f"runs unsplit because {reason}, and so cannot give the loss of all ranks' samples",
                "pass the whole batch on every rank, or compute each rank's loss from its logits",
            )
        return reason

    def split_call(self, inputs: Inputs) -> Wrapping:
        """With `num_items_in_batch`, a framework scales a loss over the rank's own samples. For
        that, only the backbone is split, and the head gets those samples."""
        counts = inputs.get("num_items_in_batch") is not None
        if not (self.per_rank and counts and self.in_framework()):
            return (yield from super().split_call(inputs))
        if self.owner is self.model:
            problem = "has no separate backbone, so its loss cannot cover one rank's samples"
            raise self.unsupported(self.model, problem, "pass the whole batch on every rank")
        vars(self).setdefault("owner_forward", self.owner.forward)
        wrap(self.owner, self._backbone)
        with patched(self, "outer", inputs):
            return (yield (), inputs)

    def _backbone(self, owner: nn.Module, args: Any, kwargs: Any) -> Wrapping:
        if self.outer is None:
            return (yield args, kwargs)
        forward = vars(self)["owner_forward"]
        inputs = by_name(forward, args, kwargs)
        inputs.pop("num_items_in_batch", None)
        for name in LABELS:  # they tell which padding is needed
            if isinstance(x := self.outer.get(name), Tensor) and x.dim() == 2:
                inputs[name] = x
        with patched(self, "model", owner), patched(self, "_forward", forward):
            return (yield from super().split_call(inputs))

    def join(self, inputs: Inputs) -> tuple[Inputs, slice]:
        group, main = self.group, self._main(inputs)
        sizes = group.numbers(*main.shape[:2])
        longest = max(tokens for _, tokens in sizes)
        inputs = {name: x for name, x in inputs.items() if name not in FLASH_ARGUMENTS}
        self.lengths = []
        if self._is_text(inputs) and any(tokens < longest for _, tokens in sizes):
            self.lengths = [tokens for samples, tokens in sizes for _ in range(samples)]
            if inputs.get("attention_mask") is None and inputs.get("position_ids") is None:
                inputs["attention_mask"] = main.new_ones(main.shape[:2], dtype=torch.int64)
        pad_token = getattr(self.model.config, "pad_token_id", None) or 0
        fills = {"input_ids": pad_token, "labels": IGNORE, "shift_labels": IGNORE}
        names = []
        for name, x in inputs.items():
            if isinstance(x, Tensor) and x.dim() > 0 and name != "logits_to_keep":
                x = x.expand(len(main), *x.shape[1:]) if len(x) == 1 else x
                if self.lengths and x.shape[:2] == main.shape[:2]:
                    widths = (0, 0) * (x.dim() - 2) + (0, longest - x.shape[1])
                    x = F.pad(x, widths, value=fills.get(name, 0))
                if len(x) == len(main):
                    names.append(name)
                    inputs[name] = x
        if self.lengths and inputs.get("logits_to_keep", 0) != 0:
            raise UnsupportedError("logits_to_keep needs one sequence length on all ranks; pad")
        pools = type(self.model).__name__.endswith("SequenceClassification")
        if self.lengths and pools and inputs.get("input_ids") is None:
            raise UnsupportedError("a classifier needs inputs_embeds of one length on all ranks")
        first = sum(samples for samples, _ in sizes[: group.rank])
        return concatenate(group, inputs, names), slice(first, first + len(main))

    def _main(self, inputs: Inputs) -> Tensor:
        for name in (self.model.main_input_name, "input_ids", "inputs_embeds", *inputs):
            if isinstance(x := inputs.get(name), Tensor) and x.dim() > 1:
                return x
        raise Error("the model's inputs need the shape [batch, tokens, ...]")

    def _is_text(self, inputs: Inputs) -> bool:
        return any(inputs.get(name) is not None for name in ("input_ids", "inputs_embeds"))

    def split(self, inputs: Inputs, own: slice | None, check: bool) -> Wrapping:
        call, config = _Call(self.context, inputs, own, check), self.model.config

        def option(name: str) -> Any:
            return getattr(config, name, None) if inputs.get(name) is None else inputs[name]

        for name in filter(option, ("output_attentions", "output_router_logits")):
            raise self.unsupported(self.model, f"cannot serve {name} on shards", "set it to False")
        drops = [value for key, value in vars(self.owner.config).items() if "layerdrop" in key]
        drops_layers = self.parent.training and any(drops)
        call.every_layer = bool(
            option("output_hidden_states")
            or option("use_weighted_layer_sum")
            or len(self.layers) == 1
            or drops_layers
        )
        call.implementation = self.owner.config._attn_implementation
        with self.calling(call):
            if drops_layers:  # all ranks must skip the same ones
                call.exit.enter_context(torch.random.fork_rng(devices=()))
                seed = self.group.numbers(call.seed + call.number)[0][0]
                torch.default_generator.manual_seed(seed)
                call.draws = True
            if self._has_causal_head():
                wrap(self.model.get_output_embeddings(), self._head)
                call.exit.enter_context(patched(self.model, "_loss_function", self._loss))
            outputs = yield (), self._arguments(inputs)
            if call.sharded:
                raise self.unsupported(self.layers[-1], "was not called", "remove unused layers")
            if not isinstance(outputs, ModelOutput):
                raise self.unsupported(self.model, "returns no ModelOutput", "return one")
            call.has_loss = "loss" in outputs or inputs.get("labels") is not None
            self._complete(call, outputs)
            call.watch(outputs)
            if own is None and not check:
                tensors = [x for x in outputs.values() if isinstance(x, Tensor)]
                call.expect_equal_gradients(tensors, outputs.get("hidden_states", ())[-1:])
        call.inputs = {}
        return outputs if option("return_dict") else outputs.to_tuple()

    def _arguments(self, inputs: Inputs) -> Inputs:
        dropped = FLASH_ARGUMENTS + (() if self.outer is None else LABELS)
        arguments = {name: x for name, x in inputs.items() if name not in dropped}
        accepted = inspect.signature(self._forward).parameters.values()  # a user's may lack it
        if self._caches() and any(
            p.name == "use_cache" or p.kind == p.VAR_KEYWORD for p in accepted
        ):
            arguments["use_cache"] = False
        if inputs.get("return_dict") is False or not self.model.config.return_dict:
            arguments["return_dict"] = True
        return arguments

    def _caches(self) -> bool:
        config = self.owner.config
        return (
            bool(getattr(config, "use_cache", False)) and not self.model.config.is_encoder_decoder
        )

    def _has_causal_head(self) -> bool:
        return (
            "loss_function" in _names_used(self.model)
            and _original(self._forward) is _original(type(self.model).forward)  # not replaced
            and not self.model.config.is_encoder_decoder
            and self.model.get_output_embeddings() is not None
            and self.model.loss_function is ForCausalLMLoss
        )

    def _complete(self, call: _Call, outputs: Any) -> None:
        """Gives the outputs the form that they have in one process."""
        own, shard = call.own_samples, outputs["logits"] if call.head_sharded else None
        tokens = slice(self.lengths[own.start] if own and self.lengths else None)

        def own_part(name: str, x: Tensor) -> Tensor:
            if own is None or x.dim() == 0 or len(x) != call.shape[0]:
                return x
            pooled = x.dim() == 1 or (x.dim() == 2 and name in ("logits", "pooler_output"))
            if pooled or not self.lengths or call.shape[1] - x.shape[1] not in (0, 1):
                return x[own]
            return x[own, : x.shape[1] - call.shape[1] + tokens.stop]  # 1 less for predictions

        for name, value in list(outputs.items()):
            if value is not shard:
                outputs[name] = tree_map_only(Tensor, functools.partial(own_part, name), value)
        if shard is not None:
            samples = range(call.shape[0])[own or slice(None)]
            shape = (len(samples), len(range(call.shape[1])[tokens]), shard.shape[-1])
            outputs["logits"] = Lazy.of(shard, shape, lambda x: call.gather_own(x)[:, tokens])
        if self._caches() and call.inputs.get("use_cache") is None and not call.checking:
            values = dict(outputs)
            values.update({name: NoCache() for name in CACHES if name in vars(outputs)})
            outputs.clear()
            for name in outputs.__dataclass_fields__:  # in their order, which tuples keep
                if name in values:
                    outputs[name] = values[name]

    # The stack of layers

    def _switch(self, module: Any, args: Any, kwargs: Any) -> Wrapping:
        """Selects seqsync's attention and masks while `module` runs in a split call."""
        with contextlib.ExitStack() as stack:
            if call := self.call:
                call.received = set(kwargs)
                config = getattr(module, "config", self.owner.config)
                stack.enter_context(patched(config, "_attn_implementation_internal", "seqsync"))
                stack.enter_context(patched(_active, "adapter", self))
            elif module is self.owner:
                self.note_bypass(module, (args, kwargs))
                stack.enter_context(self.unsplit())
            return (yield args, kwargs)

    def _layer(self, layer: nn.Module, args: Any, kwargs: Any) -> Wrapping:
        call: _Call | None = self.call
        if call is None:
            if layer is self.layers[0] and not self.suspended:
                self.note_bypass(layer, (args, kwargs))
            return (yield args, kwargs)
        if not args:
            args, kwargs = (kwargs.pop("hidden_states"),), kwargs
        hidden, index = args[0], self.layers.index(layer)
        if call.step is None:
            self._plan(call, layer, hidden)
        if index == 0 or call.every_layer:
            hidden = call.shard(hidden)
        call.sharded = True
        rest = [_shard_argument(call, value) for value in args[1:]]
        kwargs = {name: _shard_argument(call, value) for name, value in kwargs.items()}
        with self.context.local_rng(hidden.device, seed=call.seed + index):
            result = yield (hidden, *rest), kwargs
        hidden, *others = result if isinstance(result, tuple) else (result,)
        call.shards += [weakref.ref(x) for x in others if isinstance(x, Tensor)]
        if index == len(self.layers) - 1 or call.every_layer:
            hidden, call.sharded = self._gather(call, hidden), False
        return (hidden, *others) if isinstance(result, tuple) else hidden

    def _gather(self, call: _Call, shard: Tensor) -> Tensor:
        call.watch(whole := call.gather(shard))
        return whole

    @unrecorded
    def _plan(self, call: _Call, layer: nn.Module, hidden: Tensor) -> None:
        if hidden.dim() != 3:
            problem = f"takes shape {tuple(hidden.shape)}, not [batch, tokens, width]"
            raise self.unsupported(layer, problem, "write it with seqsync.torch.Context")
        call.shape = batch, tokens = len(hidden), hidden.shape[1]
        masks = call.masks or [Described(Mask.full(), self._valid(None, call.shape), [])]
        valid, lengths = masks[0].valid, masks[0].lengths or masks[0].valid.sum(1).tolist()
        if any(m.lengths != masks[0].lengths or m.valid.shape != call.shape for m in masks):
            problem = "uses masks that cut the tokens in different ways"
            raise self.unsupported(self.owner, problem, "use full or sliding-window layers only")
        positions = call.inputs.get("position_ids")
        if _IGNORES_DOCUMENTS and call.masks and positions is not None and positions.dim() == 2:
            restarts = (positions.diff() < 1).cpu() & valid[:, 1:]
            if restarts.any() and call.inputs.get("attention_mask") is None:
                raise UnsupportedError(
                    "packed documents need PyTorch 2.6 or transformers 5; upgrade one, or pad"
                )
        bounds = call.inputs.get("cu_seq_lens_q")
        if bounds is not None and [n for n in bounds.diff().tolist() if n] != lengths:
            raise UnsupportedError(
                "cu_seq_lens_q names other documents than the model's mask has; pass "
                "position_ids that restart with each document, and no attention_mask"
            )
        main = max((m.mask for m in masks), key=lambda mask: not mask.first)
        call.begin(lengths, main)
        group, real = self.group, valid.flatten().nonzero()[:, 0]
        extra = self._labelled_padding(call, valid, main)
        held = [
            torch.cat([real[rows], extra[rank :: group.size]])
            for rank, rows in enumerate(call.planned.held)
        ]
        call.layout = Layout(group, held, batch * tokens)
        call.rows = call.layout.mine if len(call.layout.mine) else real[:1]  # no empty reshape

    def _valid(self, attention_mask: Tensor | None, shape: tuple[int, int]) -> Tensor:
        valid = torch.ones(shape, dtype=torch.bool, device="cpu")
        if self.lengths and self.call.own_samples:
            valid = torch.arange(shape[1], device="cpu") < torch.tensor(self.lengths)[:, None]
        return valid if attention_mask is None else valid & attention_mask.bool().cpu()

    def _labelled_padding(self, call: _Call, valid: Tensor, mask: Mask) -> Tensor:
        """Left padding that predicts a label. It sees no key, so it needs no place in the plan."""
        labels: Tensor | None = _shifted(call.inputs.get("labels"), call.inputs.get("shift_labels"))
        causal = mask == Mask.causal() or mask.first > 0 == mask.second
        if labels is None or labels.shape != valid.shape or not causal:
            return torch.zeros(0, dtype=torch.int64, device="cpu")
        return ((labels.cpu() != IGNORE) & (valid.cumsum(1) == 0)).flatten().nonzero()[:, 0]

    def _norm(self, norm: nn.Module, args: Any, kwargs: Any) -> Wrapping:
        call: _Call | None = self.call
        if not (call and args and call.is_whole(args[0])):
            return (yield args, kwargs)
        return self._gather(call, (yield (call.shard(args[0]), *args[1:]), kwargs))

    def _head(self, head: nn.Module, args: Any, kwargs: Any) -> Wrapping:
        call: _Call | None = self.call
        if call and args and call.is_whole(args[0]):
            args, call.head_sharded = (call.shard(args[0]), *args[1:]), True
        return (yield args, kwargs)

    @uncompiled
    def _loss(self, logits: Tensor, labels: Tensor, vocab_size: int, **options: Any) -> Any:
        call: _Call = self.call
        if not call.head_sharded:
            return ForCausalLMLoss(logits, labels, vocab_size, **options)
        assert call.step
        ignore = options.get("ignore_index", IGNORE)
        labels = _shifted(labels, options.pop("shift_labels", None), ignore).view(call.shape)
        if (labels.cpu() != ignore)[call.padding()].any():
            raise UnsupportedError(
                "a padded position has a label, and seqsync does not compute padding; set labels "
                f"to {ignore} where attention_mask is 0, and at the token that follows a gap"
            )
        if options.get("num_items_in_batch") is None:
            options["num_items_in_batch"] = (labels != ignore).sum()
        labels = call.shard(labels)
        labels[:, len(call.layout.mine) :] = ignore
        loss = call.step.sum(
            ForCausalLMLoss(logits, None, vocab_size, shift_labels=labels, **options)
        )
        call.report(loss.item())
        return loss

    def attend(self, module: Any, qkv: list[Tensor], mask: Any, options: Inputs) -> Tensor:
        call: _Call = self.call
        problems = ["adds a bias"] if options.pop("position_bias", None) is not None else []
        if names := unknown(module, call.implementation, options, call.received):
            problems.append(f"passes {', '.join(names)} to attention")
        if isinstance(mask, Tensor):
            problems.append("takes a mask tensor or an attention bias")
        if any(x.shape[0] != 1 or x.shape[2] != len(call.rows) for x in qkv):
            problems.append("attends to other tokens than those of its layer")
        if getattr(module, "attn_temperature_tuning", False) and not module.use_rope:
            if call.layout.total >= module.floor_scale:  # too far for the check to reach
                problems.append("scales queries by positions that it counts itself")
        if problems:
            remedy = "seqsync computes self-attention with a 2-D attention_mask; run it unsplit"
            given = call.inputs.get("attention_mask")
            if isinstance(mask, Tensor) and getattr(given, "ndim", 2) == 2:
                remedy += _UPGRADE
            raise self.unsupported(module, " and ".join(problems), remedy)
        causal = options.get("is_causal")
        causal = getattr(module, "is_causal", True) if causal is None else causal
        kind = mask.mask if mask else Mask.causal() if causal else Mask.full()
        assert call.step
        softcap, sinks = options.get("softcap"), options.get("s_aux")
        if call.implementation == "sdpa":  # which has neither
            if softcap is not None:  # some versions of transformers raise, others ignore it
                q, k, v = (x[:, :, :1] for x in qkv)
                sdpa_attention_forward(module, q, k, v, None, softcap=softcap)
            softcap = sinks = None
        # There, a row of padding spreads its weight over the masked keys unless a sink takes it.
        if call.layout.counts != call.planned.counts:
            remedy = f"set the label of each sample's first token to {IGNORE}"
            if call.implementation == "eager" and sinks is None:
                raise UnsupportedError(
                    "left padding predicts a label, which eager attention computes from masked "
                    f"keys; {remedy}, or use sdpa"
                )
            if call.implementation == "sdpa" and _SDPA_SEES_MASKED_KEYS:
                raise UnsupportedError(
                    f"left padding predicts a label, which needs PyTorch 2.5 or later; {remedy}"
                )
        planned = len(call.planned.mine)
        q, k, v = (x[0, :, :planned].transpose(0, 1) for x in qkv)
        try:
            out = call.step.attention(
                q,
                k,
                v,
                mask=kind,
                scale=options.get("scaling"),
                dropout=options.get("dropout") or 0,
                softcap=softcap,
                alibi_slopes=options.get("alibi_slopes"),
                sinks=sinks,
            )
        except UnsupportedError as error:
            raise self.unsupported(module, "cannot be split", str(error)) from None
        if planned < len(call.rows):
            out = F.pad(out, (0, 0, 0, 0, 0, len(call.rows) - planned))
        return out.unsqueeze(0)

    # The check

    def run_sample(self, inputs: Inputs, split: bool) -> Any:
        """Two copies of one sample, so that mixing between samples shows too."""
        main, mask = self._main(inputs), inputs.get("attention_mask")
        sample = {name: x for name, x in inputs.items() if name not in FLASH_ARGUMENTS}
        sample.pop("logits_to_keep", None)
        tensors = {name: x for name, x in sample.items() if isinstance(x, Tensor) and x.dim()}
        if all(len(x) in (1, len(main)) for x in tensors.values()):
            row, columns = 0, None
            sizes = {x.shape[1] for x in tensors.values() if x.dim() > 1}
            if self._is_text(inputs) and sizes == {main.shape[1]}:
                valid = torch.ones(main.shape[:2]) if mask is None else mask.cpu()
                row = int(valid.sum(1).argmax())
                columns = valid[row].nonzero()[: 32 + 2 * self.group.size, 0]
            for name, x in tensors.items():
                x = x[[min(row, len(x) - 1)] * 2]
                sample[name] = x if columns is None or x.dim() < 2 else x[:, columns]
        sample.pop("return_dict", None)
        return self.run_split(sample) if split else self._forward(**self._arguments(sample))

    def expected(self, whole: Tensor, actual: Tensor) -> Tensor | None:
        call: _Call = self.latest
        if whole.shape == actual.shape and call.is_whole(whole):
            padding = call.padding().view(*call.shape, *[1] * (whole.dim() - 2))
            return torch.where(padding.to(whole.device), actual, whole) if padding.any() else whole
        if whole.shape == actual.shape and not call.sharded:
            return whole
        if call.step is None or whole.dim() != actual.dim():
            return None
        for axis in range(1, min(whole.dim(), 3)):  # as in a norm of each head, or a convolution
            rows, local = whole.movedim(axis, 1), actual.movedim(axis, 1)
            if rows.shape[:2] == call.shape and local.shape == (1, len(call.rows), *rows.shape[2:]):
                held = len(call.layout.mine)
                return torch.cat([call.shard(rows)[:, :held], local[:, held:]], 1).movedim(1, axis)
        return None


def _names_used(module: nn.Module) -> tuple[str, ...]:
    code = getattr(inspect.unwrap(type(module).forward), "__code__", None)
    return code.co_names if code else ()


def _original(function: Any) -> Any:
    """`function` without its decorators and its instance."""
    function = inspect.unwrap(function)
    return _original(function.__func__) if inspect.ismethod(function) else function


def _attends(module: nn.Module) -> bool:
    return "ALL_ATTENTION_FUNCTIONS" in _names_used(module) or bool(alibi.forward_of(module))


def _shifted(labels: Tensor | None, shifted: Tensor | None, ignore: int = IGNORE) -> Any:
    if shifted is not None or labels is None:
        return shifted
    return F.pad(labels, (0, 1), value=ignore)[..., 1:].contiguous()


def _shard_argument(call: _Call, value: Any) -> Any:
    """Takes this rank's tokens of positions, rotary tables and other per-token arguments."""
    if type(value) is tuple:
        return tuple(_shard_argument(call, item) for item in value)
    if not isinstance(value, Tensor) or any(value is shard() for shard in call.shards):
        return value
    batch, tokens = call.shape
    if value.shape[:2] in ((1, tokens), (batch, tokens)):
        return call.shard(value)
    if value.dim() in (1, 2) and len(value) == tokens:
        return call.shard(value.unsqueeze(0))[0]
    return value


@uncompiled
def _attention(
    module: Any, q: Tensor, k: Tensor, v: Tensor, attention_mask: Any, **options: Any
) -> Any:
    adapter = _active.adapter
    if adapter and module in adapter.attention:
        return adapter.attend(module, [q, k, v], attention_mask, options), None
    return sdpa_attention_forward(module, q, k, v, attention_mask, **options)


def _alibi_forward(module: nn.Module, original: Any, /, *args: Any, **kwargs: Any) -> Any:
    if _active.adapter and module in _active.adapter.attention:
        return alibi.forward_of(module)(_attention, module, *args, **kwargs)
    return original(*args, **kwargs)


@uncompiled
def _mask(batch_size: int, kv_length: int, mask_function: Any, **options: Any) -> Described:
    adapter = _active.adapter
    assert adapter
    valid = adapter._valid(options.get("attention_mask"), (batch_size, kv_length))
    device = options.get("device") or options["cache_position"].device
    described = describe(mask_function, valid.to(device), options.get("local_size"))
    if described is None:
        raise adapter.unsupported(
            adapter.owner,
            "builds a mask that is not full, causal or a sliding window over whole documents",
            "remove gaps from attention_mask, or use Mask.rectangles with seqsync.torch.Context",
        )
    adapter.call.masks.append(described)
    return described


AttentionInterface.register("seqsync", _attention)
AttentionMaskInterface.register("seqsync", _mask)
