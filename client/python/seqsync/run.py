"""Launches an elastic job with private daemons. Run it on every node, in place of torchrun.

A worker or daemon that is killed is restarted alone. A node other than node 0 may fail, and the
same command takes it into the job again.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import json
import math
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
_FORWARD_SECONDS = 0.5  # to learn whether a signal has gone to all processes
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
        self.options = options
        self.restarts = 0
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
        self.delivered: dict[int, float] = {}  # when a signal last went to all processes
        self.gone: set[int] = set()  # nodes whose failure has been reported
        self.asked = self.busy = time.monotonic()  # the daemon; when the job last may have run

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
        self._watch_run()
        self.nodes.leave()
        if self.status is not None:
            return self.status
        return 0 if self.succeeded or self.nodes.state.get("succeeded") else self.loss

    def _is_needed(self) -> bool:
        """Whether other nodes still need this one's daemon as their coordinator."""
        is_over = self.status is not None or self.nodes.state.get("succeeded")
        reports = self.nodes.reports(_GRACE_SECONDS if is_over else _OUTAGE_SECONDS)
        return not all(report.get("left") for report in reports)

    def _start(self, rank: int, late: bool) -> None:
        options = self.options
        prctl = ctypes.CDLL(None).prctl
        python = []
        if not options.no_python:
            python = [sys.executable, "-u"]
            if options.module:
                python.append("-m")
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
            self._end(128 + number, "", number, _FORWARD_SECONDS)
        else:
            self.signals.append((time.monotonic() + _FORWARD_SECONDS, number))

    def _end(
        self, status: int, why: str, number: int = signal.SIGTERM, grace: float = _GRACE_SECONDS
    ) -> None:
        if self.status is None:
            self.status = status
            at = time.monotonic() + grace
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
        if select.select([nodes.supervisor], [], [], _POLL_SECONDS)[0]:
            with nodes.supervisor.makefile("rb", buffering=0) as lines:
                news = json.loads(lines.readline() or '{"error": "its supervisor has died"}')
            if "signal" in news:
                self.delivered[news["signal"]] = time.monotonic()
            elif self.status is not None:
                time.sleep(_POLL_SECONDS)
            elif "error" in news:
                self._end(1, f"the daemon cannot run: {news['error']}")
            elif self._may_restart("the daemon has died"):
                nodes.restart_daemon(self.members)
            else:
                self._end(1, "this node leaves the job", grace=0)
        elif self.status is None and nodes.members != self.members:
            self.members = nodes.members
            _say("a node has returned; restarting the daemon with its new key")
            nodes.restart_daemon(self.members)

    def _watch_run(self) -> None:
        nodes = self.nodes
        nodes.report = {
            "node": nodes.rank,
            "status": self.status,
            "succeeded": self.succeeded,
            "early": len({*self.workers} - self.late),
        }
        if nodes.rank == 0:
            gone = {x["node"] for x in nodes.reports() if x.get("left") and x.get("status")}
            for node in gone - self.gone if self.status is None else ():
                _say(f"node {node} has left with an error; see its output, and start it again")
            self.gone = gone
            succeeded = any(report.get("succeeded") for report in [nodes.report, *nodes.reports()])
            nodes.state = {
                "ending": self.status is not None,
                "succeeded": succeeded,
                "in vain": self._in_vain(succeeded),
            }
        for rank in self.late & {*self.workers} & {*nodes.state.get("in vain", ())}:
            _say(f"the job is complete; ending rank {rank}, which came too late")
            self._send(worker := self.workers.pop(rank), signal.SIGKILL)
            worker.wait()
        if self.workers and (nodes.problem or (nodes.rank and nodes.state.get("ending"))):
            self._end(1, nodes.problem or "the launcher of node 0 is ending")

    def _jobs(self) -> list[dict[str, Any]]:
        """The jobs that this node's daemon knows, ended ones too. Empty if it does not answer."""
        command = [str(NATIVE / "bin" / "seqctl"), "--admin", self.admin, "-t", "1s", "jobs"]
        output = subprocess.run([*command, "--json"], capture_output=True).stdout
        return list(json.loads(output or "{}").get("jobs", []))

    def _in_vain(self, succeeded: bool) -> list[int]:
        """The ranks that wait to join although a worker has succeeded, only restarted ones are
        left, and no job has run for some seconds."""
        nodes = self.nodes
        now = time.monotonic()
        if not succeeded or any(
            x.get("early") for x in [nodes.report, *nodes.reports(_GRACE_SECONDS)]
        ):
            self.busy = now
            return []
        if now < self.asked + 1:
            return list(nodes.state.get("in vain", ()))
        self.asked = now
        jobs = self._jobs()
        if any(job["state"] == "running" for job in jobs):
            self.busy = now
        ranks = range(
            int(self.environment["WORLD_SIZE"]) if now > self.busy + _GRACE_SECONDS else 0
        )
        forming = [job["missing_ranks"] for job in jobs if job["state"] == "forming"]
        return [rank for missing in forming for rank in ranks if rank not in missing]

    def _watch_workers(self) -> None:
        for entry in [entry for entry in self.signals if entry[0] <= time.monotonic()]:
            self.signals.remove(entry)
            # The workers have it already, and a second one would interrupt their handler.
            since = 4 * _FORWARD_SECONDS + (_GRACE_SECONDS if entry[1] in _ENDING else 0)
            if entry[0] > self.delivered.get(entry[1], -math.inf) + since:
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
            elif any(not job["min_ranks"] for job in self._jobs()):
                self._end(status, f"rank {rank} {how}, and the job is not elastic")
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
