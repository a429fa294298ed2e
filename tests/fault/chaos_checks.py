"""The checks of tests/fault/chaos. Each example is a wrong result; ctest runs them with doctest."""

import json
import struct
from dataclasses import dataclass, field
from pathlib import Path

LOSS_TOLERANCE = 1e-5


class Failure(Exception):
    """A wrong result, a hang or a leak."""


@dataclass
class Generation:
    size: int
    first: int  # steps done when it began
    last: int  # steps done, as its rank 0 has reported
    seats: dict[int, int] = field(default_factory=dict)  # by rank


class History:
    """The generations of one job, from the output of its workers."""

    def __init__(self) -> None:
        self.generations: dict[int, Generation] = {}

    def synchronized(self, seat: int, number: int, rank: int, size: int, step: int) -> None:
        """
        >>> history = History()
        >>> history.synchronized(seat=0, number=1, rank=0, size=2, step=5)
        >>> history.synchronized(seat=1, number=1, rank=1, size=2, step=4)
        Traceback (most recent call last):
        chaos_checks.Failure: generation 1 began with 2 ranks at step 5, and with 2 at step 4
        >>> history.synchronized(seat=4, number=1, rank=0, size=2, step=5)
        Traceback (most recent call last):
        chaos_checks.Failure: seats 0 and 4 were both rank 0 of generation 1
        """
        own = self.generations.setdefault(number, Generation(size, step, step))
        if (own.size, own.first) != (size, step):
            raise Failure(
                f"generation {number} began with {own.size} ranks at step {own.first}, "
                f"and with {size} at step {step}"
            )
        if rank in own.seats:
            raise Failure(
                f"seats {own.seats[rank]} and {seat} were both rank {rank} of generation {number}"
            )
        own.seats[rank] = seat
        self.check_succession()

    def stepped(self, number: int, step: int) -> None:
        """
        >>> history = History()
        >>> history.synchronized(seat=0, number=1, rank=0, size=2, step=5)
        >>> history.stepped(1, 7)
        Traceback (most recent call last):
        chaos_checks.Failure: generation 1 went from step 5 to step 7
        """
        own = self.generations[number]
        if step != own.last + 1:
            raise Failure(f"generation {number} went from step {own.last} to step {step}")
        own.last = step
        self.check_succession()

    def check_succession(self) -> None:
        """A generation gets at most its step in doubt beyond the start of any later one.

        >>> history = History()
        >>> history.synchronized(seat=0, number=1, rank=0, size=2, step=5)
        >>> history.synchronized(seat=4, number=2, rank=0, size=2, step=5)
        >>> history.stepped(1, 6)
        >>> history.stepped(1, 7)  # doctest: +ELLIPSIS
        Traceback (most recent call last):
        chaos_checks.Failure: generation 1 reached step 7, but generation 2 began at step 5: ...
        """
        reached, by = 0, 0
        for number, own in sorted(self.generations.items()):
            if reached > own.first + 1:
                raise Failure(
                    f"generation {by} reached step {reached}, but generation {number} began at "
                    f"step {own.first}: steps were lost, or two generations trained at once"
                )
            reached, by = max((reached, by), (own.last, number))

    def steps(self) -> int:
        return max((own.last for own in self.generations.values()), default=0)


@dataclass
class Result:
    losses: list[float]
    samples: tuple[str, str]  # count and digest
    tensors: dict[str, bytes]  # parameters, optimizer state and losses


def read_result(checkpoint: Path) -> Result:
    """Reads a checkpoint, because summary.json rounds the losses."""
    data = checkpoint.read_bytes()
    start = 8 + int.from_bytes(data[:8], "little")
    header = json.loads(data[8:start])
    metadata = header.pop("__metadata__")
    tensors = {
        name: data[start + entry["data_offsets"][0] : start + entry["data_offsets"][1]]
        for name, entry in header.items()
    }
    losses = [loss for (loss,) in struct.iter_unpack("<d", tensors["losses"])]
    return Result(losses, (metadata["sample_count"], metadata["sample_digest"]), tensors)


def compare(got: Result, want: Result, exact: bool) -> float:
    """Returns the largest relative difference from the losses of the undisturbed run.

    >>> from dataclasses import replace
    >>> want = Result([2.0, 1.0], ("2", "7"), {"w": b"1"})
    >>> compare(replace(want, losses=[2.0]), want, exact=False)
    Traceback (most recent call last):
    chaos_checks.Failure: 1 losses instead of 2
    >>> compare(replace(want, samples=("2", "8")), want, exact=False)
    Traceback (most recent call last):
    chaos_checks.Failure: the samples' count and digest are ('2', '8') instead of ('2', '7')
    >>> compare(replace(want, losses=[2.0, 1.00002]), want, exact=False)
    Traceback (most recent call last):
    chaos_checks.Failure: the loss of step 2 is 1.00002 instead of 1.0
    >>> compare(replace(want, losses=[2.0, float("nan")]), want, exact=False)
    Traceback (most recent call last):
    chaos_checks.Failure: the loss of step 2 is nan instead of 1.0
    >>> compare(replace(want, losses=[2.0, 1.0 + 2**-52]), want, exact=True)
    Traceback (most recent call last):
    chaos_checks.Failure: the loss of step 2 is 1.0000000000000002 instead of 1.0
    >>> compare(replace(want, tensors={"w": b"0"}), want, exact=True)
    Traceback (most recent call last):
    chaos_checks.Failure: tensor w differs from the undisturbed run
    """
    if len(got.losses) != len(want.losses):
        raise Failure(f"{len(got.losses)} losses instead of {len(want.losses)}")
    if got.samples != want.samples:
        raise Failure(f"the samples' count and digest are {got.samples} instead of {want.samples}")
    most = 0.0
    for step, (loss, wanted) in enumerate(zip(got.losses, want.losses, strict=True), 1):
        difference = abs(loss - wanted) / abs(wanted)
        if not difference <= (0 if exact else LOSS_TOLERANCE):
            raise Failure(f"the loss of step {step} is {loss} instead of {wanted}")
        most = max(most, difference)
    for name in sorted(got.tensors.keys() | want.tensors.keys()) if exact else ():
        if got.tensors.get(name) != want.tensors.get(name):
            raise Failure(f"tensor {name} differs from the undisturbed run")
    return most


def resources(pid: int) -> dict[str, int]:
    """Counts what a process holds."""
    process = Path(f"/proc/{pid}")
    return {
        "descriptors": len(list((process / "fd").iterdir())),
        "shared memory mappings": (process / "maps").read_text().count("/memfd:"),
    }


def growth(pid: int, before: dict[str, int]) -> list[str]:
    """
    >>> import mmap, os
    >>> before = resources(os.getpid())
    >>> growth(os.getpid(), before)
    []
    >>> with open(os.memfd_create("leak"), "wb") as file:
    ...     _ = file.truncate(1)
    ...     with mmap.mmap(file.fileno(), 1):
    ...         growth(os.getpid(), before)
    ['2 more descriptors', '1 more shared memory mappings']
    """
    now = resources(pid)
    return [f"{now[kind] - before[kind]} more {kind}" for kind in now if now[kind] > before[kind]]
