"""Reads what a process holds: memory, threads and descriptors."""

import ctypes
import gc
import os
import socket
import struct
import sys
from pathlib import Path

import numpy as np
import torch

MIB = 1 << 20


class _Mallinfo(ctypes.Structure):
    """glibc's `struct mallinfo2`."""

    _NAMES = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"
    _fields_ = [(name, ctypes.c_size_t) for name in _NAMES.split()]


_libc = ctypes.CDLL(None)
_libc.mallinfo2.restype = _Mallinfo


def of_process(pid):
    folder = Path("/proc", str(pid))
    status = dict(line.split(":", 1) for line in (folder / "status").read_text().splitlines())
    mappings = [line.split() for line in (folder / "maps").read_text().splitlines()]
    shared = (fields[0].split("-") for fields in mappings if fields[1].endswith("s"))
    return {
        "private RSS": int(status["RssAnon"].split()[0]) * 1024 / MIB,
        "shared memory": sum(int(end, 16) - int(start, 16) for start, end in shared) / MIB,
        "threads": int(status["Threads"]),
        "descriptors": len(os.listdir(folder / "fd")),
    }


def _fill_cache_of_numpy():
    """NumPy keeps 7 freed buffers of each size under 1 KiB. Once full, that cache cannot grow."""
    for size in range(1024):
        buffers = [np.empty(size, np.uint8) for _ in range(7)]
        buffers.clear()


def of_this_rank():
    """Garbage and the allocator's free pages are released first, since they are no leak."""
    sys._clear_type_cache()  # It keeps the names of up to 4,096 attribute lookups alive.
    gc.collect()
    _fill_cache_of_numpy()
    objects = gc.get_objects()
    counts = {
        "Python objects": len(objects),
        "tensors": sum(issubclass(type(x), torch.Tensor) for x in objects),
    }
    del objects
    counts["Python allocations"] = sys.getallocatedblocks()  # also numbers and strings
    _libc.malloc_trim(0)
    heap = _libc.mallinfo2()
    counts["heap in use"] = (heap.uordblks + heap.hblkhd) / 1024
    return of_process(os.getpid()) | counts


def daemon_pid():
    """The process at the other end of this rank's connection."""
    for link in Path("/proc/self/fd").iterdir():
        if not link.is_socket():
            continue
        with socket.fromfd(int(link.name), socket.AF_UNIX, socket.SOCK_STREAM) as connection:
            peer = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        pid, _, _ = struct.unpack("3i", peer)  # 0 for TCP
        if pid and Path(f"/proc/{pid}/comm").read_text().strip() == "seqsyncd":
            return pid
    raise RuntimeError("this rank has no connection to a daemon")
