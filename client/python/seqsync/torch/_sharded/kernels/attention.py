"""Entries for attention kernels."""

from seqsync.torch._sharded.kernels.table import entry

entry(
    "flash_attn_interface.FlashAttnFunc",
    "q:bTh* k:b*h* v:b*h* -> bTh* | dropout_p softmax_scale causal window_size softcap "
    "deterministic is_grad_enabled attention_chunk num_splits pack_gqa sm_margin",
)
