"""Names this attempt of a job, since torchrun may keep its store over a restart.

Each node counts its restarts alone. So the ranks agree on a random name as they create their
process group, which is the last moment at which all are sure to come.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from seqsync._launching.rendezvous import distributed, group_store, innermost
from seqsync._launching.same_variable import VariableCheck

name = ""  # It stays empty if the store ends with the ranks.


def init_process_group(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Wraps PyTorch's function."""
    global name
    result = original(*args, **kwargs)
    name = ""
    if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True" and (dist := distributed()):
        store = innermost(group_store(dist.get_world_size()))
        if isinstance(store, dist.TCPStore) and dist.get_backend() != "fake":
            name = VariableCheck("SEQSYNC_SPLIT", dist).run_id()
    return result
