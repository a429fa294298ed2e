"""Owns one helper of SEQSYNC_SPLIT=single. A program that helpers.py starts.

A helper must not be a child of the script, whose `os.wait()` would then never return. So this
program detaches itself, and starts the helper as its own child.

Standard input is a socket to the script. One JSON line brings the helper's command, and one
returns its exit status. The helper is killed when the script closes that socket, as by its death.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import threading


def kill_at_end(script: socket.socket, helper: subprocess.Popen[bytes]) -> None:
    with contextlib.suppress(OSError):
        script.recv(1)
    helper.kill()


def main() -> None:
    started, starting = os.pipe()
    if os.fork():  # The script waits for this process, which ends once the helper runs.
        os.close(starting)
        os.read(started, 1)
        os._exit(0)
    script = socket.socket(fileno=0)
    with script.makefile("rb") as lines:
        command, descriptors = json.loads(lines.readline())
    helper = subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=descriptors)
    for descriptor in *descriptors, started, starting:
        os.close(descriptor)
    threading.Thread(target=kill_at_end, args=[script, helper], daemon=True).start()
    with contextlib.suppress(OSError):
        script.sendall(b"%d\n" % helper.wait())
    os._exit(0)


if __name__ == "__main__":
    main()
