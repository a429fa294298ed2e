"""A process in which the kernel libraries can be imported, and from which ranks are forked.

pytest's own process must not see them, because transformers would then use them in other tests.
"""

import contextlib
import functools
import importlib
import multiprocessing
import os
import signal
import sys
import tempfile
import traceback
from pathlib import Path

import pytest
from conftest import DEADLINE_SECONDS, PRELOAD, run_ranks

INSTALLED = Path(sys.prefix) / "kernel-libraries"  # by deploy/test
STAND_INS = Path(__file__).parent / "stand_ins"


def enable():
    """Lets this process import the libraries and run their kernels."""
    sys.path[:0] = [str(STAND_INS), str(INSTALLED)]
    importlib.import_module("_sharded.kernels.interpreter")
    importlib.import_module("cuda_operators")
    PRELOAD[:] = [name for name in PRELOAD if not name.startswith("transformers")]


def fork_ranks(function, *arguments, imports=(), **options):
    """Like the fixture `ranks`. The modules in `imports` are imported once, before the fork."""
    for name in imports:
        importlib.import_module(name)
    with tempfile.TemporaryDirectory() as folder:
        return run_ranks(Path(folder), function, *arguments, **options)


@functools.cache
def comparison_of(sample):
    """Forked ranks inherit it, so one run in one process serves all launches."""
    import torch

    from seqsync.torch._samples.comparison import SampleComparison

    return SampleComparison(sample, torch.device("cpu"))


def compare(sample, transport="auto", **options):
    return fork_ranks(comparison_of(sample).run_split, transport, **options)


def _serve(pipe):
    os.setpgid(0, 0)  # so that its ranks and daemons can be ended with it
    enable()
    with contextlib.suppress(EOFError):
        while True:
            function, arguments, options = pipe.recv()
            try:
                pipe.send((True, function(*arguments, **options)))
            except (Exception, pytest.fail.Exception):
                pipe.send((False, traceback.format_exc()))


class Libraries:
    """Calls functions in that process. They, their arguments and their results are pickled."""

    def __init__(self):
        self._process = None

    def call(self, function, *arguments, **options):
        if self._process is None:
            processes = multiprocessing.get_context("spawn")
            self._pipe, theirs = processes.Pipe()
            self._process = processes.Process(target=_serve, args=(theirs,))
            self._process.start()
            theirs.close()
        try:
            self._pipe.send((function, arguments, options))
            assert self._pipe.poll(2 * DEADLINE_SECONDS), "the libraries' process does not answer"
            succeeded, value = self._pipe.recv()
        except BaseException:
            self.close()  # the next test gets a new one
            raise
        if not succeeded:
            pytest.fail(value, pytrace=False)
        return value

    def ranks(self, function, *arguments, **options):
        return self.call(fork_ranks, function, *arguments, **options)

    def compare(self, sample, **options):
        """Returns each rank's `Outcome`."""
        return self.call(compare, sample, **options)

    def assert_split(self, sample, **options):
        """Asserts that the ranks get the numbers of one process, without gathering."""
        for outcome in self.compare(sample, **options):
            assert outcome.is_right and not outcome.gathers, outcome

    def close(self):
        if self._process is not None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGTERM)
            self._process.kill()
            self._process.join()
            self._pipe.close()
            self._process = None
