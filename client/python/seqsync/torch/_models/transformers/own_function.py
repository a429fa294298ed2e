"""Calls the attention functions of transformers on whole sequences and some of the heads.

See `_core/attention/script.py`. Each kind of function takes its mask in another form.
"""

from __future__ import annotations

import dataclasses
import functools
import math
import os
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from transformers import modeling_flash_attention_utils

from seqsync.torch._core.attention import script
from seqsync.torch._core.attention.script import DenseAttention, ScriptAttention, Sdpa, mask_for
from seqsync.torch._kernels import flash_library, names
from seqsync.torch._kernels.options import Options
from seqsync.torch._kernels.varlen import Problem
from seqsync.torch._plan.whole import Run, WholeSequences
from seqsync.torch._sharded.interop.entry import entered

_FLEX_BLOCK = 128  # the default of `BlockMask`
# These describe the tokens of the whole batch, as do all options that are tensors with an axis.
_OF_BATCH = {"module", "max_length_q", "max_length_k", "is_causal"}


class _ModuleOfRank:
    """Stands for an attention module, with the attributes that describe this rank's heads."""

    def __init__(self, module: nn.Module, **attributes: object) -> None:
        vars(self).update(attributes)
        self._module = module

    def __getattr__(self, name: str) -> Any:
        return getattr(self._module, name)


