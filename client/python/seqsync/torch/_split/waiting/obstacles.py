"""Says what keeps a call from taking turns, and for how long that is remembered."""

from __future__ import annotations

import dataclasses
import enum
import math

import torch
from torch import nn

from seqsync.errors import UnsupportedError
from seqsync.torch._internals import tree
from seqsync.torch._split.decision.reasons import CallRoute, Reason, Why


class Inside(enum.IntEnum):
    """Says which modules may take turns inside a call that cannot. Each includes the lesser."""

    NOTHING = 1
    BACKBONES = 2
    LAYERS = 3
    PARTS_OF_LAYERS = 4


class ObstacleError(Exception):
    """Says that a call cannot take turns. All ranks of the group raise it."""

    def __init__(self, reason: Reason, detail: object = "", inside: Inside | None = None) -> None:
        self.why = Why(reason, str(detail))
        super().__init__(str(self.why))
        usual = Inside.LAYERS if reason.route is CallRoute.LAYERS else Inside.NOTHING
        self.inside = inside or usual

    def copy(self) -> ObstacleError:
        """Returns this error without its frames, which keep the activations of a turn alive."""
        return ObstacleError(*self.why, self.inside)


class StoppedTurn(Exception):  # noqa: N818
    """Stops a turn at an obstacle. The other ranks recognize it by its name."""


class CannotUndoError(UnsupportedError):
    """Says that a pass has changed something for good, so its call cannot begin again."""


@dataclasses.dataclass
class _Memory:
    obstacle: ObstacleError
    pause: float  # the calls that must pass without the obstacle before turns are tried again
    passed: int = 0


class ShownObstacles:
    """Remembers the obstacles that have shown only in a turn, such as a collective or an error.

    A model may meet one just once. So turns are tried again, after a pause that grows each time.
    """

    def __init__(self) -> None:
        self._memories: dict[tuple[nn.Module, bool], _Memory] = {}  # with and without gradients

    def add(self, module: nn.Module, obstacle: ObstacleError, is_lasting: bool) -> None:
        key = module, torch.is_grad_enabled()
        pause = 8 * self._memories[key].pause if key in self._memories else 1
        pause = math.inf if is_lasting else pause
        self._memories[key] = _Memory(obstacle.copy(), pause)

    def expected(self, module: nn.Module) -> ObstacleError | None:
        memory = self._memories.get((module, torch.is_grad_enabled()))
        if memory is None or memory.passed >= memory.pause:
            return None
        return memory.obstacle

    def forget_failure(self, module: nn.Module) -> None:
        """Tries turns again, since the call has failed without them too."""
        key = module, torch.is_grad_enabled()
        if key in self._memories and self._memories[key].obstacle.inside is Inside.NOTHING:
            del self._memories[key]

    def note_call(self, module: nn.Module, has_met_obstacle: bool) -> None:
        """Counts a call that has run without turns."""
        if memory := self._memories.get((module, torch.is_grad_enabled())):
            memory.passed = 0 if has_met_obstacle else memory.passed + 1


def is_redirected(module: nn.Module) -> bool:
    """Returns whether a trainer has put its step in the place of `forward`, to send it through DDP.

    Lightning, TRL and several other trainers each have their own copy of the class that does this,
    so only its name can identify it. Neither mistake changes a result. A call that is wrongly
    taken for a step runs as the script's code. A step that is missed runs in turns like any
    `forward`: holding.py then catches its collectives and logs, and operand_check.py its state.
    """
    return "_ForwardRedirection" in str(getattr(vars(module).get("forward"), "__qualname__", ""))


def check_layers(module: nn.Module) -> None:
    """Raises an `ObstacleError` if a layer of `module` cannot run in a turn."""
    if any(x.training for x in tree.modules_of_class(module, nn.SyncBatchNorm)):
        reason = "its SyncBatchNorm needs the batches of all ranks at once"
        raise ObstacleError(Reason.UNSUPPORTED, reason, Inside.PARTS_OF_LAYERS)
    if tree.is_lazy(module):
        reason = "a lazy layer has not had its first call"
        raise ObstacleError(Reason.UNSUPPORTED, reason, Inside.BACKBONES)
