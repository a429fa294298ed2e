"""Decides which of a model's queues are restored after a pass.

The items of a `queue.Queue` are saved with the other state, so only the owner keeps what its pass
has put there. They are not sent, since they may be this rank's buffers. If a result depends on
items that differ between the ranks, operands.py raises.

A queue is left alone where restoring it could break a right run:

- Another thread may use it, and would lose items.
- A pass has shortened it. Its graph may still need a buffer from that pool.
- A pass has put large tensors into it. The owner would keep those activations in other turns.
- A pass has set up a lock or a stream beside it. That is not undone, so no later pass would fill
  the queue again.
"""

from __future__ import annotations

import queue
import sys
import threading
from typing import Any

from seqsync import _packages
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._models.outputs import LARGE_BYTES
from seqsync.torch._models.sending import contents
from seqsync.torch._split.state import other_threads

# Their threads, such as those of a data loader or a progress bar, use only their own queues.
_WITH_OWN_QUEUES = (_packages.PROCESS_OBJECTS - {"seqsync"}) | {"tensorboard", "tensorboardX"}


def can_be_saved(x: object) -> bool:
    is_known = type(x) in (queue.Queue, queue.LifoQueue)
    return is_known and not may_be_shared(threading.current_thread())


def may_be_shared(caller: threading.Thread) -> bool:
    """Returns whether a thread beside the model's `caller` may use a queue of the script."""
    return not all(x is caller or _has_own_queues(x) for x in other_threads.of_script())


def _has_own_queues(thread: threading.Thread) -> bool:
    if isinstance(thread, threading._DummyThread):  # a native thread, such as autograd's for a GPU
        return True
    work = getattr(thread, "_target", None) or thread.run
    module = str(getattr(work, "__module__", ""))
    if module == "multiprocessing.queues":
        return True
    file = str(getattr(sys.modules.get(module), "__file__", ""))
    return _packages.package_of(module) in _WITH_OWN_QUEUES and _packages.is_installed(file)


def is_working_memory(x: queue.Queue[Any], saved: list[Any]) -> bool:
    """Returns whether a pass has used `x` as a pool of buffers or as a store of activations."""
    items = contents.read(x)
    if len(items) < len(saved):
        return True
    added = tensors_of([items[len(saved) :]]).values()
    return any(tensor.nbytes >= LARGE_BYTES for tensor in added)
