"""The variables of NCCL that seqsync sets, unless the user has. NCCL reads each only once."""

from __future__ import annotations

import os


def order_launches() -> None:
    """Has the GPU run the collectives of all communicators in the order of their launches.

    Those of seqsync and of the script could otherwise wait for each other. This must precede the
    script's first use of NCCL.
    """
    os.environ.setdefault("NCCL_LAUNCH_ORDER_IMPLICIT", "1")


def survive_lost_ranks() -> None:
    """Has PyTorch only abort a communicator after an error of NCCL, and not the whole process."""
    os.environ.setdefault("TORCH_NCCL_ASYNC_ERROR_HANDLING", "2")


def listen_on_loopback() -> None:
    """Keeps NCCL's sockets within this host, for every communicator of the process."""
    os.environ.setdefault("NCCL_SOCKET_IFNAME", "lo")
