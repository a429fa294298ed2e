"""Entries for linear layers that quantize their activations.

One process takes some scales, and the set of outliers, over all tokens. The ranks reduce those, and
the library's own code then finds them in a row that is appended to each shard.

    all_tokens.py  the split and the reduction that such a kernel needs
    float8.py      float8 training of torchao
    int8.py        the 8-bit products of bitsandbytes
    qat.py         quantization-aware training of torchao
"""

from seqsync.torch._sharded.kernels.low_precision import float8 as float8
from seqsync.torch._sharded.kernels.low_precision import int8 as int8
from seqsync.torch._sharded.kernels.low_precision import qat as qat
