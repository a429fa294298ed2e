"""Entries for attention kernels, and for the functions that prepare their operands.

An attention kernel takes the first of three routes that applies:

    planned   The ranks trade heads and pass K/V as the daemon plans. This serves self-attention on
              several nodes, with fewer heads than ranks, and for a dense batch on GPUs. On the
              device transport the kernel itself runs, and on the daemon's it is replaced.
    queries   Each rank runs the kernel on its queries and all K/V. This serves FlashAttention
              without a mask, if the context is short or there are fewer heads than ranks.
    heads     Each rank runs the kernel on some heads or samples, after an all-to-all (Ulysses).

Sparse and quantized kernels always take the last route; see by_heads.py.
"""

from seqsync.torch._sharded.kernels.attention import fastvideo as fastvideo
from seqsync.torch._sharded.kernels.attention import flash as flash
from seqsync.torch._sharded.kernels.attention import padding as padding
from seqsync.torch._sharded.kernels.attention import rotary as rotary
from seqsync.torch._sharded.kernels.attention import sage as sage
from seqsync.torch._sharded.kernels.attention import xformers as xformers
