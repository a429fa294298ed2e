"""Finds and loads the native libraries and programs that the package bundles."""

from __future__ import annotations

import ctypes
import functools
import os
from pathlib import Path

NATIVE = Path(__file__).parent / "_native"


@functools.cache
def core() -> ctypes.CDLL:
    """libseqsync."""
    return ctypes.CDLL(str(NATIVE / "lib" / "libseqsync.so.0"))


@functools.cache
def attention() -> ctypes.CDLL:
    """libseqsync-attention, bound to its own OpenBLAS and not to the BLAS of PyTorch."""
    core()
    library = ctypes.CDLL(str(NATIVE / "lib" / "libseqsync-attention.so.0"), os.RTLD_DEEPBIND)
    library.seqsync_attention_init()
    return library
