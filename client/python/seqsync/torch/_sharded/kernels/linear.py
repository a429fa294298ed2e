"""Entries for linear layers with 4-bit weights, and for activations."""

from seqsync.torch._sharded.kernels.table import entry

entry("_functions.MatMul4Bit", "A:...* B:** bias:* -> ...* | quant_state")
# bitsandbytes calls this operator directly if no gradient is needed.
entry(
    "bitsandbytes::gemm_4bit",
    "A:...* B:** absmax:* bias:* absmax_8bit:* absmax_code:* -> ...* "
    "| shapeB blocksize quant_type absmax_offset",
)
entry("modeling_bloom.GeLUFunction", "input:... -> ...")
