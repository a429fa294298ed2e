"""What each rank of a compared run writes, and how the command tells the ranks to do so."""

from __future__ import annotations

import dataclasses
import json
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

REQUEST_VARIABLE = "_SEQSYNC_COMPARE"  # seqsync.pth has this name too
PROBE_MARK = "has-probe"  # a file, which says that some process of the run is being watched

Projection = list[float]  # of many tensors; see probe/projection.py


class ProbeRequest(NamedTuple):
    folder: str  # for the records
    steps: int
    pid: int  # of seqsync-compare

    def encoded(self) -> str:
        return json.dumps(self)

    @staticmethod
    def of_this_process() -> ProbeRequest:
        return ProbeRequest(*json.loads(os.environ[REQUEST_VARIABLE]))


@dataclass
class StepOfRank:
    """All calls of optimizers between two backward passes."""

    batches: int  # that data loaders have given since the previous step
    checksum: int  # of those batches
    updates: int = 0  # ZeRO calls its optimizer once for each group of parameters
    learning_rates: list[float] = field(default_factory=list)
    norms: list[float] = field(default_factory=list)  # of the gradient before it was clipped
    weights: Projection = field(default_factory=list)  # before the step
    gradient: Projection = field(default_factory=list)
    change: Projection = field(default_factory=list)
    seconds: float = 0  # since the end of the previous step, without the probe's own


@dataclass
class SplitModel:
    """What seqsync says of a model; see `seqsync.torch.explain`."""

    name: str
    is_trained: bool  # a call with gradients was split, which a teacher does not have
    split_batches: int
    whole_batches: int
    flops_share: float
    activation_share: float | None
    gathers: list[tuple[str, str, int]]  # operator, source line and bytes, the largest first
    has_other_masks: bool  # of dropout


@dataclass
class RankRecord:
    rank: int
    world_size: int
    pid: int
    variable: str  # the value of SEQSYNC_SPLIT in this process
    versions: dict[str, str]
    gpu: str | None = None
    precision: str = "float32"  # the lowest that the rank has computed in
    peak_bytes: int = 0  # of its GPU, or else of the process
    reserved_bytes: int | None = None  # the peak of the GPU's caching allocator
    links: dict[str, float] = field(default_factory=dict)  # measured bytes per second
    models: list[SplitModel] = field(default_factory=list)
    steps: list[StepOfRank] = field(default_factory=list)
    has_stopped: bool = False  # it has made the requested steps, and waits to be ended

    def write(self, folder: str) -> None:
        """Renames the file into place, since the command reads it at any time."""
        unfinished = Path(folder, f"{self.pid}.part")
        unfinished.write_text(json.dumps(dataclasses.asdict(self)))
        unfinished.replace(Path(folder, f"rank-{self.rank}.json"))


def read_all(folder: Path) -> dict[int, RankRecord]:
    """Returns the records by rank, in ascending order."""
    records = []
    for path in folder.glob("rank-*.json"):
        fields = json.loads(path.read_text())
        fields["steps"] = [StepOfRank(**step) for step in fields["steps"]]
        fields["models"] = [SplitModel(**model) for model in fields["models"]]
        records.append(RankRecord(**fields))
    return {record.rank: record for record in sorted(records, key=lambda x: x.rank)}
