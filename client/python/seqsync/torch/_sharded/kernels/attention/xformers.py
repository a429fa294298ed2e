"""The entry for xformers' `memory_efficient_attention`; see also `_sharded/interop/xformers.py`."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._core.attention.script import ScriptAttention, mask_for
from seqsync.torch._kernels import names
from seqsync.torch._kernels.varlen import Problem
from seqsync.torch._plan.whole import WholeSequences
from seqsync.torch._sharded.kernels.attention import planned
from seqsync.torch._sharded.kernels.pattern import Declined, KernelCall, Operand
from seqsync.torch._sharded.kernels.run import begin_split, run_local, wrap_results
from seqsync.torch._sharded.kernels.split import KernelSplit, choose_split, local_part
from seqsync.torch._sharded.kernels.table import entry, name_of
from seqsync.torch._sharded.tensor import is_split

NAME = "fmha.memory_efficient_attention"
CAUSAL_WITH_BIAS = "attn_bias.LowerTriangularMaskWithTensorBias"

_PLANNED_MASKS = {
    "builtins.NoneType": planned.FULL,
    "attn_bias.LowerTriangularMask": planned.CAUSAL,
    "attn_bias.LowerTriangularFromBottomRightMask": planned.CAUSAL,
    "attn_bias.BlockDiagonalMask": planned.FULL,
    "attn_bias.BlockDiagonalCausalMask": planned.CAUSAL,
    "attn_bias.BlockDiagonalCausalFromBottomRightMask": planned.CAUSAL,
}
# These are the same for all heads and samples.
_KNOWN_MASKS = {
    *_PLANNED_MASKS,
    CAUSAL_WITH_BIAS,
    "attn_bias.LocalAttentionFromBottomRightMask",
    "attn_bias.LowerTriangularFromBottomRightLocalAttentionMask",
    "attn_bias.BlockDiagonalCausalLocalAttentionMask",
    "attn_bias.BlockDiagonalCausalLocalAttentionFromBottomRightMask",
}
_BIAS_ALIGNMENT = 8  # elements, for each row


@dataclasses.dataclass(frozen=True)
class Bias:
    """Holds a bias object, which in some releases is a tensor subclass but must be no operand."""

    value: Any = None

    @property
    def name(self) -> str:
        return name_of(type(self.value))


def _attention(kernel: KernelCall) -> object:
    mask = kernel.arguments["mask"]
    if mask.name not in _KNOWN_MASKS:
        raise Declined(f"its rule does not know the bias {mask.name}")
    begin_split(kernel)
    out = _by_plan(kernel, mask)
    if out is not None:
        return out
    kernel.op.flops = 4 * kernel.first.tensor.numel() * kernel.arguments["key"].shape[1]
    split = choose_split(kernel, "it has one head and one sample")
    planned.keep_local_result(kernel.op, has_dropout=bool(kernel.arguments["dropout_p"]))
    changes = {"bias": _local_bias(kernel, split)} if "bias" in kernel.operands else {}
    return wrap_results(kernel, split, run_local(kernel, split, **changes))


class _XformersCall(ScriptAttention):
    """The script's call, on other operands."""

    def __init__(self, kernel: KernelCall, mask: Bias, bounds: Sequence[int] | None) -> None:
        self._call = kernel
        self._mask = mask
        self._is_packed = bounds is not None

    def kernel(self, problem: Problem) -> str:
        return names.XFORMERS

    def serves(self, problem: Problem, sequences: WholeSequences, heads: int) -> bool:
        fits_batch = self._is_packed or len(sequences.runs) == 1
        return fits_batch and sequences.has_sides(*_PLANNED_MASKS[self._mask.name])

    def __call__(
        self, q: Tensor, k: Tensor, v: Tensor, sinks: Tensor | None, sequences: WholeSequences
    ) -> Tensor:
        mask = self._mask
        samples = sequences.runs[0].samples
        if self._is_packed:
            samples = 1
            kind = type(mask.value)
            mask = Bias(
                mask_for(sequences, mask.name, lambda: kind.from_seqlens(sequences.lengths))
            )
        q, k, v = (x.unflatten(0, (samples, -1)) for x in (q, k, v))
        out: Tensor = self._call.run(query=q, key=k, value=v, mask=mask)
        return out.flatten(0, 1)


def _by_plan(kernel: KernelCall, mask: Bias) -> Tensor | None:
    """Returns the kernel's output from planned attention, or None if that does not apply."""
    call = kernel.op.call
    arguments = kernel.arguments
    q = kernel.first.tensor
    samples, _, *heads, _ = q.shape
    if mask.name not in _PLANNED_MASKS or "bias" in kernel.operands:
        return None
    if arguments.get("output_dtype") or (arguments["dropout_p"] and planned.is_staged(call, q)):
        return None
    # With three axes, the heads are usually among the samples.
    if not planned.is_preferred(call, max(heads, default=samples)):
        return None
    bounds = None
    if hasattr(mask.value, "q_seqinfo"):
        bounds = mask.value.q_seqinfo.seqstart_py
        if bounds != mask.value.k_seqinfo.seqstart_py:
            return None

    operands = [x.tensor.unsqueeze(2).flatten(2, -2) for x in kernel.operands.values()]
    options = {"scale": arguments.get("scale"), "dropout": arguments["dropout_p"]}
    window = _PLANNED_MASKS[mask.name]
    script = _XformersCall(kernel, mask, bounds)
    out = planned.self_attention(call, operands, window, bounds, script=script, **options)
    return None if out is None else out.reshape(*q.shape[:-1], -1)


def _local_bias(kernel: KernelCall, split: KernelSplit) -> Tensor:
    """Returns this rank's part of a tensor bias, with aligned rows. Expanded axes stay so."""
    bias, labels = kernel.operands["bias"]
    local_shape = list(bias.shape)
    for label, size in zip(split.choice.labels, split.choice.placement.sizes, strict=True):
        local_shape[labels.index(label)] = max(size, 1)
    if not is_split(bias) and not bias.requires_grad:
        for axis in range(bias.ndim - 1):
            if bias.stride(axis) == 0:
                bias = bias.narrow(axis, 0, 1)
    local = local_part(kernel.op.call, Operand(bias, labels), split)
    keys = local.shape[-1]
    return F.pad(local, (0, -keys % _BIAS_ALIGNMENT))[..., :keys].expand(local_shape)


entry(
    NAME,
    """query:bT...* key:bK...* value:bK...* bias:b...TK -> bT...*
    | mask dropout_p scale op output_dtype deterministic""",
    _attention,
)
