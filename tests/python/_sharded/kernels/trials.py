"""Runs many samples in one launch, and notes which entries of the table they use."""

import copy
import functools
import pickle
import resource
import tempfile
import traceback
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import pytest

import seqsync.torch
from _sharded.kernels.libraries import comparison_of, fork_ranks
from seqsync.torch._samples import all_samples
from seqsync.torch._sharded.kernels.pattern import parse
from seqsync.torch._sharded.kernels.table import ENTRIES, Entry

# An entry is known by its kernel and its index among the entries of that kernel.
PATTERNS = {
    f"{kernel}-{index}": entry.pattern
    for kernel, entries in ENTRIES.items()
    for index, entry in enumerate(entries)
}


class Trial(NamedTuple):
    sample: str
    entry: str = ""  # gets `pattern` instead of its own
    pattern: str = ""


class Result(NamedTuple):
    outcomes: list  # of each rank
    used: dict  # for each entry that has split a call, the shapes of its operands
    exception: str = ""


def _watched_table(trial, used):
    def watch(key, rule, kernel):
        shapes = {name: tuple(x.tensor.shape) for name, x in kernel.operands.items()}
        result = rule(kernel)
        if result is not NotImplemented:
            used.setdefault(key, shapes)
        return result

    def watched(key, entry):
        pattern = parse(trial.pattern) if key == trial.entry else entry.pattern
        return Entry(pattern, functools.partial(watch, key, entry.rule))

    return {
        kernel: [watched(f"{kernel}-{index}", entry) for index, entry in enumerate(entries)]
        for kernel, entries in ENTRIES.items()
    }


def _run_on_rank(comparisons, folder):
    """Results go into files, so that they outlast a failure in a later trial."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a wrong letter may crash a kernel
    for index, (trial, comparison) in enumerate(comparisons.items()):
        used = {}
        with mock.patch.dict(ENTRIES, _watched_table(trial, used)):
            outcome = copy.deepcopy(comparison).run_split()
        Path(folder, f"{index}.{seqsync.torch.rank()}").write_bytes(pickle.dumps((outcome, used)))


def _launch(comparisons, workers):
    """Yields each trial with its result, up to the first that raises an exception."""
    with tempfile.TemporaryDirectory() as folder:
        exception = ""
        try:
            fork_ranks(_run_on_rank, comparisons, folder, workers=workers)
        except pytest.fail.Exception as failure:
            exception = str(failure)
        for index, trial in enumerate(list(comparisons)):
            files = sorted(Path(folder).glob(f"{index}.*"))
            if len(files) < workers:
                # After a crash, try it again first: an earlier kernel may have damaged the heap.
                if index == 0 or "the process died" not in exception:
                    yield trial, Result([], {}, exception)
                return
            outcomes, used = zip(*(pickle.loads(x.read_bytes()) for x in files), strict=True)
            yield trial, Result(list(outcomes), used[0])
        assert not exception, exception


def run_trials(trials, workers):
    """Returns the result of each trial. It runs in the libraries' process."""
    results = {}
    waiting = {}
    for trial in trials:
        try:
            waiting[trial] = comparison_of(all_samples()[trial.sample])
        except Exception:
            results[trial] = Result([], {}, f"in one process: {traceback.format_exc()}")
    while waiting:
        for trial, result in _launch(waiting, workers):
            results[trial] = result
            del waiting[trial]
    return results
