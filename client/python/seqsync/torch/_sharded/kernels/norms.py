"""Entries for fused norms and gates. They mix only the last axis, so tokens stay on their ranks."""

from __future__ import annotations

from seqsync.torch._sharded.kernels.pattern import Declined, KernelCall
from seqsync.torch._sharded.kernels.run import begin_split, run_local, run_split, wrap_results
from seqsync.torch._sharded.kernels.split import choose_split
from seqsync.torch._sharded.kernels.table import entry


def _row_by_row(kernel: KernelCall) -> object:
    """These kernels pair the rows of flattened operands, whereas `...` would broadcast them."""
    shapes = set()
    for name, (x, labels) in kernel.operands.items():
        if "..." in kernel.pattern.terms[name][0]:
            shapes.add(x.shape[: x.ndim - labels.count(None)])
    if len(shapes) > 1:
        raise Declined("its operands differ in their leading axes")
    return run_split(kernel)


# flash-linear-attention

_OPTIONS = "eps prenorm residual_in_fp32 is_rms_norm"

entry(
    "layernorm.LayerNormFunction",
    f"x:...* weight:* bias:* residual:...* -> ...* ...* | {_OPTIONS} num_groups",
    _row_by_row,
)
entry(
    "fused_norm_gate.LayerNormGatedFunction",
    f"x:...* g:...* weight:* bias:* residual:...* -> ...* ...* | {_OPTIONS} activation",
    _row_by_row,
)
entry("l2norm.L2NormFunction", "x:...* -> ...* | eps output_dtype")
entry("ops.SwiGLUFunction", "x:...* y:...* -> ...*", _row_by_row)
entry("ops.SwiGLULinearFunction", "x:...* y:...* weight:** bias:* -> ...*", _row_by_row)

# Mamba. flash-linear-attention has a copy of the first, and FlashAttention of the second.

entry(
    "layernorm_gated.LayerNormFn",
    "x:...* weight:* bias:* z:...* -> ...* | eps group_size norm_before_gate is_rms_norm",
    _row_by_row,
)
entry(
    "layer_norm.LayerNormFn",
    f"""x:...* weight:* bias:* residual:...* x1:...* weight1:* bias1:* rowscale:...
    -> ...* ...* ...* ...* ...*
    | {_OPTIONS} dropout_p return_dropout_mask zero_centered_weight out_dtype""",
    _row_by_row,
)

# apex


def _apex_norm(kernel: KernelCall) -> object:
    """The operators also return statistics of the rows, as flat tensors."""
    if len(kernel.arguments["normalized_shape"]) != 1:
        raise Declined("it normalizes over several axes")
    begin_split(kernel)
    split = choose_split(kernel, "it has only one row")

    result = run_local(kernel, split)
    if not isinstance(result, tuple):
        return wrap_results(kernel, split, result)
    y, *statistics = result
    by_row = [each.view(y.shape[:-1]) for each in statistics]
    y, *statistics = wrap_results(kernel, split, (y, *by_row))
    return y, *[each.flatten() for each in statistics]


entry(
    """fused_layer_norm.FusedLayerNormFunction fused_layer_norm.FusedLayerNormAffineFunction
    fused_layer_norm.FusedRMSNormFunction fused_layer_norm.FusedRMSNormAffineFunction
    fused_layer_norm.FusedLayerNormAffineMixedDtypesFunction
    fused_layer_norm.FusedRMSNormAffineMixedDtypesFunction
    apex::fused_layer_norm_fwd apex::fused_layer_norm_affine_fwd
    apex::fused_rms_norm_fwd apex::fused_rms_norm_affine_fwd""",
    "input:...* weight:* bias:* -> ...* ... ... | normalized_shape eps memory_efficient",
    _apex_norm,
)
