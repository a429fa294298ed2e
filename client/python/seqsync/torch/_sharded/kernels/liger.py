"""Entries for Liger's norms, gates and rotary embedding."""

from seqsync.torch._sharded.kernels.table import entry

entry("rms_norm.LigerRMSNormFunction", "X:...* W:* -> ...* | eps offset casting_mode in_place")
entry("layer_norm.LigerLayerNormFunction", "X:...* W:* B:* -> ...* | eps")
entry("swiglu.LigerSiLUMulFunction geglu.LigerGELUMulFunction", "a:...* b:...* -> ...*")
entry("rope.LigerRopeFunction", "q:b*t* k:b*t* cos:bt* sin:bt* -> b*t* b*t* | unsqueeze_dim=1")
