"""Ranks that are forked from this process and serve one call after another."""

import contextlib
import gc
import multiprocessing
import os
import tempfile
import time
import traceback
from multiprocessing.connection import wait

from conftest import _daemons
from suite import warm

from seqsync import _session
from seqsync.errors import UnsupportedError
from seqsync.torch._transport import communicator

# After one rank's exception, the others get this long to report its cause.
GRACE_SECONDS = 2


class Failure(Exception):
    def __init__(self, summary, trace="", refused=False):
        super().__init__(summary, trace, refused)
        self.summary, self.trace, self.refused = self.args


def leave_jobs():
    """The communicators outlast a model, and so does the job that watches them."""
    lasting = [links.watch._session for links in communicator._open.values() if links]
    for session in list(_session._open):
        if session not in lasting:
            session.close()
    gc.collect()


def _serve(pipe, environment):
    os.environ.update(environment)
    os.dup2(2, 1)  # The parent's output is read by programs.
    # This process holds the pipe's other end too, so the parent's death would not close it.
    while pipe in wait([pipe, multiprocessing.parent_process().sentinel]):
        function, arguments = pipe.recv()
        try:
            pipe.send(function(*arguments))
        except Exception as error:
            summary = " ".join(f"{type(error).__name__}: {error}".split())
            trace = traceback.format_exc(limit=-12)
            pipe.send(Failure(summary, trace, isinstance(error, UnsupportedError)))


class Ranks(contextlib.ExitStack):
    """The processes and their daemon start at the first call, and again after `close`."""

    def __init__(self, count, deadline, nodes=1):
        super().__init__()
        self.count, self.deadline, self.nodes, self.pipes = count, deadline, nodes, []

    def _start(self):
        warm.in_parent()
        self.callback(self.pipes.clear)
        fifo = os.path.join(self.enter_context(tempfile.TemporaryDirectory()), "hold")
        processes = multiprocessing.get_context("fork")
        gc.freeze()  # or the children's collectors would copy every page
        self.callback(gc.unfreeze)
        for rank, socket in enumerate(self.enter_context(_daemons(self.nodes, self.count, fifo))):
            environment = {"SEQSYNC_SOCKET": socket, "SEQSYNC_JOB": "models"}
            environment.update(RANK=str(rank), WORLD_SIZE=str(self.count))
            ours, theirs = processes.Pipe()
            child = processes.Process(target=_serve, args=(theirs, environment))
            child.start()
            self.callback(child.join)
            self.callback(child.kill)
            theirs.close()
            self.pipes.append(self.enter_context(ours))

    def first(self, function, *arguments):
        """The result of rank 0, while the others are idle."""
        return self._call(1, function, arguments)[0]

    def all(self, function, *arguments):
        """Each rank's result. Raises the first `Failure`, after which the ranks start anew."""
        return self._call(self.count, function, arguments)

    def _call(self, count, function, arguments):
        if not self.pipes:
            self._start()
        pipes, results, failures = self.pipes[:count], {}, []
        for pipe in pipes:
            pipe.send((function, arguments))
        end = time.monotonic() + self.deadline
        while waiting := [pipe for pipe in pipes if pipe not in results]:
            if not (ready := wait(waiting, max(0, end - time.monotonic()))):
                failures.append(Failure(f"no result after {self.deadline:g} s"))
                break
            try:
                results[ready[0]] = ready[0].recv()
            except (EOFError, ConnectionError):
                results[ready[0]] = Failure(f"rank {pipes.index(ready[0])} died")
            if isinstance(results[ready[0]], Failure):
                failures.append(results[ready[0]])
                end = min(end, time.monotonic() + GRACE_SECONDS)
        if failures:
            self.close()
            raise failures[0]
        return [results[pipe] for pipe in pipes]
