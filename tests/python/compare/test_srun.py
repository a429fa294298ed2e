"""The guard misses tasks that a service starts, as Slurm's daemon does. So they must not run."""

import json
import os
import socketserver
import subprocess
import sys
import threading

import pytest

from compare.commands import contents

CLIENT = """
import json, os, socket, sys
link = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
link.sendall(json.dumps([sys.argv[2], dict(os.environ)]).encode() + b"\\n")
sys.stdout.write(link.makefile().read())
"""


@pytest.fixture
def as_task(place):
    """Returns the command that has this process start Python code. Its tasks must end."""
    tasks = []

    class Handler(socketserver.StreamRequestHandler):
        def handle(self):
            code, variables = json.loads(self.rfile.readline())
            options = {"env": variables, "cwd": place.folder}
            command = [sys.executable, "-c", code]
            tasks.append(subprocess.Popen(command, stderr=self.request, **options))
            tasks[-1].wait(60)

    def command_for(code):
        return sys.executable, "-c", CLIENT, str(server.server_address[1]), code

    with socketserver.TCPServer(("127.0.0.1", 0), Handler) as server:
        server.timeout = 60
        serving = threading.Thread(target=server.handle_request)
        serving.start()
        yield command_for
        serving.join()
    (task,) = tasks
    has_ended = task.poll() is not None
    task.kill()
    assert has_ended


def test_a_python_that_an_unknown_service_starts_runs_nothing(start, finish, out, as_task):
    before = contents(out)
    output = finish(start(*as_task("import os; os.system('rm -r out')")), 2)
    assert contents(out) == before
    assert "UNDECIDED: the plain run was stopped, since a service has started a process" in output


def test_such_a_python_runs_if_that_is_allowed(start, finish, out, as_task):
    finish(start(*as_task("open('out/log.txt', 'w')"), options=["--overwrite=/"]), 2)
    assert (out / "log.txt").read_text() == ""


@pytest.mark.parametrize(
    "command, status, cause",
    [
        (["srun", "python", "train.py"], 64, "srun has a service start its processes"),
        (["env", "srun", "python", "train.py"], 2, "it was about to start srun"),
        (["sh", "-c", "ssh node-2 python train.py"], 2, "it was about to start ssh"),
    ],
)
def test_the_client_of_a_service_does_not_start(start, finish, place, command, status, cause):
    for name in "srun", "ssh":
        (place.folder / name).write_text("#!/bin/sh\ntouch started\n")
        (place.folder / name).chmod(0o755)
    place.environment["PATH"] = f"{place.folder}{os.pathsep}{os.environ['PATH']}"
    output = finish(start(*command), status)
    assert cause in output and "srun -N1 -n1 seqsync-compare" in output
    assert not (place.folder / "started").exists()
