"""What each rank of a compared run writes, and how the command tells the ranks to do so."""

from __future__ import annotations

import dataclasses
import json
import math
import os
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

REQUEST_VARIABLE = "_SEQSYNC_COMPARE"  # seqsync.pth has this name too
PROBE_MARK = "has-probe"  # a file, which says that some process of the run is being watched
CALLS = "calls"  # begins the name of the record of a script that does not train
PRECISIONS = "bfloat16", "float16", "tf32", "float32", "float64"  # from the lowest

Projection = list[float]  # of many tensors; see probe/projection.py


def difference(reference: Projection, other: Projection, least_norm: float = 0) -> float:
    """Returns the norm of the difference over that of `reference`. It is NaN if that is."""
    if len(reference) != len(other):
        return math.inf
    norm = math.hypot(*reference)
    if not math.isfinite(norm):
        return math.nan
    norm = max(norm, least_norm)
    distance = math.dist(reference, other)
    if not math.isfinite(distance) or (distance and not norm):
        return math.inf
    return distance / norm if norm else 0.0


class Variant(NamedTuple):
    """Says how the probe changes the command. Only runs of one variant are compared."""

    has_dropout: bool = True
    precision: str = ""  # "float32" or "float64", in place of the script's lower types

    def name_of(self, run: str) -> str:
        name = f"{run} in {self.precision}" if self.precision else run
        return name if self.has_dropout else f"{name} without dropout"


class ProbeRequest(NamedTuple):
    folder: str  # for the records
    steps: int
    pid: int  # of seqsync-compare
    variant: Variant = Variant()
    is_perturbed: bool = False  # the probe adds errors of the size of rounding
    codec: str = ""  # of SEQSYNC_DAEMON_SUMS; other runs have exact sums in its place
    outputs: str = ""  # under `single`, the folder for the outputs of the plain run's calls
    follows: bool = False  # that folder has them already; see probe/_outputs.py

    def encoded(self) -> str:
        return json.dumps(self)

    @staticmethod
    def of_this_process() -> ProbeRequest:
        request = ProbeRequest(*json.loads(os.environ[REQUEST_VARIABLE]))
        return request._replace(variant=Variant(*request.variant))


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


class AutoChoices(NamedTuple):
    """What `auto` would do with the training batches of a model, if no turn were forced."""

    name: str
    ranks: int  # of the largest group
    batches: int
    fitting_batches: int  # that may run whole
    most_tokens: int | None  # that fit one rank, if SEQSYNC_SPLIT_ABOVE says so


class Deviation(NamedTuple):
    """A tensor's relative difference from the plain run. It is infinite for another shape."""

    size: float = 0
    call: int = 0  # counts from 1
    tensor: str = ""  # its path among the arguments or in the result


@dataclass
class ModelCalls:
    """Sums up the outermost calls of one class of models, or of one of its methods."""

    name: str
    precision: str
    calls: int = 0
    split: int = 0
    compared: int = 0
    compared_split: int = 0
    inputs: Deviation = field(default_factory=Deviation)  # the greatest
    outputs: Deviation = field(default_factory=Deviation)


class PeakPhase:
    """Says when a rank has reached its peak of memory, in the words of the verdict."""

    START = "before training"
    FORWARD = "in the forward pass, or between two steps"
    BACKWARD = "in the backward pass"
    UPDATE = "in the optimizer's step"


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
    # The lowest precision in which the runs may round differently. A plain run gives that of its
    # gradients, and a split run that of the models which it has split.
    rounding_precision: str | None = None
    peak_phase: str = PeakPhase.FORWARD
    start_bytes: int = 0  # in use before training
    forward_bytes: int = 0  # in use when a backward pass begins
    resting_bytes: int = 0  # in use after a step
    outside_bytes: int = 0  # of its GPU, that CUDA, NCCL and other processes have after a step
    auto: list[AutoChoices] = field(default_factory=list)
    has_whole_inference: bool = False  # a call without gradients, longer than a prompt, has fitted
    kept_gradient_bytes: int = 0  # that stay beside later turns, while the plain run has none
    kept_gradient_text: str = ""  # with the cause and a remedy
    codec_obstacles: list[str] = field(default_factory=list)  # see ddp_group.codec_obstacles
    calls: list[ModelCalls] = field(default_factory=list)  # if the script does not train

    def write(self, folder: str, kind: str = "rank") -> None:
        _write(Path(folder, f"{kind}-{self.rank}.json"), dataclasses.asdict(self))


