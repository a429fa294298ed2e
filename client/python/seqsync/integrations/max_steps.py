"""Recognizes a `max_steps` that a tool has computed as if each rank loaded its own batch.

axolotl passes Trainer both `num_train_epochs` and

    max_steps = ceil(samples * num_train_epochs / (batch size * accumulation * WORLD_SIZE))

Trainer obeys `max_steps`. With groups, the run would end after 1 / cp_size of its epochs. The
evidence is that the two arguments agree for all ranks, and do not for the groups.
"""

from __future__ import annotations

import math
from typing import Any

from transformers import TrainerCallback, TrainingArguments
from transformers.trainer_utils import has_length

from seqsync.errors import Error, warn

_PACKING_ESTIMATE = 0.97  # axolotl counts packs in another order, or estimates 1 to 2 % too few


class MaxStepsCheck(TrainerCallback):  # type: ignore[misc]
    """Refuses to train with such a `max_steps`."""

    def __init__(self, cp_size: int) -> None:
        self._cp_size = cp_size

    def on_train_begin(self, args: Any, state: Any, control: object, **kwargs: Any) -> None:
        loader = kwargs.get("train_dataloader")
        if args.max_steps <= 0 or loader is None or not has_length(loader):
            return
        if state.train_batch_size != args.train_batch_size:  # `auto_find_batch_size` has shrunk it
            return
        steps_per_epoch = len(loader) / args.gradient_accumulation_steps
        for_groups = _roundings(args, steps_per_epoch)
        for_ranks = _roundings(args, steps_per_epoch / self._cp_size)
        if args.max_steps not in for_ranks or args.max_steps >= for_groups.start:
            return

        covered = args.max_steps / math.ceil(steps_per_epoch)
        needed = math.ceil(args.num_train_epochs * math.ceil(steps_per_epoch))
        text = (
            f"max_steps={args.max_steps} is what num_train_epochs={args.num_train_epochs:g} takes "
            "if each rank loads its own batch, as when a tool derives it from WORLD_SIZE; but "
            f"{self._cp_size} ranks share a batch, so training would end after {covered:.3g} "
            f"epochs; set max_steps={needed} in the tool's configuration; to stop early on "
            f"purpose, set both max_steps={args.max_steps} and num_train_epochs={covered:.3g}"
        )
        # A script that sets only `max_steps` may agree with the default of the epochs by chance.
        has_default_epochs = args.num_train_epochs == TrainingArguments.num_train_epochs
        is_axolotl = hasattr(args, "sample_packing")
        if has_default_epochs and not is_axolotl:
            warn(text)
        else:
            raise Error(text, "CONFIG")


def _roundings(args: Any, steps_per_epoch: float) -> range:
    """Returns the numbers of steps that a tool may compute for `args.num_train_epochs`."""
    epochs = args.num_train_epochs
    packs = getattr(args, "sample_packing", False)  # an argument of axolotl
    estimate = _PACKING_ESTIMATE * steps_per_epoch if packs else steps_per_epoch
    fewest = math.floor(epochs * math.floor(estimate))
    if packs or args.dataloader_drop_last:  # a tool may leave out one more step in each epoch
        fewest -= math.ceil(epochs)
    most = math.ceil(epochs * math.ceil(steps_per_epoch))
    return range(fewest, most + 1)
