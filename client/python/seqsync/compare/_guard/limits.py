"""Says where the guard cannot protect files. There a command runs only with `--overwrite /`.

The filter passes only from parent to child. So it misses each process that a service starts, on
this node or another.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from seqsync.compare._guard import seccomp

# These programs have a service start their command.
SERVICE_CLIENTS = frozenset(
    "srun sbatch qsub bsub blaunch jsrun pbsdsh ssh rsh pdsh docker kubectl systemd-run".split()
)
UNGUARDED = "seqsync-compare cannot protect your files from a process"  # as that process says
# The remedies go into the report, and so have no path.
WITHOUT_PROTECTION = (
    "give the command a new output folder, and turn the protection off with --overwrite for the "
    "root folder"
)
REMEDY = (
    "Run the tool inside the job or the container, as in `srun -N1 -n1 seqsync-compare ...`. "
    f"Or {WITHOUT_PROTECTION}"
)


def why_unguarded(command: Sequence[str]) -> str | None:
    """Returns a cause that is known before any run, and its remedy."""
    if (program := os.path.basename(command[0])) in SERVICE_CLIENTS:
        return f"{program} has a service start its processes. {REMEDY}"
    try:
        with ThreadPoolExecutor(1) as thread:  # A filter can never be taken off a thread.
            thread.submit(seccomp.Listener).result().close()
    except OSError as error:
        cause = f"this system lacks the seccomp notifications of Linux 5.5 ({error.strerror})"
        return f"{cause}. To run the command anyway, {WITHOUT_PROTECTION}"
    return None


def exit_unless_filtered() -> None:
    """Ends a Python that an unknown service has started for the command, before its script."""
    if not seccomp.is_filtered():
        cause = f"that a service has started on {os.uname().nodename}"
        print(f"{UNGUARDED} {cause}. {REMEDY}.", file=sys.stderr, flush=True)
        os._exit(1)  # Python would report an exception from a .pth file, and run the script.
