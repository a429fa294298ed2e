"""Runs ranks for the tests of the torch.distributed backend.

A server imports a test module, and with it torch, once and forks the ranks of each test. Its two
daemons outlive the tests.
"""

import contextlib
import gc
import importlib
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import traceback
from pathlib import Path

from seqsync._library import NATIVE

TESTS = Path(__file__).parents[1]
SECONDS_MAX = 120
JOBS = itertools.count()
SKIPPED = 77  # the exit code of a rank that skips its test


class Ranks:
    def __init__(self, process, sockets):
        self.process = process
        self.sockets = sockets

    def ask(self, **request):
        print(json.dumps(request), file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())

    def query(self, function):
        """The result of `function()` in the server."""
        return self.ask(function=function)

    def run(self, function, nodes, *arguments):
        """Calls `function(rank, size, directory, *arguments)` on each rank; rank r is on daemon
        `nodes[r]`. Returns the exit codes and the output."""
        sockets = [self.sockets[node] for node in nodes]
        return self.ask(function=function, job=next(JOBS), sockets=sockets, arguments=arguments)


@contextlib.contextmanager
def daemons():
    """The sockets of two new daemons."""
    # The workers read a pipe of this process, so the daemons end when it is closed.
    reader, writer = os.pipe()
    hold = f'exec </proc/{os.getpid()}/fd/{reader}; echo "$SEQSYNC_SOCKET"; exec cat'
    command = [NATIVE / "bin" / "seqctl", "run", "-n2", "-w2", "--prefix=never", "sh", "-c", hold]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as run:
        try:
            yield sorted(run.stdout.readline().strip() for _ in range(2))
        finally:
            os.close(writer)
            os.close(reader)


@contextlib.contextmanager
def start(module, **variables):
    environment = {**os.environ, **variables}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    command = [sys.executable, "-m", __name__, module]
    with (
        daemons() as sockets,
        subprocess.Popen(command, cwd=TESTS, env=environment, **pipes) as server,
    ):
        yield Ranks(server, sockets)


def run_rank(module, request, rank, directory):
    """Ends at once, unless the function calls sys.exit() for a regular end of the interpreter."""
    gc.freeze()  # or the collector would copy every page of the server
    os.environ.update(SEQSYNC_SOCKET=request["sockets"][rank], SEQSYNC_JOB=f"test{request['job']}")
    log = os.open(directory / "output", os.O_WRONLY | os.O_APPEND)
    os.dup2(log, 1)
    os.dup2(log, 2)
    sys.stdout.reconfigure(line_buffering=True)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.alarm(SECONDS_MAX)
    try:
        function = getattr(module, request["function"])
        code = function(rank, len(request["sockets"]), directory, *request["arguments"])
    except SystemExit:
        gc.unfreeze()
        raise
    except BaseException:
        print(f"rank {rank}: {traceback.format_exc()}")
        code = 1
    os._exit(code or 0)


def serve(name):
    module = importlib.import_module(name)
    root = Path(tempfile.mkdtemp(prefix=f"seqsync-test-{os.getpid()}-"))
    for line in sys.stdin:
        request = json.loads(line)
        if "job" not in request:
            print(json.dumps(getattr(module, request["function"])()), flush=True)
            continue
        directory = root / str(request["job"])
        directory.mkdir()
        (directory / "output").touch()
        pids = []
        for rank in range(len(request["sockets"])):
            pids.append(os.fork())
            if pids[-1] == 0:
                run_rank(module, request, rank, directory)
        codes = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids]
        print(json.dumps([codes, (directory / "output").read_text()]), flush=True)
    shutil.rmtree(root)


if __name__ == "__main__":
    serve(sys.argv[1])
