"""The rules by which operators run on shards, with a module for each kind of operator.

Importing a module registers its rules. A rule takes an `Op`, and returns the operator's result or
`NotImplemented`, in which case the operator runs on whole tensors. Rules also decline invalid
arguments, so that PyTorch raises the error that it would raise in one process.
"""

from seqsync.torch._sharded.rules import (  # noqa: F401
    axes,
    concatenation,
    convolution,
    flex,
    gradients,
    indexing,
    linear,
    losses,
    metadata,
    multi_head,
    norms,
    pointwise,
    random,
    recurrent,
    reductions,
    resampling,
    rows,
    sdpa,
    shapes,
    windows,
)
