"""Files are also safe from tasks that a service starts for the command, as Slurm's daemon does."""

import json
import socketserver
import subprocess
import sys
import threading

import pytest

from compare.commands import contents
from seqsync.compare._guard.srun import why_unguarded
from seqsync.compare.probe import GUARD_VARIABLE

CLIENT = """
import json, os, socket, sys
link = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
link.sendall(json.dumps([sys.argv[2], dict(os.environ)]).encode() + b"\\n")
sys.stdout.write(link.makefile().read())
"""


@pytest.fixture
def as_task(place):
    """Returns the command that has this process start Python code. Its tasks must end."""
    changed_variables = {}
    tasks = []

    class Handler(socketserver.StreamRequestHandler):
        def handle(self):
            code, variables = json.loads(self.rfile.readline())
            options = {"env": variables | changed_variables, "cwd": place.folder}
            command = [sys.executable, "-c", code]
            tasks.append(subprocess.Popen(command, stderr=self.request, **options))
            tasks[-1].wait(60)

    def command_for(code, **variables):
        changed_variables.update(variables)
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


def test_a_task_is_stopped_before_it_harms_a_file(start, finish, out, as_task):
    before = contents(out)
    output = finish(start(*as_task("open('out/log.txt', 'w'); open('out/last.pt', 'w')")), 2)
    assert contents(out) == before
    assert "stopped before it could overwrite" in output and "not from other native code" in output


def test_a_task_on_another_node_runs_nothing(start, finish, out, as_task):
    before = contents(out)
    command = as_task("open('out/new', 'w')", **{GUARD_VARIABLE: "of-another-node"})
    assert "cannot protect your files from a process on" in finish(start(*command), 2)
    assert contents(out) == before


@pytest.mark.parametrize(
    "words, reason",
    [
        ("-n 2 -J test --cpu-bind=none python train.py", None),
        ("-l torchrun train.py", None),
        ("--export=ALL,A=1 python train.py --export onnx", None),
        ("--export NONE python train.py", "does not export"),
        ("-n2 bash train.sh python", "no program of a Python"),
        ("-l /bin/sh python", "no program of a Python"),
    ],
)
def test_which_commands_of_srun_can_be_guarded(words, reason):
    found = why_unguarded(["srun", *words.split()])
    assert reason in found if reason else found is None


def test_srun_is_found_behind_a_program_that_runs_it():
    assert why_unguarded("salloc -N1 srun bash train.sh".split())
    assert why_unguarded("timeout 1h /usr/bin/srun --export=NONE python train.py".split())
    assert not why_unguarded("env A=1 srun python train.py".split())
    assert not why_unguarded("python train.py --name srun".split())
