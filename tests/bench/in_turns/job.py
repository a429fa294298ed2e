"""Runs a script under torchrun one step at a time, so that several jobs can alternate."""

import contextlib
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import numpy

DEADLINE_S = 300


class Result(NamedTuple):
    values: numpy.ndarray  # that all kinds of jobs must agree on
    activations: int  # the bytes of the fullest rank, if they were counted


class Job:
    """The job of a `kind`, which is "plain", "split", "auto" or "ulysses". It ends with `stack`."""

    def __init__(
        self,
        stack: contextlib.ExitStack,
        kind: str,
        ranks: int,
        *options: str,
        name: str = "train.py",
    ) -> None:
        self.kind = kind
        self.ranks = ranks
        self.connections: list[Connection] = []
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.log = folder / "log"
        self.listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        self.listener.bind(str(folder / "steps"))
        self.listener.listen()

        launcher = sys.executable, "-m", "torch.distributed.run", "--standalone"
        script = Path(__file__).with_name(name)
        command = [*launcher, f"--nproc-per-node={ranks}", script, folder / "steps", *options]
        if kind == "ulysses":
            command.append("--ulysses")
        self.split = {"split": str(ranks), "auto": "auto"}.get(kind, "")
        variables = os.environ | {"SEQSYNC_SPLIT": self.split, "DS_ACCELERATOR": "cpu"}
        with self.log.open("w") as log:
            self.process = subprocess.Popen(command, env=variables, stdout=log, stderr=log)
        stack.callback(self.process.wait, DEADLINE_S)
        stack.callback(self.process.terminate)

    def step(self, frames: Sequence[int], seed: int, learning_rate: float = 0.01) -> float:
        """Trains on a clip for each rank, and returns the seconds of the slowest rank."""
        return max(self._ask((frames, seed, learning_rate)))

    def phase(self, name: str) -> float:
        """Runs a phase of the script, and returns the CPU seconds of all ranks."""
        return sum(self._ask(name))

    def finish(self) -> Result:
        values, peaks = zip(*self._ask(None), strict=True)
        if self.process.wait(DEADLINE_S):
            self._fail("has failed")
        if bool(self.split) != ("seqsync: SEQSYNC_SPLIT" in self.log.read_text()):
            self._fail("was not split as asked")
        return Result(values[0], max(peaks))

    def _ask(self, request: object) -> list[Any]:
        while len(self.connections) < self.ranks:
            self._wait_for(self.listener)
            self.connections.append(Connection(self.listener.accept()[0].detach()))
        answers = []
        try:
            for connection in self.connections:
                connection.send(request)
            for connection in self.connections:
                self._wait_for(connection)
                answers.append(connection.recv())
        except (EOFError, ConnectionError):
            self.process.wait(DEADLINE_S)  # so that the log has the traceback
            self._fail("has failed")
        return answers

    def _wait_for(self, source: socket.socket | Connection) -> None:
        deadline = time.monotonic() + DEADLINE_S
        while not wait([source], timeout=1):
            if self.process.poll() is not None:
                self._fail("has failed")
            if time.monotonic() > deadline:
                self._fail(f"has not answered for {DEADLINE_S} s")

    def _fail(self, reason: str) -> NoReturn:
        sys.exit(f"{self.log.read_text()}\nthe {self.kind} job {reason}")
