"""Sends this rank's report after each step, and whenever the run's thread polls the daemon."""

from __future__ import annotations

import contextlib
import functools

import torch

from seqsync import _patches, _run_job, _session, _waits
from seqsync._report import RankReport
from seqsync._session import Session
from seqsync.torch._internals import compat
from seqsync.torch._split.reporting.activity import Activity
from seqsync.torch._split.reporting.training import training

_LOCK_SECONDS = 0.02

_reporter: _Reporter | None = None


def start(session: Session, group_size: int, device: torch.device) -> None:
    """Reports on the run's `session` from now on. All ranks call it as a model starts its turns."""
    global _reporter
    if _reporter is None or _reporter.session is not session:
        training.reset()
        _reporter = _Reporter(session)
    _reporter.report.group_size = group_size
    if device.type == "cuda":
        _reporter.activity.gpu = device
    _install()


def note_group_size(size: int) -> None:
    """Has `seqctl shards` show the groups on which the latest turns have run."""
    if _reporter:
        _reporter.report.group_size = size


@functools.cache
def _install() -> None:
    _run_job.on_poll.append(_on_poll)
    _patches.after_optimizer_step(compat.uncompiled(_after_step))


def _on_poll(session: Session) -> None:
    if _reporter and _reporter.session is session:
        _reporter.send(samples=True)
        if _reporter.report.steps != training.steps:  # that step has found the session in use
            _reporter.send(samples=False)


def _after_step(optimizer: object) -> None:
    if training.add_update(optimizer) and _reporter:
        _reporter.send(samples=training.steps == 1)


class _Reporter:
    """Keeps the report of one run, which the lock of its session guards."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.activity = Activity()
        self.report = RankReport()

    def send(self, samples: bool) -> None:
        """Sends the totals, if the session is free. Only a second missed step waits briefly."""
        session = self.session
        is_overdue = training.steps == self.report.steps + 2
        if not session.lock.acquire(timeout=_LOCK_SECONDS if is_overdue else 0):
            return
        try:
            if session.closed:
                return
            if samples:
                with contextlib.suppress(RuntimeError, ValueError):  # the script ends its groups
                    self._fill_activity()
            self._fill_totals()
            self.report.send(session)
        finally:
            session.lock.release()

    def _fill_totals(self) -> None:
        report = self.report
        if report.steps != training.steps:
            report.still_ns = 0
        report.steps = training.steps
        report.step_tokens = training.step_tokens
        report.step_ns = training.step_ns
        report.usual_step_ns = training.usual_step_ns
        report.split_batches = training.split_batches  # first, so that it is never the greater
        report.batches = training.batches
        report.summed_bytes = _run_job.summed_bytes

    def _fill_activity(self) -> None:
        report = self.report
        activity = self.activity
        others = (x for x in _session.open_sessions() if x is not self.session)
        activity.sample({x.name: x.ledger.collectives for x in others})
        now = _waits.running_time()
        report.still_ns = int(1e9 * (now - activity.moved_at))
        report.idle_ns = int(1e9 * (now - activity.busy_at))
        report.peak_bytes = activity.peak_bytes
        report.set_counters(activity.counters, activity.may_wait())
        report.set_jobs(_session.job_names())
