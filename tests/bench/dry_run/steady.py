"""Makes a timed step like those of a long run, although only a few steps come before it.

seqsync counts activations in steps 1, 2, 4, 8 and so on, and for a batch that is longer than all
earlier ones. In some early steps it also checks whether the GPU is idle. Both take the host's time.
"""

import contextlib
from collections.abc import Iterator
from typing import Any
from unittest import mock

from result_rows import exact_row

from seqsync.torch._core.gpu import idle_gpu
from seqsync.torch._models.explain.record import StepRecord
from seqsync.torch._sharded.reporting.activations import Measurement

LATE_STEP = 10_000  # far from the next power of two


class EarlyWork:
    """Observes that work in this process."""

    def __init__(self) -> None:
        self.count = 0
        self.records: list[StepRecord] = []

    def skip_early_steps(self) -> None:
        for record in self.records:
            record._step = LATE_STEP

    def take_count(self) -> int:
        """Returns how often it was done since the previous call."""
        count, self.count = self.count, 0
        return count


@contextlib.contextmanager
def watching() -> Iterator[EarlyWork]:
    """Must begin before the model's first call."""
    work = EarlyWork()
    original = StepRecord.__init__

    def new_record(record: StepRecord, *arguments: Any, **options: Any) -> None:
        original(record, *arguments, **options)
        work.records.append(record)

    def counting(owner: object, name: str) -> contextlib.AbstractContextManager:
        function = getattr(owner, name)

        def counted(*arguments: Any, **options: Any) -> Any:
            work.count += 1
            return function(*arguments, **options)

        return mock.patch.object(owner, name, counted)

    with (
        mock.patch.object(StepRecord, "__init__", new_record),
        counting(Measurement, "__init__"),
        counting(idle_gpu, "_timed_event"),
    ):
        yield work


def row(name: str, count: int) -> dict:
    return exact_row(f"{name}: early work in the timed steps", count, "times", 0)
