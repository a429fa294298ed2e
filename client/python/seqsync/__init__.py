"""Sequence-parallel (context-parallel) training. The PyTorch interface is `seqsync.torch`."""

from seqsync.errors import Error, SeqsyncWarning, UnsupportedError

__version__ = "0.11.0"
__all__ = ["Error", "UnsupportedError", "SeqsyncWarning"]
