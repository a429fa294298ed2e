"""Launches an elastic job with private daemons. Run it on every node, in place of torchrun.

A worker or daemon that is killed is restarted alone. A node other than node 0 may fail, and the
same command takes it into the job again.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import json
import os
import select
import shutil
import signal
import subprocess
import sys
import time
from typing import Any

from seqsync import _launch
from seqsync._library import NATIVE
from seqsync._nodes import Nodes
from seqsync.errors import Error

_POLL_SECONDS = 0.1
_GRACE_SECONDS = 5  # for workers to report an error before they get SIGTERM
_KILL_SECONDS = 30  # from SIGTERM to SIGKILL, as in torchrun
_OUTAGE_SECONDS = 120  # that node 0 waits for silent nodes when it has no workers left
_PR_SET_PDEATHSIG = 1
_ENDING = signal.SIGTERM, signal.SIGINT, signal.SIGHUP


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="seqsync-run", description=__doc__, allow_abbrev=False)

    def add(name: str, default: Any, text: str) -> None:
        names = dict.fromkeys([f"--{name}", f"--{name.replace('-', '_')}"])
        parser.add_argument(*names, type=type(default), default=default, help=f"{text} ({default})")

    add("nnodes", "1", "number of nodes; the script's min_ranks says how many ranks must be left")
    add("node-rank", 0, "of this node; node 0 coordinates")
    add("nproc-per-node", "1", "workers on this node, or gpu for one on each GPU")
    add("master-addr", "127.0.0.1", "host of node 0")
    add("master-port", 29500, "a free port on node 0")
    add("max-restarts", 0, "of this node's workers and daemon, in all")
    kind = parser.add_mutually_exclusive_group()
    kind.add_argument("-m", "--module", action="store_true", help="run the script as python -m")
    kind.add_argument("--no-python", "--no_python", action="store_true", help="run any program")
    parser.add_argument("script")
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    if options.nproc_per_node == "gpu":
        import torch

        options.nproc_per_node = str(torch.cuda.device_count() or parser.error("there is no GPU"))
    for name in "nnodes", "nproc_per_node":
        if not (text := getattr(options, name)).isdecimal() or int(text) < 1:
            parser.error(f"--{name.replace('_', '-')} is {text}; it must be one number, 1 or more")
        setattr(options, name, int(text))
    if not 0 <= options.node_rank < options.nnodes:
        parser.error(f"--node-rank is {options.node_rank}; it must be 0 to {options.nnodes - 1}")
    if not 0 < options.master_port < 65536:
        parser.error(f"--master-port is {options.master_port}; it must be 1 to 65535")
    if options.max_restarts < 0:
        parser.error(f"--max-restarts is {options.max_restarts}; it must be 0 or more")
    if not options.module and not (shutil.which if options.no_python else os.path.exists)(
        options.script
    ):
        parser.error(f"cannot find {options.script}")
    return options


def _say(text: str) -> None:
    with contextlib.suppress(OSError):
        print(f"seqsync-run: {text}", file=sys.stderr, flush=True)


class _Launcher:
    """The workers of this node. `status` is the exit status, once the run is ending."""

    def __init__(self, options: argparse.Namespace, environment: dict[str, str]) -> None:
        self.options, self.restarts = options, 0
        self.nodes = nodes = Nodes(options.node_rank, options.nnodes, options.nproc_per_node)
        self.members = nodes.members  # that the daemon has
        self.first = sum(node["workers"] for node in self.members[: nodes.rank])
        self.admin = f"{nodes.own['directory']}/admin.sock"
        self.environment = {"OMP_NUM_THREADS": "1"} if options.nproc_per_node > 1 else {}
        self.environment |= environment | {
            "SEQSYNC_SOCKET": f"{nodes.own['directory']}/seqsync.sock",
            "SEQSYNC_ADMIN": self.admin,
            "SEQSYNC_JOB": environment.get("SEQSYNC_JOB") or "run",
            "WORLD_SIZE": str(sum(node["workers"] for node in self.members)),
            "LOCAL_WORLD_SIZE": str(options.nproc_per_node),
            "GROUP_RANK": str(nodes.rank),
            "TORCHELASTIC_USE_AGENT_STORE": str(options.nnodes > 1),
            "TORCHELASTIC_RESTART_COUNT": "0",
        }
        self.workers: dict[int, subprocess.Popen[bytes]] = {}  # by rank
        self.late: set[int] = set()  # ranks that started after the job had
        self.status: int | None = None
        self.loss = 0  # the status of a worker that stays away
        self.succeeded = False  # a worker has
        self.signals: list[tuple[float, int]] = []  # to send to the workers, and when
        self.asked = 0.0

    def run(self) -> int:
        for number in *_ENDING, signal.SIGUSR1, signal.SIGUSR2:
            if signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, lambda number, _: self._on_signal(number))
        for rank in range(self.first, self.first + self.options.nproc_per_node):
            self._start(rank, late=self.nodes.returned)
        while self.workers or self._is_needed():
            self._watch_daemon()
            self._watch_run()
            self._watch_workers()
        self._watch_run(now=True)
        self.nodes.leave()
        if self.status is not None:
            return self.status
        return 0 if self.succeeded or self.nodes.state.get("complete") else self.loss

    def _is_needed(self) -> bool:
        """Whether other nodes still need this one's daemon as their coordinator."""
        is_over = self.status is not None or self.nodes.state.get("complete")
        return self.nodes.has_others(_GRACE_SECONDS if is_over else _OUTAGE_SECONDS)

    def _start(self, rank: int, late: bool) -> None:
        options, prctl = self.options, ctypes.CDLL(None).prctl
        python = [] if options.no_python else [sys.executable, "-u", *["-m"] * options.module]
        self.late |= {rank} if late else set()
        self.workers[rank] = subprocess.Popen(
            [*python, options.script, *options.arguments],
            env=self.environment | {"RANK": str(rank), "LOCAL_RANK": str(rank - self.first)},
            start_new_session=True,
            # A rank must not outlive its launcher, whose successor starts that rank again.
            preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, signal.SIGKILL),
        )

    def _send(self, worker: subprocess.Popen[bytes], number: int) -> None:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(worker.pid, number)

    def _on_signal(self, number: int) -> None:
        if number in _ENDING and self.status is None:
            self._end(128 + number, "", number, 0)
        else:
            self.signals.append((0, number))

    def _end(
        self, status: int, why: str, number: int = signal.SIGTERM, grace: float = _GRACE_SECONDS
    ) -> None:
        if self.status is None:
            self.status, at = status, time.monotonic() + grace
            self.signals += [(at, number), (at + _KILL_SECONDS, signal.SIGKILL)]
            if why:
                _say(why)

    def _may_restart(self, what: str) -> bool:
        limit = self.options.max_restarts
        if self.restarts == limit:
            _say(f"{what}; no restart is left of --max-restarts {limit}")
            return False
        self.restarts += 1
        _say(f"{what}; restarting it ({self.restarts} of {limit})")
        return True

    def _watch_daemon(self) -> None:
        nodes = self.nodes
        if self.status is not None:
            time.sleep(_POLL_SECONDS)
        elif select.select([nodes.supervisor], [], [], _POLL_SECONDS)[0]:
            with nodes.supervisor.makefile("rb", buffering=0) as lines:
                news = json.loads(lines.readline() or '{"error": "its supervisor has died"}')
            if "error" in news:
                self._end(1, f"the daemon cannot run: {news['error']}")
            elif self._may_restart("the daemon has died"):
                nodes.restart_daemon(self.members)
            else:
                self._end(1, "this node leaves the job", grace=0)
        elif nodes.members != self.members:
            self.members = nodes.members
            _say("a node has returned; restarting the daemon with its new key")
            nodes.restart_daemon(self.members)

    def _watch_run(self, now: bool = False) -> None:
        """Node 0 tells when the job is complete, which ranks wait for it in vain, and its end."""
        nodes = self.nodes
        if nodes.rank == 0:
            nodes.state = nodes.state | {"ending": self.status is not None}
            has_exits = len(self.workers) < self.options.nproc_per_node or self.late
            if has_exits and (now or time.monotonic() > self.asked + 1):
                self.asked = time.monotonic()
                nodes.state = nodes.state | self._ask_daemon()
        if nodes.state.get("complete"):
            for rank in self.late & {*self.workers} & {*nodes.state["waiting"]}:
                _say(f"the job is complete; ending rank {rank}, which came too late")
                self._send(worker := self.workers.pop(rank), signal.SIGKILL)
                worker.wait()
        elif self.workers and (nodes.problem or (nodes.rank and nodes.state.get("ending"))):
            self._end(1, nodes.problem or "the launcher of node 0 is ending")

    def _ask_daemon(self) -> dict[str, Any]:
        command = [str(NATIVE / "bin" / "seqctl"), "--admin", self.admin, "-t", "1s", "jobs"]
        output = subprocess.run([*command, "--json"], capture_output=True).stdout
        jobs = [job for job in json.loads(output or "{}").get("jobs", []) if job["min_ranks"]]
        states = {job["state"] for job in jobs}
        if "ended" not in states or "running" in states:
            return {}
        ranks = range(int(self.environment["WORLD_SIZE"]))
        forming = [job["missing_ranks"] for job in jobs if job["state"] == "forming"]
        return {"complete": True, "waiting": [r for x in forming for r in ranks if r not in x]}

    def _watch_workers(self) -> None:
        for entry in [entry for entry in self.signals if entry[0] <= time.monotonic()]:
            self.signals.remove(entry)
            for worker in self.workers.values():
                self._send(worker, entry[1])
        for rank, worker in list(self.workers.items()):
            if (code := worker.poll()) is None:
                continue
            del self.workers[rank]
            self.succeeded |= code == 0
            if code == 0 or self.status is not None:
                continue
            self._send(worker, signal.SIGKILL)  # A wrapper script may leave its program behind.
            status = 128 - code if code < 0 else code
            how = f"was killed by signal {-code}" if code < 0 else f"has exited with status {code}"
            if not 128 < status < 128 + signal.NSIG or status == 128 + signal.SIGINT:
                self._end(status, f"rank {rank} {how}")
            elif self._may_restart(f"rank {rank} {how}"):
                self._start(rank, late=True)
            else:
                self.loss = status


def main() -> None:
    """The command `seqsync-run`."""
    options = _parse()
    for name in "TORCHELASTIC_USE_AGENT_STORE", "SEQSYNC_RANK", "SEQSYNC_WORLD_SIZE":
        os.environ.pop(name, None)
    os.environ.update(MASTER_ADDR=options.master_addr, MASTER_PORT=str(options.master_port))
    environment = dict(os.environ)
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # or a lost store prints a stack trace
    try:
        status = _Launcher(options, environment).run()
    except (Error, OSError, RuntimeError) as error:
        _say(str(error).partition("\n")[0] if type(error) is RuntimeError else str(error))
        status = 1
    except KeyboardInterrupt:
        status = 128 + signal.SIGINT
    _launch.release()
    os._exit(status)  # The thread that uses the store may be inside PyTorch.


if __name__ == "__main__":
    main()
