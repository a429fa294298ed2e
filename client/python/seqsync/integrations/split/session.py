"""What this process knows under SEQSYNC_SPLIT."""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import sys
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from seqsync import _option_variables
from seqsync.errors import UnsupportedError, has_warned, warn
from seqsync.integrations import group_size, require

if TYPE_CHECKING:
    from torch import nn

    from seqsync.torch._models.turns.rotation import Rotation

VARIABLE = "SEQSYNC_SPLIT"
_OLDEST_ACCELERATE = "1.6"
_NO_MODEL = (
    "no model that is in DDP, FSDP2 or DeepSpeed, or that accelerate or Fabric has prepared, has "
    "had a call with gradients. FSDP1 and calls of single layers are not split. Wrap or prepare "
    "the model that has the layers, also if only a LoRA beside it is trained, and call that model"
)

_log = logging.getLogger("seqsync")


class SplitRun:
    """`value` is that of the variable. `on_use` raises unless all ranks have the same one."""

    def __init__(self, value: str, on_use: Callable[[], None]) -> None:
        self._value = value
        self._on_use = on_use
        self.rotation: Rotation | None = None  # of a Trainer's step
        self.gathers_for_logs = False  # the running trainer's collectives do not change its loss
        self._reported: set[str] = set()
        self._is_explained = False  # the log says what is split, or why nothing is
        self._why_whole: str | None = None  # the first training call that was not split
        self._accelerator: weakref.ref[Any] | None = None  # that has prepared a model last

    def is_off(self) -> bool:
        if self._value.strip() != "1":
            return False
        _option_variables.warn_if_set(f"with {VARIABLE}=1, seqsync leaves the script alone")
        return True

    def size(self) -> int:
        """Returns the number of ranks in a group."""
        dist = _distributed()
        return group_size(VARIABLE, self._value, dist.get_world_size() if dist else 1)

    # The turns inside a model's call

    def note_accelerator(self, accelerator: Any) -> None:
        self._accelerator = weakref.ref(accelerator)

    def start(self) -> dict[str, Any]:
        """Returns the options for memory, before a model's first turn. Collective."""
        self._on_use()
        if accelerator := self._accelerator and self._accelerator():
            _check_no_other_parallelism(accelerator)
        return _option_variables.memory_options()

    def note_split(self, names: str, size: int) -> None:
        self._is_explained = True
        self.report(f"splits {names} over groups of {size} ranks")

    def note_whole(self, reason: str) -> None:
        self._why_whole = self._why_whole or reason

    def before_step(self) -> None:
        """Says at the first optimizer step why nothing has been split."""
        if self._is_explained or self.is_off() or not _is_rank_0():
            return
        self._is_explained = True
        adapters = sys.modules.get("seqsync.torch._models.turns.adapter")
        if not (adapters and adapters.process.has_loop):
            text = f"{VARIABLE}={self._value} has split nothing before the first optimizer step"
            warn(f"{text}: {self._why_whole or _NO_MODEL}")

    def report(self, text: str) -> None:
        if text not in self._reported and _is_rank_0():
            self._reported.add(text)
            # Python hides lower levels by default.
            _log.warning("seqsync: %s=%s %s", VARIABLE, self._value, text)

    def report_overruled(self) -> None:
        self._is_explained = True
        self.report("is ignored, since the script calls parallelize")
        _option_variables.warn_if_overruled()

    # The turns of a Trainer

    def group_size(self, accelerator: Any) -> int:
        """Returns the number of ranks in a group. Collective the first time."""
        self._on_use()
        self._is_explained = True
        _check_accelerate()
        _check_no_other_parallelism(accelerator)
        if self.is_off():
            return 1
        return group_size(VARIABLE, self._value, accelerator.state.num_processes)

    def is_overruled(self, models: Sequence[nn.Module]) -> bool:
        """Returns whether the script has parallelized one of `models` in its own way."""
        from seqsync.torch._models.turns.adapter import is_parallelized_by_script

        if not any(map(is_parallelized_by_script, models)):
            return False
        self.report_overruled()
        return True

    def begin(self, accelerator: Any, models: Sequence[nn.Module], remedy: str) -> Rotation:
        """Returns the turns for the next step."""
        from seqsync.integrations import collectives
        from seqsync.torch._models.turns.rotation import Rotation

        size = self.group_size(accelerator)
        collectives.watch(self.note_collective)
        collectives.watch_differentiable(self.check_differentiable)
        rotation = Rotation(models, size, remedy, **_option_variables.memory_options())
        names = " and ".join(type(x.context.module).__name__ for x in rotation.adapters)
        self.report(
            f"splits {names} over groups of {size} ranks; each step of Trainer now runs {size} "
            "times for each batch of a rank, once on each batch of its group"
        )
        return rotation

    @contextlib.contextmanager
    def running(self, rotation: Rotation) -> Iterator[None]:
        self.rotation = rotation
        try:
            yield
        finally:
            if self.rotation is rotation:
                self.rotation = None

    @property
    def is_before_backward(self) -> bool:
        return self.rotation is not None and self.rotation.passes == 0

    def check_differentiable(self, title: str, name: str, arguments: dict[str, Any]) -> None:
        """Refuses a loss over the batches of all ranks, of which a turn has only one."""
        import torch

        from seqsync.torch._core.structure import tensors_of
        from seqsync.torch._sharded.call import running, source_line

        operands = [arguments.get("tensor"), arguments.get("input_list")]
        tensors = tensors_of(operands).values()
        has_gradient = torch.is_grad_enabled() and any(x.requires_grad for x in tensors)
        # Distributed experts exchange their tokens with these functions, so they get the warning.
        if has_gradient and self.is_before_backward and not running.in_marked_module:
            raise UnsupportedError(
                f"with {VARIABLE}, {title} at {source_line()} gets the same batch from all ranks "
                "of a group, so a loss that depends on it may be wrong. Compute the loss from "
                "this rank's batch alone, and enlarge that batch. If the result only goes to a "
                "log, detach the tensor"
            )
        self.note_collective(title)

    def note_collective(self, title: str, *_: object) -> None:
        """Warns of a collective whose result may go into the loss of a turn."""
        if not self.is_before_backward or self.gathers_for_logs or has_warned("collective", self):
            return
        from seqsync.torch._sharded.call import source_line

        warn(
            f"with {VARIABLE}, {title} at {source_line()} gets the same batch from all ranks of a "
            "group. If its result only goes to a log, the weights are right, but a sum over the "
            "iterations is too large. If the loss depends on it, the weights are not those of the "
            "run without the variable",
            key="collective",
            scope=self,
        )


def _distributed() -> Any:
    dist = sys.modules.get("torch.distributed")
    return dist if dist and dist.is_available() and dist.is_initialized() else None


def _is_rank_0() -> bool:
    dist = _distributed()
    return bool(dist.get_rank() == 0) if dist else os.environ.get("RANK", "0") == "0"


def _check_no_other_parallelism(accelerator: Any) -> None:
    config = getattr(accelerator, "parallelism_config", None)
    if getattr(config, "non_data_parallel_size", 1) > 1:
        raise UnsupportedError(
            f"with {VARIABLE}, remove tp_size, cp_size and sp_size from the "
            "parallelism_config, and tp_size from the model's DistributedConfig; shard the "
            f"weights with FSDP2, since {VARIABLE} splits the tokens"
        )


@functools.cache
def _check_accelerate() -> None:
    require("accelerate", _OLDEST_ACCELERATE)
