"""Checks the noise that a kernel from outside PyTorch draws on GPUs of different models.

`_core/gpu/unlike_gpus.py` sees only PyTorch's own random kernels. Any other shows itself by moving
the GPU's generator, and the ranks then compare what it has computed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from seqsync.torch._core import streams
from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import is_bypassed, refuse, running, source_line
from seqsync.torch._sharded.operators import tensors_in
from seqsync.torch._sharded.tensor import Sharded
from seqsync.torch._transport.memory import checksums

T = TypeVar("T")


def run_alike(name: str, run: Callable[[], T], arguments: object) -> T:
    """Returns `run()`, which runs the kernel `name` on whole `arguments` and may write to them."""
    call = running.call
    if call is None or not call.unlike_gpus or running.script_hook or is_bypassed():
        return run()
    device = streams.device_of(call.runtime.device)
    before = streams.torch_digests(device)[-1]
    result = run()
    if streams.torch_digests(device)[-1] != before:
        tensors = [x for x in tensors_in([arguments, result], []) if type(x) is not Sharded]
        if call.group.compare(noise=compat.unrecorded(checksums)(tensors)):
            refuse(
                f"{name} at {source_line()} draws other noise on each of {call.unlike_gpus.names}",
                "give each group of ranks GPUs of one model",
            )
    return result
