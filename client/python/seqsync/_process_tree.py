"""Flags that a Python process shares with all those that it starts, directly or not.

They are in an anonymous file of the outermost process, so a killed run leaves nothing behind. The
others open it through /proc, because launchers do not pass file descriptors on.
"""

from __future__ import annotations

import contextlib
import enum
import os
from typing import BinaryIO

# By these, launchers tell a process its rank. The first that is set counts.
RANK_VARIABLES = "SEQSYNC_RANK RANK OMPI_COMM_WORLD_RANK PMI_RANK PMIX_RANK SLURM_PROCID".split()
_VARIABLE = "_SEQSYNC_PROCESS_TREE"


class Flag(enum.IntEnum):
    """What is true of some process. Each flag has a byte of its own, so writers need no lock."""

    USED = 0  # It has used SEQSYNC_SPLIT or SEQSYNC_CP_SIZE.
    FAILED = 1
    TORCH = 2  # It has imported PyTorch.
    RANK_0 = 3
    OTHER_RANK = 4


class ProcessTree:
    """Joins the tree of an ancestor, or starts one. Where /proc is closed, no flag is ever set."""

    def __init__(self) -> None:
        self._root_pid: int | None = None
        self._path, _, self._name = os.environ.get(_VARIABLE, "").partition(":")
        try:
            self._open().close()
        except OSError:
            with contextlib.suppress(OSError):
                self._create()

    @property
    def is_root(self) -> bool:
        return self._root_pid == os.getpid()

    def set(self, flag: Flag) -> None:
        with contextlib.suppress(OSError), self._open() as file:
            os.pwrite(file.fileno(), b"\1", flag)

    def flags(self) -> list[Flag]:
        with contextlib.suppress(OSError), self._open() as file:
            return [flag for flag, byte in zip(Flag, file.read(), strict=False) if byte]
        return []

    def exclude_children(self) -> None:
        """If this is the root, lets each process that it starts have a tree of its own."""
        if self.is_root:
            os.environ.pop(_VARIABLE, None)
            self._root_pid = None

    def _create(self) -> None:
        name = f"seqsync-{os.urandom(8).hex()}"
        if hasattr(os, "memfd_create"):
            descriptor = os.memfd_create(name)
        else:  # a Python that was built for an old glibc, as by conda
            path = os.path.join(os.environ.get("TMPDIR", "/tmp"), name)
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
            os.unlink(path)
        self._root_pid = os.getpid()
        self._path = f"/proc/{self._root_pid}/fd/{descriptor}"
        self._name = name
        os.environ[_VARIABLE] = f"{self._path}:{name}"

    def _open(self) -> BinaryIO:
        # On another node, or once the root has ended, the path may lead to an unrelated file.
        if not self._name or self._name not in os.readlink(self._path):
            raise FileNotFoundError(self._path)
        return open(self._path, "r+b", buffering=0)
