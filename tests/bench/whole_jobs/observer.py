"""Records the phases of a recipe on one rank."""

import contextlib
from typing import NamedTuple

import mock_gpu
import torch
from dry_run import host, operations

import seqsync.torch
from whole_jobs.holders import Holders
from whole_jobs.recipes import common


class Phase(NamedTuple):
    peak: int  # of the allocated bytes
    reserved: int
    left: int  # allocated at its end
    collectives: int
    holders: list[tuple[str, int]]
    nccl: int  # the bytes of all communicators at its end


class Observer(common.Log):
    def __init__(self, is_split, finds_holders):
        self.phases = {}
        self.operations = []  # of the last step
        self.reported_share = None
        self._is_split = is_split
        self._holders = Holders() if finds_holders else None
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
            mock_gpu.nccl_bytes(),
        )
        self._collectives = collectives
        torch.cuda.reset_peak_memory_stats()
        if name.startswith("step"):
            self._end_step()

    def close(self):
        self._tracing.close()
        return self.phases, self.operations, self.reported_share

    def _end_step(self):
        self._tracing.close()
        if self._trace:
            self.operations = _priced(self._trace.launches)
        if self._is_split:
            self.reported_share = seqsync.torch.explain(self._model).activation_share
        self._trace = self._tracing.enter_context(mock_gpu.tracing())


def _priced(launches):
    """Returns the operations of a step, with one rate for attention and one time for each launch.

    Scaling to all layers would multiply the noise of measured CPU times. And seqsync takes cuDNN
    only once its plans pay for themselves, which a few steps of a few layers may not reach.
    """
    step = operations.without_plans(operations.of_trace(launches))
    return host.evenly(operations.with_kernel(step, "cudnn"), launch_seconds=15e-6)
