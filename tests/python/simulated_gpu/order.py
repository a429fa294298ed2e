"""Checks that the ranks launch their collectives in one order, across all communicators.

    rank 0:  all_reduce(x, group=a); all_reduce(y, group=b)
    rank 1:  all_reduce(y, group=b); all_reduce(x, group=a)

NCCL may deadlock here, even with `async_op=True`. A simulated collective returns only when all its
ranks have launched it, so here it always would. The rank that closes such a cycle raises instead.

A message counts as a collective of its two ranks. A batch launches all its messages at once.
"""

import fcntl
import json
import os

# Names a file that the ranks share. Without it, a wrong order ends at the group's timeout.
VARIABLE = "SIMULATED_GPU_ORDER"


def own_rank():
    return int(os.environ["RANK"])


def launch(communicator, ranks, operation):
    """Records that this rank now waits for the other `ranks` of `communicator`."""
    launch_together({communicator: ranks}, operation)


def launch_together(ranks_by_name, operation):
    """Likewise for several collectives, all of which must end before this rank goes on."""
    if VARIABLE not in os.environ:
        return
    with open(os.environ[VARIABLE], "r+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        pending = json.loads(file.readline() or "{}")
        for name, ranks in ranks_by_name.items():
            new = {"name": f"{operation} of {name}", "arrived": [], "missing": list(ranks)}
            collective = pending.setdefault(name, new)
            collective["missing"].remove(own_rank())
            collective["arrived"].append(own_rank())
            if not collective["missing"]:
                del pending[name]
        _check(pending)
        file.seek(0)
        file.write(json.dumps(pending) + "\n")


def _check(pending):
    waits_for = {}  # each rank's missing ranks, with the collective that they miss
    for each in pending.values():
        for rank in each["arrived"]:
            waits_for.setdefault(rank, {}).update(dict.fromkeys(each["missing"], each["name"]))
    if cycle := _cycle(waits_for, [own_rank()]):
        pairs = zip(cycle, [*cycle[1:], cycle[0]], strict=True)
        places = "; ".join(f"rank {rank} is in {waits_for[rank][other]}" for rank, other in pairs)
        raise AssertionError(f"NCCL could deadlock, as the ranks' orders differ: {places}")


def _cycle(waits_for, path):
    """Extends `path`, in which each rank waits for the next, until the last waits for the first."""
    for rank in waits_for.get(path[-1], ()):
        if rank == path[0]:
            return path
        if cycle := _cycle(waits_for, [*path, rank]):
            return cycle
    return None
