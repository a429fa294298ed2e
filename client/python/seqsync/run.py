"""Launches an elastic job with private daemons. Run it on every node, in place of torchrun.

A worker or daemon that is killed is restarted alone. A node other than node 0 may fail, and the
same command takes it into the job again.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import hashlib
import json
import math
import os
import select
import signal
import subprocess
import sys
import time
from typing import Any

from seqsync._launching import launch
from seqsync._launching import progress as _progress
from seqsync._launching.identity import Identity
from seqsync._launching.nodes import Nodes
from seqsync._launching.progress import Progress, WorkerPhase
from seqsync._launching.run_options import parse
from seqsync._library import NATIVE
from seqsync.errors import Error

_POLL_SECONDS = 0.1
_FORWARD_SECONDS = 0.5  # to learn whether a signal has gone to all processes
_GRACE_SECONDS = 5  # for workers to report an error before they get SIGTERM
_OUTAGE_SECONDS = 120  # that node 0 waits for silent nodes when it has no workers left
_PR_SET_PDEATHSIG = 1
_ENDING = signal.SIGTERM, signal.SIGINT, signal.SIGHUP


def _say(text: str) -> None:
    with contextlib.suppress(OSError):
        print(f"seqsync-run: {text}", file=sys.stderr, flush=True)


def _identity(options: argparse.Namespace) -> Identity:
    """Only the script's name counts, since its folder may differ between nodes."""
    words = [os.path.basename(options.script), *options.arguments]
    command = hashlib.sha256(json.dumps(words).encode()).hexdigest()
    return Identity.of_process(options.nnodes, options.rdzv_id, command)


def _furthest(reports: list[dict[str, Any]], key: str) -> Progress | None:
    return max((Progress(*report[key]) for report in reports if report.get(key)), default=None)


