"""A process with other libraries than pytest's, from which ranks are forked."""

import contextlib
import multiprocessing
import os
import signal
import traceback
from unittest import mock

import pytest

from suite.outcomes import Outcome

ANSWER_SECONDS = 1200

cpu_seconds = {}  # of each running server, which the system adds to this process's only at its end


def own_cpu_seconds():
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


def _serve(pipe, prepare):
    os.setpgid(0, 0)  # so that its ranks and daemons can be ended with it
    prepare()
    with contextlib.suppress(EOFError):
        while True:
            function, arguments, options = pipe.recv()
            try:
                pipe.send((Outcome(function(*arguments, **options)), own_cpu_seconds()))
            except pytest.skip.Exception as skip:
                pipe.send((Outcome(skip=skip.msg), own_cpu_seconds()))
            except (Exception, pytest.fail.Exception):
                pipe.send((Outcome(failure=traceback.format_exc()), own_cpu_seconds()))


class Server:
    """Calls functions in that process. They, their arguments and their results are pickled.

    It starts at the first call, with the further `variables`, and first calls `prepare`.
    """

    def __init__(self, prepare, variables=()):
        self._prepare = prepare
        self._variables = variables
        self._process = None

    def _start(self):
        processes = multiprocessing.get_context("spawn")
        self._pipe, theirs = processes.Pipe()
        self._process = processes.Process(target=_serve, args=(theirs, self._prepare))
        with mock.patch.dict(os.environ, self._variables):
            self._process.start()
        theirs.close()

    def call(self, function, *arguments, **options):
        if self._process is None:
            self._start()
        try:
            self._pipe.send((function, arguments, options))
            assert self._pipe.poll(ANSWER_SECONDS), "the server does not answer"
            outcome, cpu_seconds[self] = self._pipe.recv()
        except BaseException:
            self.close()  # the next test gets a new one
            raise
        return outcome.unwrap()

    def close(self):
        if self._process is not None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGTERM)
            self._process.kill()
            self._process.join()
            cpu_seconds.pop(self, None)
            self._pipe.close()
            self._process = None
