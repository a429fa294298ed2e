"""Lets ranks that share a GPU use NCCL, and so take the route of a job with a GPU for each.

NCCL refuses two ranks on one GPU of one host. So each process names itself as a host of its own,
and NCCL connects them through loopback. seqsync would stage such ranks' tensors in CPU memory.
"""

import os

from seqsync._patching import after_import


def name_host():
    os.environ["NCCL_HOSTID"] = f"process-{os.getpid()}"


def allow_shared_gpus(communicator):
    new_backend = communicator._new_backend

    def on_own_host(*arguments):
        name_host()  # A helper has taken on the script's variables.
        return new_backend(*arguments)

    communicator._new_backend = on_own_host
    communicator._why_not = lambda *_: None


name_host()
os.register_at_fork(after_in_child=name_host)
os.environ.update(NCCL_SOCKET_IFNAME="lo", NCCL_IB_DISABLE="1", GLOO_SOCKET_IFNAME="lo")
after_import("seqsync.torch._transport.communicator", allow_shared_gpus)
