"""Entries for comfy-kitchen, the kernels of ComfyUI. They keep tokens apart."""

from __future__ import annotations

from seqsync.torch._sharded.kernels.table import entry


def _entry(names: str, pattern: str) -> None:
    entry(" ".join(f"comfy_kitchen::{name}" for name in names.split()), pattern)


_TABLE = "freqs_cis:...***"  # a matrix of 2 by 2 for each pair of channels

_entry("adaln rms_adaln", "x:...* scale:...* shift:...* -> ...* | eps")
_entry("apply_rope1 apply_rope_split_half1", f"x:...* {_TABLE} -> ...*")
_entry("apply_rope apply_rope_split_half", f"xq:...* xk:...* {_TABLE} -> ...* ...*")
_entry("rms_rope1 rms_rope_split_half1", f"x:...* {_TABLE} scale:* -> ...* | epsilon")
_entry(
    "rms_rope rms_rope_split_half",
    f"q:...* k:...* {_TABLE} q_scale:* k_scale:* -> ...* ...* | epsilon rot_dim",
)
_entry("quantize_fp8 dequantize_fp8", "x:... scale:/* -> ... | output_dtype_code")