class _Launcher:
    """The workers of this node. `status` is the exit status, once the run is ending."""

    def __init__(self, options: argparse.Namespace, environment: dict[str, str]) -> None:
        self.options = options
        self.restarts = 0
        self.nodes = nodes = Nodes(
            options.node_rank,
            options.nnodes,
            options.nproc_per_node,
            _identity(options),
            options.master_port,
        )
        self.members = nodes.members  # that the daemon has
        self.first = sum(node["workers"] for node in self.members[: nodes.rank])
        directory = str(nodes.own["directory"])
        self.admin = f"{directory}/admin.sock"
        self.environment = {"OMP_NUM_THREADS": "1"} if options.nproc_per_node > 1 else {}
        self.environment |= environment | {
            "SEQSYNC_SOCKET": f"{directory}/seqsync.sock",
            "SEQSYNC_ADMIN": self.admin,
            "SEQSYNC_JOB": environment.get("SEQSYNC_JOB") or "run",
            "WORLD_SIZE": str(sum(node["workers"] for node in self.members)),
            "LOCAL_WORLD_SIZE": str(options.nproc_per_node),
            "GROUP_RANK": str(nodes.rank),
            "GROUP_WORLD_SIZE": str(options.nnodes),
            "MASTER_PORT": os.environ["MASTER_PORT"],
            _progress.VARIABLE: directory,
            "TORCHELASTIC_USE_AGENT_STORE": str(options.nnodes > 1),
            "TORCHELASTIC_RESTART_COUNT": "0",
        }
        self.workers: dict[int, subprocess.Popen[bytes]] = {}  # by rank
        self.late: set[int] = set()  # ranks that started after the job had
        self.status: int | None = None
        self.loss = 0  # the status of a worker that stays away
        self.files = _progress.Files(directory)
        self.has_vacancy = False  # a worker has exited by itself, and is not restarted
        # The furthest worker that has exited with 0, and the furthest that was lost or preempted.
        self.finished = _furthest([nodes.inherited], "finished")
        self.begun = _furthest([nodes.inherited], "begun") or Progress()
        self.is_complete = False
        self.signals: list[tuple[float, int]] = []  # to send to the workers, and when
        self.delivered: dict[int, float] = {}  # when a signal last went to all processes
        self.gone: set[int] = set()  # nodes whose failure has been reported
        self.asked = self.busy = time.monotonic()  # the daemon; when the job last may have run

    def run(self) -> int:
        for number in *_ENDING, signal.SIGUSR1, signal.SIGUSR2:
            if signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, lambda number, _: self._on_signal(number))
        if self.options.max_restarts:
            self.files.may_restart.touch()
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
        is_complete = self.is_complete or self.nodes.state.get("succeeded")
        if is_complete and (not self._has_lost_workers() or self._is_elastic()):
            return 0
        _say("no worker is left, and the job has not finished")
        return self.loss or 1

    def _has_lost_workers(self) -> bool:
        """Node 0 also counts those of the other nodes, and nodes that have fallen silent."""
        if self.loss or self.gone:
            return True
        return any(report.get("loss") or not report.get("left") for report in self.nodes.reports())

    def _is_elastic(self) -> bool:
        """Whether other workers are known to take over the work of a lost one."""
        begun = _furthest([self.nodes.report, *self.nodes.reports()], "begun") or Progress()
        return begun > Progress() or any(job["min_ranks"] for job in self._jobs())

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
            python = [os.environ.get("PYTHON_EXEC") or sys.executable, "-u"]
            if options.module:
                python.append("-m")
        self.files.path(rank).unlink(missing_ok=True)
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
            self.signals += [(at, number), (at + self.options.shutdown_timeout, signal.SIGKILL)]
            if why:
                _say(why)

    def _may_restart(self, what: str) -> bool:
        limit = self.options.max_restarts
        if self.restarts == limit:
            _say(f"{what}; no restart is left of --max-restarts {limit}")
            return False
        self.restarts += 1
        if self.restarts == limit:
            self.files.may_restart.unlink(missing_ok=True)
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

    def _report(self) -> None:
        """Describes this node's workers to node 0, and decides whether the work has finished."""
        nodes = self.nodes
        running = [self.files.read(rank) for rank in self.workers]
        nodes.report = {
            "node": nodes.rank,
            "status": self.status,
            "loss": self.loss,
            "vacancy": self.has_vacancy,
            "finished": self.finished,
            "begun": max(self.begun, self.finished or Progress(), *running),
            "joined": any(progress > Progress() for progress in running),
            "early": len({*self.workers} - self.late),
        }
        reports = [nodes.report, *nodes.reports()]
        begun = _furthest(reports, "begun") or Progress()
        if nodes.rank == 0 and begun.steps:
            # Some worker was rank 0, even if its node has died before it could say so.
            begun = max(begun, Progress(begun.steps, WorkerPhase.SAVING))
        finished = _furthest(reports, "finished")
        self.is_complete = finished is not None and finished >= begun

    def _watch_run(self) -> None:
        nodes = self.nodes
        self._report()
        if nodes.rank == 0:
            gone = {x["node"] for x in nodes.reports() if x.get("left") and x.get("status")}
            for node in gone - self.gone if self.status is None else ():
                _say(f"node {node} has left with an error; see its output, and start it again")
            self.gone = gone
            nodes.state = {
                "ending": self.status is not None,
                "succeeded": self.is_complete,
                "in vain": self._in_vain(),
            }
        for rank in self.late & {*self.workers} & {*nodes.state.get("in vain", ())}:
            _say(f"the job has ended; ending rank {rank}, which came too late")
            self._send(worker := self.workers.pop(rank), signal.SIGKILL)
            worker.wait()
        if self.workers and (nodes.problem or (nodes.rank and nodes.state.get("ending"))):
            self._end(1, nodes.problem or "the launcher of node 0 is ending")

    def _jobs(self) -> list[dict[str, Any]]:
        """The jobs that this node's daemon knows, ended ones too. Empty if it does not answer."""
        command = [str(NATIVE / "bin" / "seqctl"), "--admin", self.admin, "-t", "1s", "jobs"]
        output = subprocess.run([*command, "--json"], capture_output=True).stdout
        return list(json.loads(output or "{}").get("jobs", []))

    def _may_go_on(self) -> bool:
        """False if a rank has gone for good, and only restarted ones without work are left."""
        nodes = self.nodes
        if not any(report.get("vacancy") for report in [nodes.report, *nodes.reports()]):
            return True
        alive = [nodes.report, *nodes.reports(_GRACE_SECONDS)]
        if any(report.get("early") for report in alive):
            return True
        return not self.is_complete and any(report.get("joined") for report in alive)

    def _in_vain(self) -> list[int]:
        """The ranks that wait for a job that cannot go on, once none has run for some seconds."""
        nodes = self.nodes
        now = time.monotonic()
        if self._may_go_on():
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
            progress = self.files.read(rank)
            if code == 0 and progress.phase != WorkerPhase.RAISED:
                self._on_exit(rank, progress)
                continue
            self.begun = max(self.begun, progress)
            if self.status is None:
                self._send(worker, signal.SIGKILL)  # A wrapper script may leave its program behind.
                self._on_failure(rank, code, progress)

    def _on_exit(self, rank: int, progress: Progress) -> None:
        """A worker has exited with status 0."""
        self.has_vacancy = True
        if progress.phase != WorkerPhase.PREEMPTED:
            self.finished = max(self.finished or progress, progress)
            return
        self.begun = max(self.begun, progress)
        self.loss = 128 + signal.SIGTERM
        if self.status is None:
            _say(f"rank {rank} was preempted after {progress.steps} steps")

    def _on_failure(self, rank: int, code: int, progress: Progress) -> None:
        if code < 0:
            status = 128 - code
            how = f"was killed by signal {-code}"
        else:
            status = code or 1  # The script may have caught its exception.
            how = f"has exited with status {code}"
        is_lost = 128 < status < 128 + signal.NSIG and status != 128 + signal.SIGINT
        if progress.phase == WorkerPhase.RAISED:
            how = "has left the job after an exception"
            is_lost = True
        if not is_lost:
            self.has_vacancy = True
            self._end(status, f"rank {rank} {how}")
        elif (jobs := self._jobs()) and not any(job["min_ranks"] for job in jobs):
            self._end(status, f"rank {rank} {how}, and the job is not elastic")
        elif self._may_restart(f"rank {rank} {how}"):
            self._start(rank, late=True)
        else:
            self.loss = status


def main() -> None:
    """The command `seqsync-run`."""
    options = parse(__doc__)
    for name in "TORCHELASTIC_USE_AGENT_STORE", "SEQSYNC_RANK", "SEQSYNC_WORLD_SIZE":
        os.environ.pop(name, None)
    os.environ["MASTER_ADDR"] = options.master_addr
    environment = dict(os.environ)
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # or a lost store prints a stack trace
    try:
        status = _Launcher(options, environment).run()
    except (Error, OSError, RuntimeError) as error:
        _say(str(error).partition("\n")[0] if type(error) is RuntimeError else str(error))
        status = 1
    except KeyboardInterrupt:
        status = 128 + signal.SIGINT
    launch.release()
    os._exit(status)  # The thread that uses the store may be inside PyTorch.


if __name__ == "__main__":
    main()
