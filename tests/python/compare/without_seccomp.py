"""Runs a command for which the system call seccomp fails, as it does in some containers.

without_seccomp.py COMMAND ...
"""

import errno
import os
import platform
import sys

from seqsync.compare._guard import seccomp

RET_ERRNO = 0x50000

machine = seccomp._MACHINES[platform.machine()]
seccomp._RET_USER_NOTIF = RET_ERRNO | errno.ENOSYS  # The filter fails a call, and does not hold it.
seccomp._install(machine._replace(calls={machine.seccomp: "seccomp"}), flags=0)
os.execvp(sys.argv[1], sys.argv[1:])
