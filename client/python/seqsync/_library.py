"""Finds and loads the native libraries and programs that the package bundles."""

from __future__ import annotations

import ctypes
import functools
import os
import signal
import sys
from pathlib import Path

from seqsync.errors import Error


def _find_native() -> Path:
    """Returns the folder of the C programs and libraries.

    `pip install -e .` leaves this file in the checkout, and puts that folder into site-packages.
    """
    beside = Path(__file__).absolute().parent / "_native"
    if beside.is_dir():
        return beside

    from importlib import metadata  # It is slow to import, and a wheel does not need it.

    try:
        return Path(str(metadata.distribution("seqsync").locate_file("seqsync/_native")))
    except metadata.PackageNotFoundError:
        return beside


NATIVE = _find_native()


def _load(name: str) -> ctypes.CDLL:
    try:
        return ctypes.CDLL(str(NATIVE / "lib" / name))
    except OSError as error:
        text = f"cannot load {name}: {error}; install seqsync with pip"
        raise Error(text, "CONFIG") from error


@functools.cache
def core() -> ctypes.CDLL:
    """libseqsync."""
    return _load("libseqsync.so.0")


@functools.cache
def attention() -> ctypes.CDLL:
    """libseqsync-attention. Its OpenBLAS is linked statically and hidden from other libraries."""
    core()
    before = os.environ.get("OPENBLAS_NUM_THREADS")
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # OpenBLAS starts its threads when it is loaded.
    try:
        return _load("libseqsync-attention.so.0")
    finally:
        if before is None:
            del os.environ["OPENBLAS_NUM_THREADS"]
        else:
            os.environ["OPENBLAS_NUM_THREADS"] = before


def _execute(name: str) -> None:
    for number in signal.SIGPIPE, signal.SIGXFSZ:  # Python ignores them, and exec would keep that.
        signal.signal(number, signal.SIG_DFL)
    os.execv(NATIVE / "bin" / name, [name, *sys.argv[1:]])


def seqctl() -> None:
    """The command `seqctl`."""
    _execute("seqctl")


def seqsyncd() -> None:
    """The command `seqsyncd`."""
    _execute("seqsyncd")
