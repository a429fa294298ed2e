"""How well a call was split."""

from __future__ import annotations

from typing import NamedTuple

from seqsync.torch._plan.workload import Speeds
from seqsync.torch._sharded.call import SplitCall

_LISTED = 5


class Gather(NamedTuple):
    operator: str
    source: str  # the file and the line outside PyTorch that has called it
    bytes: int


class Report(NamedTuple):
    split_share: float
    bytes_moved: int
    gathers: list[Gather]

    @staticmethod
    def of(call: SplitCall) -> Report:
        gathers = [Gather(*where, nbytes) for where, nbytes in call.gathers.most_common()]
        return Report(call.flops[True] / max(call.flops.total(), 1), call.bytes_moved, gathers)

    def __str__(self) -> str:
        lines = [
            f"{self.split_share:.1%} of the FLOPs were split",
            f"{_size(self.bytes_moved)} came from other ranks, besides the K/V of attention",
            "largest gathers:" if self.gathers else "nothing was gathered",
        ]
        listed = self.gathers[:_LISTED]
        return "\n".join(
            lines + [f"{_size(x.bytes):>12}  {x.operator} at {x.source}" for x in listed]
        )


def describe_link(speeds: Speeds, is_given: bool) -> str:
    if not speeds.bandwidth:
        return "planned for the daemons' default link speed (measured at 2.5 Gbit/s or more)"
    source = "from" if is_given else "measured; to set it, pass"
    return (
        f"planned for {speeds.bandwidth * 8 / 1e6:,g} Mbit/s between nodes "
        f"({source} Speeds(bandwidth={speeds.bandwidth:g}))"
    )


def _size(nbytes: int) -> str:
    return f"{nbytes / (1 << 20):.1f} MiB" if nbytes >= 1 << 20 else f"{nbytes / 1024:.1f} KiB"
