"""Checks that a turn has computed what its owner would have computed alone.

The owner runs its own code on its own state. So the turn is right if all ranks have applied the
same operators to the same numbers and whole tensors, wherever these have come from. A repeated
pass must also have done what the first one did.

Unlike a comparison with a whole call, this needs no further pass, and dropout does not disturb it.
"""

from __future__ import annotations

import functools
import zlib
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch._sharded.operand_log import FOLDED, LoggedOperator, OperandLog
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.memory import Download, finish_checksums

# The differences that count as rounding, relative to the norm of a tensor.
_ROUNDING = {"float32": 1e-4, "tf32": 3e-3, "16 bits": 3e-2}
_LARGEST = 1e9  # the minimum of a dtype in a mask must not hide its other values
_REMEDY = "pass that value to the model as an argument, or keep it in an attribute of a module"


class _Values(NamedTuple):
    """Holds the numbers of one log that the ranks compare."""

    digest: int  # of all entries
    sums: np.ndarray  # one for each tensor operand
    limits: np.ndarray  # how far rounding may move each


class Operands:
    """Checks the log of a forward pass that has ended.

    The log's values travel to the host until the check, so that no rank waits for its GPU.
    """

    def __init__(self, log: OperandLog, device: torch.device) -> None:
        self._log = log
        has_16_bits = log.has_16_bits or torch.is_autocast_enabled(device.type)
        precision = "16 bits" if has_16_bits else "float32" if device.type == "cpu" else "tf32"
        self._rounding = _ROUNDING[precision]
        self._on_gpu = [i for i, x in enumerate(log.summaries) if getattr(x, "is_cuda", False)]
        on_gpu = [log.summaries[i] for i in self._on_gpu]
        with torch.autocast(device.type, enabled=False):
            self._download = Download(torch.cat(on_gpu).float()) if on_gpu else None  # type: ignore[arg-type]

    def check(self, group: Group, first: Operands | None) -> None:
        """Raises on all ranks if their logs differ, or one from that of the `first` pass.

        It is collective.
        """
        changed = self._line_of_difference(first._values, first._log.entries) if first else None
        by_rank = group.objects((self._values, changed))
        reference = by_rank[0][0]
        if any(_first_difference(reference, values) is not None for values, _ in by_rank):
            entries = group.objects(self._log.entries if group.rank == 0 else None)[0]
            lines = group.objects(self._line_of_difference(reference, entries))
            raise UnsupportedError(
                f"the ranks give different values to {next(filter(None, lines))}, although they "
                f"compute the same batch; {_REMEDY}"
            )
        if line := next((line for _, line in by_rank if line), None):
            raise UnsupportedError(
                f"a repeat of the model's call gives other values to {line}, so the call depends "
                f"on something that it or the script changes; {_REMEDY}"
            )

    @functools.cached_property
    def _values(self) -> _Values:
        log = self._log
        summaries = log.summaries
        if self._download:
            sizes = [len(summaries[i]) for i in self._on_gpu]
            for i, x in zip(self._on_gpu, self._download.wait().split(sizes), strict=True):
                summaries[i] = x
        exact = iter(finish_checksums([x for x in summaries if not isinstance(x, Tensor)]))
        rows = [self._project(x) if isinstance(x, Tensor) else (next(exact), 0) for x in summaries]
        log.summaries = []
        used = [rows[i] for entry in log.entries for i in entry.tensors]
        sums, limits = np.array(used, dtype=np.float64).reshape(-1, 2).T
        texts = [(entry.name, entry.numbers) for entry in log.entries]
        return _Values(zlib.crc32(repr(texts).encode()), sums, limits)

    def _project(self, x: Tensor) -> tuple[float, float]:
        values = np.nan_to_num(x.double().numpy()).clip(-_LARGEST, _LARGEST)
        norm = float(np.sqrt(values @ values))
        return float(values @ _direction()[: len(values)]), norm * self._rounding

    def _line_of_difference(self, other: _Values, entries: list[LoggedOperator]) -> str | None:
        """Names the first operator that differs from another log, with its values and entries."""
        position = _first_difference(self._values, other)
        if position is None:
            return None
        for mine, theirs in zip(self._log.entries, entries, strict=False):
            position -= len(mine.tensors)
            if position < 0 or repr((mine.name, mine.numbers)) != repr(
                (theirs.name, theirs.numbers)
            ):
                return f"{mine.name} at {mine.file}:{mine.line}"
        last = max(self._log.entries, entries, key=len)[-1]
        return f"{last.name} at {last.file}:{last.line}"


def _first_difference(a: _Values, b: _Values) -> int | None:
    """Returns the position of the first tensor that differs, or their count if only numbers do."""
    count = min(len(a.sums), len(b.sums))
    (far,) = np.nonzero(np.abs(a.sums[:count] - b.sums[:count]) > a.limits[:count])
    if len(far):
        return int(far[0])
    return None if a.digest == b.digest else count


@functools.cache
def _direction() -> np.ndarray:
    """Returns weights that tell the elements of a summary apart, and are nowhere near 0."""
    draws = np.random.default_rng(0).uniform(-1, 1, 2 * FOLDED)
    return np.asarray(draws + np.sign(draws) / 2)