def _write(path: Path, value: object) -> None:
    """Renames the file into place, since the command reads it at any time."""
    unfinished = path.with_name(f"{os.getpid()}.part")
    unfinished.write_text(json.dumps(value))
    unfinished.replace(path)


def read_all(folder: Path, kind: str = "rank") -> dict[int, RankRecord]:
    """Returns the records by rank, in ascending order."""
    records = []
    for path in folder.glob(f"{kind}-*.json"):
        fields = json.loads(path.read_text())
        fields["steps"] = [StepOfRank(**step) for step in fields["steps"]]
        fields["models"] = [SplitModel(**model) for model in fields["models"]]
        fields["auto"] = [AutoChoices(*model) for model in fields.get("auto", [])]
        fields["calls"] = [_model_calls(**model) for model in fields.get("calls", [])]
        records.append(RankRecord(**fields))
    return {record.rank: record for record in sorted(records, key=lambda x: x.rank)}


def _model_calls(inputs: list[Any], outputs: list[Any], **fields: Any) -> ModelCalls:
    return ModelCalls(**fields, inputs=Deviation(*inputs), outputs=Deviation(*outputs))


def read_callers(folder: Path) -> dict[int, RankRecord]:
    """Returns the records of the scripts that have called a model, unless one of them trains."""
    found = read_all(folder, CALLS)
    return found if all(record.calls for record in found.values()) else {}


class HelperRecord(NamedTuple):
    """Describes a helper of SEQSYNC_SPLIT=single. The fields mean what those of a rank do."""

    gpu: str | None
    peak_bytes: int
    reserved_bytes: int | None
    outside_bytes: int

    def write(self, folder: str, script: int, rank: int) -> None:
        """A new helper replaces the record of a lost one."""
        _write(Path(folder, f"helper-{script}-{rank}.json"), self)


def read_helpers(folder: Path, ranks: dict[int, RankRecord]) -> list[HelperRecord]:
    """Leaves out the helpers of a process that has made no step, as one that prepares data."""
    paths = (path for x in ranks.values() for path in folder.glob(f"helper-{x.pid}-*.json"))
    return [HelperRecord(*json.loads(path.read_text())) for path in sorted(paths)]


class Update(NamedTuple):
    """Identifies one call of an optimizer. All three count from 0."""

    rank: int
    step: int
    number: int  # within the step


class TensorsOfUpdate(NamedTuple):
    """Holds the gradient of each tensor. It is too large for a record, which is read so often."""

    names: list[str]
    sizes: list[int]
    projections: Any  # an array with a row for each tensor

    def write(self, folder: str, update: Update) -> None:
        path = _path_of(Path(folder), update)
        np.save(path.with_suffix(".npy"), self.projections)
        path.write_text(json.dumps([self.names, self.sizes]))


def read_tensors(folder: Path, ranks: dict[int, RankRecord]) -> dict[Update, TensorsOfUpdate]:
    tensors = {}
    for rank, record in ranks.items():
        for index, step in enumerate(record.steps):
            for number in range(step.updates):
                update = Update(rank, index, number)
                path = _path_of(folder, update)
                names, sizes = json.loads(path.read_text())
                tensors[update] = TensorsOfUpdate(names, sizes, np.load(path.with_suffix(".npy")))
    return tensors


class BuffersOfStep(NamedTuple):
    """Holds a rank's buffers after the first update of a step. It too has its own file."""

    groups: dict[str, dict[str, Projection]]  # by group and name
    written: dict[str, Projection]  # by name, with zeros for the elements that have not changed
    skipped: list[str]  # the names of those that are too large, or cannot be read

    def write(self, folder: str, update: Update) -> None:
        _path_of(Path(folder), update, "buffers").write_text(json.dumps(self))


def read_buffers(folder: Path, updates: Iterable[Update]) -> dict[Update, BuffersOfStep]:
    paths = {x: _path_of(folder, x, "buffers") for x in updates if x.number == 0}
    return {x: BuffersOfStep(*json.loads(path.read_text())) for x, path in paths.items()}


def _path_of(folder: Path, update: Update, kind: str = "tensors") -> Path:
    return folder / f"{kind}-{update.rank}-{update.step}-{update.number}.json"
