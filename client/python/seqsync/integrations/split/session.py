"""What this process knows under SEQSYNC_SPLIT."""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from seqsync import _option_variables
from seqsync.errors import Error, UnsupportedError, has_warned, warn
from seqsync.integrations import group_size, require

if TYPE_CHECKING:
    from torch import nn

    from seqsync.torch._models.turns.rotation import Rotation

VARIABLE = "SEQSYNC_SPLIT"
_OLDEST_ACCELERATE = "1.6"

_log = logging.getLogger("seqsync")


class SplitRun:
    """`value` is that of the variable. `on_use` raises unless all ranks have the same one."""

    def __init__(self, value: str, on_use: Callable[[], None]) -> None:
        self._value = value
        self._on_use = on_use
        self.rotation: Rotation | None = None  # until the last backward pass of its turns
        self.error: Error | None = None  # found where it could not be raised
        self.gathers_for_logs = False  # the running trainer's collectives do not change its loss
        self._reported: set[str] = set()

    def group_size(self, accelerator: Any) -> int:
        """Returns the number of ranks in a group. Collective the first time."""
        self._on_use()
        _check_accelerate()
        if (
            getattr(getattr(accelerator, "parallelism_config", None), "non_data_parallel_size", 1)
            > 1
        ):
            raise UnsupportedError(
                f"with {VARIABLE}, remove tp_size, cp_size and sp_size from the "
                "parallelism_config, and tp_size from the model's DistributedConfig; shard the "
                f"weights with FSDP2, since {VARIABLE} splits the tokens"
            )
        size = group_size(VARIABLE, self._value, accelerator.state.num_processes)
        if size == 1:
            _option_variables.warn_if_set(f"with {VARIABLE}=1, seqsync leaves the script alone")
        return size

    def is_overruled(self, accelerator: Any, models: Sequence[nn.Module]) -> bool:
        """Returns whether the script has parallelized one of `models` in its own way."""
        if "seqsync.torch" not in sys.modules:
            return False
        from seqsync.torch._models.turns.adapter import is_parallelized_by_script

        if not any(map(is_parallelized_by_script, models)):
            return False
        self.report(accelerator, "is ignored, since the script calls parallelize")
        _option_variables.warn_if_overruled()
        return True

    def begin(
        self,
        accelerator: Any,
        models: Sequence[nn.Module],
        remedy: str,
        repeated: str,
        optimizers: Sequence[Any] = (),
    ) -> Rotation:
        """Returns the turns for the next batch. `repeated` names the code that runs in each."""
        from seqsync.integrations import collectives
        from seqsync.torch._models.turns.rotation import Rotation

        self.raise_pending()
        size = self.group_size(accelerator)
        collectives.watch(self.note_collective)
        collectives.watch_differentiable(self.check_differentiable)
        options = _option_variables.memory_options()
        rotation = Rotation(models, size, remedy, optimizers, **options)
        names = " and ".join(type(x.context.module).__name__ for x in rotation.adapters)
        self.report(
            accelerator,
            f"splits {names} over groups of {size} ranks; {repeated} now runs {size} times for "
            "each batch of a rank, once on each batch of its group",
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

    def report(self, accelerator: Any, text: str) -> None:
        if text not in self._reported and accelerator.is_main_process:
            self._reported.add(text)
            # Python hides lower levels by default.
            _log.warning("seqsync: %s=%s %s", VARIABLE, self._value, text)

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

    def raise_pending(self) -> None:
        error, self.error = self.error, None
        if error:
            raise error

    def fail_if_pending(self) -> None:
        """Runs at exit, where an exception would not change the exit status."""
        if self.error and not hasattr(sys, "last_value"):
            print(f"seqsync.{type(self.error).__name__}: {self.error}", file=sys.stderr, flush=True)
            sys.stdout.flush()
            os._exit(1)


@functools.cache
def _check_accelerate() -> None:
    require("accelerate", _OLDEST_ACCELERATE)
