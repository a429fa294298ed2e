"""Opens the subgroups of ranks that compute calls together. Each has a context and a job."""

from __future__ import annotations

import contextlib
import copy

from seqsync.errors import warn
from seqsync.torch._core.context import Context
from seqsync.torch._modes.separate.plan import subgroups_of
from seqsync.torch._sharded.lone_reads.reads import Reads

# A daemon admits 400 jobs of one user, and with the device transport a subgroup has two.
SUBGROUPS_MAX = 128


class Subgroup:
    """A subgroup is a range of consecutive ranks that compute calls together.

    Its context only splits calls. The context of all ranks averages the gradients.
    """

    def __init__(self, parent: Context, ranks: range, name: str) -> None:
        self.ranks = ranks
        self.context = copy.copy(parent)  # without a process group, which stays the script's
        self.context.average_gradients = False
        self.context.wire_format = "f32"
        runtime = self.context.runtime
        runtime.jobs.subgroup = ranks
        runtime.jobs.name = name
        self.reads = Reads(self.context)
        self.group = runtime.group  # collective
        self.call_count = 0


class Subgroups:
    """Opens each subgroup of a model when a plan first uses it, and on GPUs before training."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._admitted: set[range] = set()  # equal on all ranks
        self._open: dict[range, Subgroup] = {}  # those that have this rank
        self._generation = 0
        self._has_communicators = False
        # What backward passes have changed in the model, and must undo even if they raise.
        self.after_backward = contextlib.ExitStack()

    def admit(self, planned: list[range]) -> list[range]:
        """Returns the plan. A call stays with its owner if its subgroup is one too many."""
        admitted = list(planned)
        for owner, ranks in enumerate(planned):
            if len(ranks) == 1 or ranks in self._admitted:
                continue
            if len(self._admitted) < SUBGROUPS_MAX:
                self._admitted.add(ranks)
            else:
                warn(
                    f"some long calls run unsplit, since a model has at most {SUBGROUPS_MAX} groups"
                )
                admitted[owner] = range(owner, owner + 1)
        return admitted

    def open(self, ranks: range) -> Subgroup:
        """Returns the subgroup of `ranks`. Collective among them."""
        if ranks not in self._open:
            model = self._context.runtime.jobs.name
            name = f"{model}.ranks{ranks[0]}-{ranks[-1]}.{self._generation}"
            self._open[ranks] = Subgroup(self._context, ranks, name)
        return self._open[ranks]

    def open_communicators(self) -> None:
        """Opens the communicators of all subgroups in advance. Collective.

        NCCL thus takes its memory before the model does. After hours of training, none may be left.
        A job has one subgroup less than it has ranks. If those are too many, none opens here.
        """
        runtime = self._context.runtime
        if self._has_communicators:
            return
        device = runtime.device
        group = runtime.group
        if device.type != "cuda" or group.size - 1 > SUBGROUPS_MAX:
            return
        self._has_communicators = True
        if group.transport.serves(device):
            for ranks in subgroups_of(group.rank, group.size):
                self.open(ranks).group.transport.open_communicators(device)

    def prepare(self) -> None:
        """Ends the steps that have had no backward pass, which would time out. Collective."""
        has_ended = self._context.runtime.jobs.current.session.closed
        for subgroup in self._open.values():
            jobs = subgroup.context.runtime.jobs
            if has_ended:
                jobs.current.session.close()
            else:
                jobs.commit()
        if has_ended:  # after an error, ranks may differ in the subgroups that they have opened
            self._open = {}
            self._generation += 1

    def abort(self, cause: BaseException) -> None:
        """Ends all jobs of this rank, so that no other waits for it."""
        for subgroup in self._open.values():
            subgroup.context.runtime.jobs.abort(cause)
        self._context.runtime.jobs.abort(cause)
