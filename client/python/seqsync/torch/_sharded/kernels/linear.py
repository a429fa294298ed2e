"""Entries for quantized linear layers and for activations."""

from seqsync.torch._sharded.kernels.table import entry

entry("_functions.MatMul4Bit", "A:...* B:** bias:* -> ...* | quant_state")
entry("modeling_bloom.GeLUFunction", "input:... -> ...")
