"""Joins the ranks' batches for a transformers model into one global batch.

With `per_rank_batches`, each rank's collator pads to the longest sample of that rank. Text is
therefore padded again, on the right, to the longest of all ranks:

    rank 0: input_ids [2, 30]
    rank 1: input_ids [3, 50]  ->  input_ids [5, 50], Samples(counts=[2, 3], tokens=[30, 50])
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional as F
from transformers import PreTrainedModel

from seqsync.errors import Error, UnsupportedError
from seqsync.torch._core.consistency.inputs import concatenate
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._models.family import Samples
from seqsync.torch._models.transformers.scope import IGNORE
from seqsync.torch._transport.group import Group

# These describe the documents of one rank's batch, so they do not hold for the global one.
_FLASH_ARGUMENTS = "cu_seq_lens_q", "cu_seq_lens_k", "max_length_q", "max_length_k"
# The rows of these inputs belong to images, not to samples.
_PER_IMAGE = "pixel_values", "image_grid_thw", "video_grid_thw", "image_sizes"


def join(group: Group, model: PreTrainedModel, inputs: Inputs) -> tuple[Inputs, Samples]:
    """Returns the global batch, and where each rank's samples lie in it. Collective."""
    main = _main_input(model, inputs)
    shapes = group.numbers(*main.shape[:2])
    counts = [count for count, _ in shapes]
    lengths = [length for _, length in shapes]
    is_text = _has_any(inputs, "input_ids", "inputs_embeds")
    adds_padding = is_text and min(lengths) < max(lengths)

    inputs = {name: None if name in _FLASH_ARGUMENTS else x for name, x in inputs.items()}
    if adds_padding and not _has_any(inputs, "attention_mask", "position_ids"):
        inputs["attention_mask"] = main.new_ones(main.shape[:2], dtype=torch.int64)
    # Multimodal positions are [axes, samples, tokens], and joining needs the samples first.
    positions_have_axes = getattr(inputs.get("position_ids"), "ndim", 0) == 3
    if positions_have_axes:
        inputs["position_ids"] = inputs["position_ids"].permute(1, 2, 0)

    names = _align(model, inputs, main, max(lengths) if adds_padding else None)
    if adds_padding:
        _check_added_padding(model, inputs)
    inputs = concatenate(group, inputs, names)

    if positions_have_axes:
        inputs["position_ids"] = inputs["position_ids"].permute(2, 0, 1).contiguous()
    inputs = {name: x for name, x in inputs.items() if name not in _FLASH_ARGUMENTS}
    return inputs, Samples(counts, lengths if adds_padding else None)


def _has_any(inputs: Inputs, *names: str) -> bool:
    return any(inputs.get(name) is not None for name in names)


def _main_input(model: PreTrainedModel, inputs: Inputs) -> Tensor:
    """Returns the input whose first two axes count the samples and the tokens."""
    for name in (model.main_input_name, "input_ids", "inputs_embeds", *inputs):
        x = inputs.get(name)
        if isinstance(x, Tensor) and x.dim() > 1:
            return x
    raise Error("the model's inputs need the shape [batch, tokens, ...]")


def _align(model: PreTrainedModel, inputs: Inputs, main: Tensor, length: int | None) -> list[str]:
    """Returns the names of the inputs to concatenate, and updates them in `inputs`.

    A row that the samples share is repeated for each. Tokens are padded to `length`, if given.
    """
    pad_token = getattr(model.config, "pad_token_id", None) or 0
    fill_values = {"input_ids": pad_token, "labels": IGNORE, "shift_labels": IGNORE}
    names = []
    for name, x in inputs.items():
        if not isinstance(x, Tensor):
            continue
        if name.startswith(_PER_IMAGE):
            names.append(name)
            continue
        if x.dim() == 0 or name == "logits_to_keep":
            continue
        if len(x) == 1:
            x = x.expand(len(main), *x.shape[1:])
        if length is not None and x.shape[:2] == main.shape[:2]:
            later_axes = (0, 0) * (x.dim() - 2)
            x = F.pad(x, (*later_axes, 0, length - x.shape[1]), value=fill_values.get(name, 0))
        if len(x) == len(main):
            names.append(name)
            inputs[name] = x
    return names


def _check_added_padding(model: PreTrainedModel, inputs: Inputs) -> None:
    """Refuses the calls that would take added padding for the last tokens of a sample."""
    if inputs.get("logits_to_keep", 0) != 0:
        raise UnsupportedError("logits_to_keep needs one sequence length on all ranks; pad")
    is_classifier = type(model).__name__.endswith("SequenceClassification")
    if is_classifier and inputs.get("input_ids") is None:
        raise UnsupportedError("a classifier needs inputs_embeds of one length on all ranks")
