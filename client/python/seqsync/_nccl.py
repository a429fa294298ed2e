"""The variables of NCCL that seqsync sets, unless the user or an administrator has.

NCCL reads each only once. It takes the environment first, and then its configuration files.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

_SYSTEM_FILE = "/etc/nccl.conf"
_ASYNC_ALLOCATOR = "cudaMallocAsync"
# Like that one, it can free the memory of any large tensor for one of another size.
_NATIVE_ALLOCATOR = "native,max_split_size_mb:128"


def _is_configured(name: str) -> bool:
    own_file = os.environ.get("NCCL_CONF_FILE") or os.path.expanduser("~/.nccl.conf")
    return name in os.environ or any(_is_in_file(name, x) for x in (own_file, _SYSTEM_FILE))


def _is_in_file(name: str, path: str) -> bool:
    """Like NCCL, it allows no spaces around the name, and skips a file that it cannot read."""
    try:
        with open(path, "rb") as lines:
            return any(line.startswith(f"{name}=".encode()) for line in lines)
    except OSError:
        return False


def order_launches() -> None:
    """Has the GPU run the collectives of all communicators in the order of their launches.

    Those of seqsync and of the script could otherwise wait for each other. This must precede the
    script's first use of NCCL.
    """
    if not _is_configured("NCCL_LAUNCH_ORDER_IMPLICIT"):
        os.environ["NCCL_LAUNCH_ORDER_IMPLICIT"] = "1"


def survive_lost_ranks() -> None:
    """Has PyTorch only abort a communicator after an error of NCCL, and not the whole process."""
    os.environ.setdefault("TORCH_NCCL_ASYNC_ERROR_HANDLING", "2")


def asks_for_async_allocator(name: str, value: str) -> bool:
    return name in ("PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_ALLOC_CONF") and _ASYNC_ALLOCATOR in value


def avoid_async_allocator(name: str, value: str) -> None:
    """Follows the setting of a variable, and keeps PyTorch from choosing cudaMallocAsync.

    With that allocator, PyTorch 2.16 aborts the process as it opens a communicator.
    """
    if asks_for_async_allocator(name, value):
        os.putenv(name, value.replace(_ASYNC_ALLOCATOR, _NATIVE_ALLOCATOR))


@contextlib.contextmanager
def on_loopback() -> Iterator[None]:
    """Keeps the sockets of all communicators within this host, if the block opens the first one.

    Child processes may need the network, so the variable is gone after the block.
    """
    name = "NCCL_SOCKET_IFNAME"
    if _is_configured(name):
        yield
        return
    os.putenv(name, "lo")  # Another thread may copy `os.environ` meanwhile.
    try:
        yield
    finally:
        os.unsetenv(name)
