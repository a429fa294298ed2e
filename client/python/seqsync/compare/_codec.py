"""Measures by how much the codec of SEQSYNC_DAEMON_SUMS changes the weights.

A codec could hide a fault of the split, so the verdict rests on exact sums. One more run then has
the codec. Since that acts only between nodes, each half of the ranks gets its own daemon.
"""

from __future__ import annotations

from typing import NamedTuple

from seqsync._option_variables import DAEMON_SUMS
from seqsync.compare import measures
from seqsync.compare.runs import CommandRun


class CodecEffect(NamedTuple):
    """Holds the greatest relative differences from the plain run in any step."""

    name: str
    gradient_difference: float | None = None
    change_difference: float | None = None
    why_unmeasured: str | None = None

    @classmethod
    def of(cls, name: str, plain: CommandRun, encoded: CommandRun) -> CodecEffect:
        obstacles = {x for record in encoded.ranks.values() for x in record.codec_obstacles}
        if not (encoded.is_complete and encoded.steps):
            return cls(name, why_unmeasured=f"the {encoded.name} has failed")
        if "" not in obstacles:
            reason = min(obstacles, default="the daemons do not sum this script's gradients")
            return cls(name, why_unmeasured=reason)
        pairs = list(zip(measures.steps_of(plain), measures.steps_of(encoded), strict=False))
        gradient = max(measures.difference(a.gradient, b.gradient) for a, b in pairs)
        change = max(measures.difference(a.change, b.change) for a, b in pairs)
        return cls(name, gradient, change)

    def sentence(self) -> str:
        start = f"This is with exact sums. {DAEMON_SUMS}={self.name} changes the weights"
        if self.why_unmeasured:
            return f"{start} where it applies, but was not measured, since {self.why_unmeasured}"
        return (
            f"{start}: with the ranks on several daemons, a gradient differed by up to "
            f"{self.gradient_difference:.1e}, and a weight change by up to "
            f"{self.change_difference:.1e}"
        )
