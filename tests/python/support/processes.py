"""Real processes for the tests of errors, launching and the package."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import sys
import tempfile
import textwrap
import time
from pathlib import Path

import pytest

import seqsync
from seqsync._library import NATIVE

DEADLINE = 180
SEQCTL = str(NATIVE / "bin" / "seqctl")
TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]

# The start of every worker. `Files` is a store that spares the workers the import of torch.
PRELUDE = """
import ctypes, os, signal, sys, threading
from pathlib import Path
import seqsync
from seqsync import _c
from seqsync._session import Session

RANK = int(os.environ.get("RANK", 0))
HERE = Path(__file__).parent

def total(session, value=1):
    number = ctypes.c_int64(value)
    session.call("all_reduce", session, ctypes.byref(number), 1, _c.I64, _c.SUM)
    return number.value

def large_total(session, count=300_000):
    numbers = (ctypes.c_int64 * count)()
    numbers[-1] = 1
    session.call("all_reduce_among", session, None, numbers, numbers, count, _c.I64, _c.SUM)
    return numbers[-1]

def say(*words):
    os.write(1, (" ".join(map(str, words)) + "\\n").encode())

class Files:
    def path(self, key):
        return HERE / key.replace("/", "+")
    def set(self, key, value):
        (HERE / f"new{os.getpid()}").write_text(value)
        (HERE / f"new{os.getpid()}").replace(self.path(key))
    def get(self, key):
        return self.path(key).read_bytes()
    def check(self, keys):
        return all(self.path(key).exists() for key in keys)
"""


class Place:
    """Starts processes with a TMPDIR of their own, and checks that they leave nothing behind."""

    def __init__(self) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="seqsync-py-")
        self.folder = Path(self._folder.name)
        self.tmp = self.folder / "tmp"
        self.tmp.mkdir()
        self.started: list[subprocess.Popen] = []
        hidden = ("SEQSYNC_", "MASTER_", "RANK", "WORLD_SIZE", "OMP_", "OPENBLAS_", "XDG_RUNTIME")
        self.environment = {k: v for k, v in os.environ.items() if not k.startswith(hidden)}
        self.environment["TMPDIR"] = str(self.tmp)
        self.environment["PYTHONPATH"] = str(Path(seqsync.__file__).absolute().parent.parent)

    def script(self, body: str) -> str:
        path = self.folder / f"worker{len(self.started)}.py"
        path.write_text(PRELUDE + textwrap.dedent(body))
        return str(path)

    def start(self, *command: object, **variables: object) -> subprocess.Popen:
        process = subprocess.Popen(
            [str(word) for word in command],
            env=self.environment | {k: str(v) for k, v in variables.items()},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            bufsize=0,
            cwd=self.folder,
            # A shell ignores SIGINT in what it starts in the background.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )
        self.started.append(process)
        return process

    def python(self, body: str, **variables: object) -> subprocess.Popen:
        return self.start(sys.executable, self.script(body), **variables)

    def ranks(self, body: str, nodes: list[int], **variables: object) -> list[subprocess.Popen]:
        """One process per entry of `nodes`. Ranks with equal entries share a private daemon."""
        script = self.script(body)
        variables["WORLD_SIZE"] = len(nodes)
        return [
            self.start(sys.executable, script, RANK=rank, GROUP_RANK=node, **variables)
            for rank, node in enumerate(nodes)
        ]

    def seqctl(self, body: str, nodes: int, workers: int, **variables: object) -> subprocess.Popen:
        run = [SEQCTL, "run", "-q", "-n", nodes, "-w", workers, "--"]
        return self.start(*run, sys.executable, self.script(body), **variables)

    def processes(self, name: str = "") -> list[int]:
        """The living processes that descend from this place and have `name` in their command."""
        found = []
        for entry in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                command = (entry / "cmdline").read_bytes()
                if name.encode() in command and (
                    f"{self.tmp}/".encode() in command  # Only root reads a daemon's environment.
                    or (entry / "cwd").readlink() == self.folder  # A fork has its server's.
                    or f"TMPDIR={self.tmp}\0".encode() in (entry / "environ").read_bytes()
                ):
                    found.append(int(entry.name))
        return found

    def wait_for_end(self, name: str = "") -> None:
        """Waits until `processes(name)` is empty."""
        while pids := self.processes(name):
            with contextlib.suppress(ProcessLookupError), open(os.pidfd_open(pids[0])) as ended:
                assert select.select([ended], [], [], DEADLINE)[0], f"{pids} do not end"

    def close(self) -> None:
        try:
            assert all(process.poll() is not None for process in self.started)
            self.wait_for_end()
            assert all(path.suffix == ".log" for path in self.tmp.glob("seqsync*"))  # of failures
        finally:
            for pid in self.processes():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            for process in self.started:
                with process:
                    process.kill()
            self._folder.cleanup()


def ip(host: list[str], commands: str) -> None:
    subprocess.run([*host, "ip", "-batch", "-"], input=commands.encode(), check=True)


@contextlib.contextmanager
def network(count: int):
    """A switch, whose ports are port1 and so on, and hosts from 10.77.0.1 on. Each is a network
    namespace, given as the command prefix that enters it."""
    hold = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with contextlib.ExitStack() as stack:
        holders = [stack.enter_context(subprocess.Popen(hold, **pipes)) for _ in range(count + 1)]
        if not all(holder.stdout.readline() for holder in holders):
            why = holders[0].stderr.read().decode().strip()
            pytest.skip(f"cannot make network namespaces: {why}")
        switch, *hosts = [["nsenter", "--net", "--target", str(x.pid)] for x in holders]
        ip(switch, "link add hub type bridge\nlink set hub up\n")
        for n, host in enumerate(hosts, 1):
            link = f"link add port{n} type veth peer name wire netns {host[-1]}"
            ip(switch, f"{link}\nlink set port{n} master hub up\n")
            ip(host, f"addr add 10.77.0.{n}/24 dev wire\nlink set wire up\nlink set lo up\n")
        yield switch, hosts


def until(condition, what: str):
    """Polls for a state that no descriptor signals."""
    deadline = time.monotonic() + DEADLINE
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.05)
    return result


def line(process: subprocess.Popen) -> str:
    assert select.select([process.stdout], [], [], DEADLINE)[0], "no line came"
    text = process.stdout.readline().decode()
    assert text, process.communicate(timeout=DEADLINE)[1].decode()
    return text.strip()


def finish(process: subprocess.Popen, status: int = 0) -> tuple[str, str]:
    """Closes standard input, waits for the end and returns both outputs."""
    out, err = (data.decode(errors="replace") for data in process.communicate(timeout=DEADLINE))
    assert process.returncode == status, out + err
    return out, err


def wait_until_blocked(process: subprocess.Popen) -> None:
    """Polls, because no descriptor signals that a process has gone to sleep."""
    stat = Path(f"/proc/{process.pid}/stat")
    deadline = time.monotonic() + DEADLINE
    while stat.read_text().rpartition(") ")[2][0] != "S":
        assert time.monotonic() < deadline, "the process does not block"
        time.sleep(0.01)
