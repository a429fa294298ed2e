"""Checks that the ranks launch their collectives in one order, across all communicators.

    rank 0:  all_reduce(x, group=a); all_reduce(y, group=b)
    rank 1:  all_reduce(y, group=b); all_reduce(x, group=a)

NCCL may deadlock here, even with `async_op=True`. A simulated collective returns only when all its
ranks have launched it, so here it always would. The rank that closes such a cycle raises instead.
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
    if VARIABLE not in os.environ:
        return
    with open(os.environ[VARIABLE], "r+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        pending = json.loads(file.readline() or "{}")
        new = {"name": f"{operation} of {communicator}", "arrived": [], "missing": list(ranks)}
        collective = pending.setdefault(communicator, new)
        collective["missing"].remove(own_rank())
        collective["arrived"].append(own_rank())
        if not collective["missing"]:
            del pending[communicator]
        _check(pending)
        file.seek(0)
        file.write(json.dumps(pending) + "\n")


def _check(pending):
    waits_in = {rank: each for each in pending.values() for rank in each["arrived"]}
    if cycle := _cycle(waits_in, [own_rank()]):
        places = "; ".join(f"rank {rank} is in {waits_in[rank]['name']}" for rank in cycle)
        raise AssertionError(f"NCCL could deadlock, as the ranks' orders differ: {places}")


def _cycle(waits_in, path):
    """Extends `path`, in which each rank waits for the next, until the last waits for the first."""
    if path[-1] not in waits_in:
        return None
    for rank in waits_in[path[-1]]["missing"]:
        if rank == path[0]:
            return path
        if cycle := _cycle(waits_in, [*path, rank]):
            return cycle
    return None