@dataclasses.dataclass(eq=False)
class _AttentionCall:
    """A call of an attention function, without its operands. Each kind has a subclass."""

    original: Callable[..., tuple[Tensor, Tensor | None]]
    module: nn.Module
    options: dict[str, Any]
    is_causal: bool

    def _call(
        self, q: Tensor, k: Tensor, v: Tensor, mask: object, sinks: Tensor | None, **changes: Any
    ) -> Tensor:
        """Takes [samples, heads, tokens, head_dim]. Returns [samples, tokens, heads, head_dim]."""
        options = {
            name: value
            for name, value in self.options.items()
            if name not in _OF_BATCH and not (isinstance(value, Tensor) and value.ndim)
        }
        attributes: dict[str, object] = {"num_key_value_groups": q.shape[1] // k.shape[1]}
        if sinks is not None:
            options["s_aux"] = attributes["sinks"] = sinks
        module = _ModuleOfRank(self.module, **attributes)
        output, _ = self.original(module, q, k, v, mask, **options, **changes)
        return output


def flash_varlen_of(module: Any) -> Callable[..., Any]:
    """Returns the `flash_attn_varlen_func` of the module's implementation."""
    implementation = module.config._attn_implementation
    functions, _ = modeling_flash_attention_utils.lazy_import_flash_attention(implementation)
    function: Callable[..., Any] = functions[1]
    return function


class _Sdpa(_AttentionCall, Sdpa):
    def on_batch(self, q: Tensor, k: Tensor, v: Tensor, sinks: Tensor | None, run: Run) -> Tensor:
        return self._call(q, k, v, None, sinks, is_causal=run.is_causal)


class _Eager(_AttentionCall, DenseAttention):
    """It stores its weights, so fused kernels replace it on long sequences, and on CPUs."""

    def kernel(self, problem: Problem) -> str:
        return names.PRODUCTS

    def serves(self, problem: Problem, sequences: WholeSequences, heads: int) -> bool:
        is_gpu = problem.device.type == "cuda"
        return is_gpu and script.can_store_weights(sequences, heads)

    def on_batch(self, q: Tensor, k: Tensor, v: Tensor, sinks: Tensor | None, run: Run) -> Tensor:
        mask = None
        if not run.is_full:
            hidden = q.new_full((1, 1, run.length, run.length), torch.finfo(q.dtype).min)
            mask = hidden.triu(run.right + 1) + hidden.tril(-run.left - 1)
        return self._call(q, k, v, mask, sinks)


class _Flash(_AttentionCall, ScriptAttention):
    is_flash = True

    def kernel(self, problem: Problem) -> str:
        return flash_library.name_of(flash_varlen_of(self.module))

    def serves(self, problem: Problem, sequences: WholeSequences, heads: int) -> bool:
        window = self.options.get("sliding_window")
        left, right = window if isinstance(window, tuple) else [window and window - 1] * 2
        return sequences.has_sides(left, 0 if self.is_causal else right)

    def __call__(
        self, q: Tensor, k: Tensor, v: Tensor, sinks: Tensor | None, sequences: WholeSequences
    ) -> Tensor:
        changes: dict[str, object] = {"is_causal": self.is_causal}
        samples = sequences.runs[0].samples
        if len(sequences.runs) > 1:
            samples = 1
            bounds = script.cumulative_lengths(sequences, q.device)
            changes.update(cu_seq_lens_q=bounds, cu_seq_lens_k=bounds)
            changes.update(max_length_q=sequences.longest, max_length_k=sequences.longest)
        q, k, v = (x.unflatten(0, (samples, -1)).transpose(1, 2) for x in (q, k, v))
        with entered(None):
            return self._call(q, k, v, None, sinks, **changes).flatten(0, 1)

    def for_merging(self, options: Options) -> Options:
        by_default = os.environ.get("FLASH_ATTENTION_DETERMINISTIC") == "1"  # as in transformers
        return dataclasses.replace(
            options,
            flash_varlen=flash_varlen_of(self.module),
            deterministic=self.options.get("deterministic", by_default),
        )


class _Flex(_AttentionCall, ScriptAttention):
    """FlexAttention has no backward pass on CPUs."""

    def kernel(self, problem: Problem) -> str:
        return names.FLEX

    def serves(self, problem: Problem, sequences: WholeSequences, heads: int) -> bool:
        return problem.device.type == "cuda"

    def __call__(
        self, q: Tensor, k: Tensor, v: Tensor, sinks: Tensor | None, sequences: WholeSequences
    ) -> Tensor:
        build = functools.partial(_block_mask, sequences, q.device)
        mask = mask_for(sequences, ("flex", q.device), build)
        q, k, v = (x.transpose(0, 1)[None] for x in (q, k, v))
        with entered(None):  # so that its graph goes to the compiler unchanged
            return self._call(q, k, v, mask, sinks)[0]


def _block_mask(sequences: WholeSequences, device: torch.device) -> object:
    """Returns the `BlockMask` of `sequences`, without a look at each pair of tokens."""
    from torch.nn.attention.flex_attention import BlockMask  # PyTorch 2.4 has none

    first, last = script.key_ranges(sequences, device)
    tokens = len(first)
    # The kernel also asks for the queries that fill the last block. These see no key.
    first = F.pad(first, (0, -tokens % _FLEX_BLOCK), value=tokens)
    last = F.pad(last, (0, -tokens % _FLEX_BLOCK), value=-1)

    def mask_mod(sample: Tensor, head: Tensor, query: Tensor, key: Tensor) -> Tensor:
        return (first[query] <= key) & (key <= last[query])

    begin = torch.arange(math.ceil(tokens / _FLEX_BLOCK), device=device) * _FLEX_BLOCK
    end = begin + _FLEX_BLOCK - 1
    firsts = first.view(-1, _FLEX_BLOCK, 1)
    lasts = last.view(-1, _FLEX_BLOCK, 1)
    is_seen = (firsts.amin(1) <= end) & (begin <= lasts.amax(1))
    is_full = (firsts.amax(1) <= begin) & (end <= lasts.amin(1))

    tables: list[Any] = []
    for chosen in (is_seen & ~is_full, is_full):
        blocks = chosen.int()[None, None]
        tables.append(blocks.sum(3, dtype=torch.int32))
        tables.append(blocks.argsort(dim=3, descending=True, stable=True).int())
    options: dict[str, Any] = {"mask_mod": mask_mod, "seq_lengths": (tokens, tokens)}
    return BlockMask.from_kv_blocks(*tables, **options)


BY_KIND: dict[str, Callable[..., ScriptAttention]] = {
    "sdpa": _Sdpa,
    "eager": _Eager,
    "flash": _Flash,
    "flex": _Flex,
}
