"""Opens the smaller groups on which SEQSYNC_SPLIT=auto may run the turns of a call.

Note [Smaller groups]
The ranks of the largest group still meet for each call and between its passes. Only the passes run
on a part of them, with a context of their own. So all parts have as many turns, and stay in step.
If the first passes fail on any part, the call begins again on a larger group.
"""

from __future__ import annotations

import copy

from seqsync.torch._core.context import Context
from seqsync.torch._sharded.lone_reads.reads import Reads


class SmallerGroup:
    """Holds the context of `size` consecutive ranks. All ranks of `parent` create it together."""

    def __init__(self, parent: Context, size: int) -> None:
        self._parent = parent.runtime
        self._parent_job = self._parent.jobs.current
        self.context = copy.copy(parent)
        self.context.cp_size = size
        self.runtime = self.context.runtime
        self.runtime.begin_attempt = self._parent.begin_attempt
        jobs = self.runtime.jobs
        jobs.name = f"{self._parent.jobs.name}.by{size}"
        if self._parent.jobs.world:  # The other groups would not come to open another.
            jobs.world = self._parent.jobs.world
        jobs.has_independent_groups = True
        jobs.survive_restarts()
        self.reads = Reads(self.context)

    def prepare(self) -> None:
        """Ends a step that has had no backward pass, or replaces a failed job. Collective."""
        if self._parent_job is not self._parent.jobs.current:  # Some ranks may have ended both.
            self._parent_job = self._parent.jobs.current
            self.runtime.jobs.current.session.close()
        self.runtime.revive()
        self.runtime.jobs.commit()
