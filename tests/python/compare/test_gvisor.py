"""The split run can start its daemon under an older gVisor, whose /proc lacks several files."""

import itertools
import os
from pathlib import Path

from seqsync._launching import supervisor
from seqsync._launching.launch import DaemonLaunch


def test_two_ranks_find_that_they_share_a_node(monkeypatch):
    def missing(path):
        raise FileNotFoundError(path)

    numbers = itertools.count()
    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_text", missing)
        patch.setattr(os.path, "islink", lambda path: not path.endswith("/mnt"))
        patch.setattr(os, "readlink", lambda path: f"net:[{next(numbers)}]")
        first, second = (DaemonLaunch(0, 1, None, 1).describe()["node"] for _ in range(2))
        mark = supervisor.lock_mark()
    assert first == second
    assert os.uname().nodename in first and os.uname().nodename in mark
