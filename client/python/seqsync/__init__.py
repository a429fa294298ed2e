"""Sequence-parallel (context-parallel) training. The PyTorch interface is `seqsync.torch`."""

from seqsync.errors import Error, UnsupportedError

__all__ = ["Error", "UnsupportedError"]
