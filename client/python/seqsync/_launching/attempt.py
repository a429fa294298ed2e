"""Names this attempt of a job, since torchrun may keep its store over a restart.

Each node counts its restarts alone. So the ranks agree on a random name as they create their
process group, which is the last moment at which all are sure to come.

A rank's child inherits that rank's variables, and may create the process group too. If NCCL starts
lazily, it can do so alone. So it waits for nobody, and derives its name from that of its parent.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Callable
from typing import Any

from seqsync._launching.rendezvous import distributed, group_store, innermost
from seqsync._launching.same_variable import VariableCheck

# A rank tells its children its process ID, its job's port and size, its rank, and the name.
_VARIABLE = "_SEQSYNC_ATTEMPT"

name = ""  # For a rank, it stays empty if the store ends with the ranks.
_is_lone_child = False


def init_process_group(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Wraps PyTorch's function."""
    global name, _is_lone_child
    # After the call, this would load functions that keep the group alive as a default argument.
    importlib.import_module("seqsync.torch._internals.compat")
    result = original(*args, **kwargs)
    name = ""
    _is_lone_child = False
    dist = distributed()
    store = dist and _store(dist)
    if not (dist and isinstance(store, dist.TCPStore)) or dist.get_backend() == "fake":
        return result
    job = f"{store.port}/{dist.get_world_size()}/{dist.get_rank()}"
    pid, _, inherited = os.environ.get(_VARIABLE, "").partition(" ")
    parents_job, _, parents_name = inherited.partition(" ")
    if parents_job == job and pid != str(os.getpid()):
        number = store.add(f"seqsync/{parents_name}/children of {dist.get_rank()}", 1)
        name = f"{parents_name}/child {number}"
        _is_lone_child = store.add(f"seqsync/{name}", 1) < dist.get_world_size()
        return result
    if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True":
        name = VariableCheck("SEQSYNC_SPLIT", dist).run_id()
    os.environ[_VARIABLE] = f"{os.getpid()} {job} {name}"
    return result


def is_lone_child() -> bool:
    """Returns whether this is a rank's child, and some other rank has not started such a child."""
    global _is_lone_child
    if _is_lone_child and (dist := distributed()):
        _is_lone_child = _store(dist).add(f"seqsync/{name}", 0) < dist.get_world_size()
    return _is_lone_child


def _store(dist: Any) -> Any:
    return innermost(group_store(dist.get_world_size()))
