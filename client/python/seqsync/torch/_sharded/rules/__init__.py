"""The operators that run on parts, by kind. Importing a module registers its rules."""

from seqsync.torch._sharded.rules import (  # noqa: F401
    attention,
    concatenation,
    convolution,
    gradients,
    indexing,
    linear,
    losses,
    metadata,
    norms,
    pointwise,
    random,
    reductions,
    rows,
    shapes,
)
