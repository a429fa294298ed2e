"""Records the phases of a recipe on one rank."""

import contextlib
from typing import NamedTuple

import mock_gpu
import torch
from dry_run import host, operations

import seqsync.torch
from whole_jobs.holders import Holders
from whole_jobs.recipes import common

LAST_STEP = f"step {common.STEPS}"
STEP_BEFORE = f"step {common.STEPS - 1}"


class Phase(NamedTuple):
    peak: int  # of the allocated bytes
    reserved: int
    left: int  # allocated at its end
    collectives: int
    holders: list[tuple[str, int]]


class Observer(common.Log):
    def __init__(self, is_split, finds_holders):
        self.phases = {}
        self.operations = []  # of the last step
        self.reported_share = None
        self._is_split = is_split
        self._holders = Holders() if finds_holders else None
        self._host_factor = host.Reference().factor()
        self._tracing = contextlib.ExitStack()
        self._trace = None
        self._model = None
        self._collectives = 0

    def watch(self, model):
        self._model = model

    def end_phase(self, name):
        collectives = mock_gpu.counters()["collectives"]
        self.phases[name] = Phase(
            torch.cuda.max_memory_allocated(),
            torch.cuda.max_memory_reserved(),
            torch.cuda.memory_allocated(),
            collectives - self._collectives,
            self._holders.at_peak() if self._holders else [],
        )
        self._collectives = collectives
        torch.cuda.reset_peak_memory_stats()
        if name == STEP_BEFORE:
            self._trace = self._tracing.enter_context(mock_gpu.tracing())
        elif name == LAST_STEP:
            self._tracing.close()
            self.operations = operations.of_trace(self._trace.launches, self._host_factor)
            if self._is_split:
                self.reported_share = seqsync.torch.explain(self._model).activation_share
