"""Joins the batches of the ranks."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.errors import Error, UnsupportedError
from seqsync.torch._core.inputs import concatenate
from seqsync.torch._models.family import Samples
from seqsync.torch._models.structure import Inputs
from seqsync.torch._models.transformers.scope import IGNORE
from seqsync.torch._transport.group import Group

FLASH_ARGUMENTS = "cu_seq_lens_q", "cu_seq_lens_k", "max_length_q", "max_length_k"
_PER_IMAGE = "pixel_values", "image_grid_thw", "video_grid_thw", "image_sizes"


def join(group: Group, model: Any, inputs: Inputs) -> tuple[Inputs, Samples]:
    main = _main(model, inputs)
    counts, tokens = map(list, zip(*group.numbers(*main.shape[:2]), strict=True))
    is_text = any(inputs.get(name) is not None for name in ("input_ids", "inputs_embeds"))
    pads = is_text and min(tokens) < max(tokens)
    inputs = {k: None if k in FLASH_ARGUMENTS else x for k, x in inputs.items()}
    if pads and inputs.get("attention_mask") is None and inputs.get("position_ids") is None:
        inputs["attention_mask"] = main.new_ones(main.shape[:2], dtype=torch.int64)
    has_axes = getattr(inputs.get("position_ids"), "ndim", 0) == 3  # [axes, samples, tokens]
    if has_axes:
        inputs["position_ids"] = inputs["position_ids"].permute(1, 2, 0)
    pad_token = getattr(model.config, "pad_token_id", None) or 0
    fills = {"input_ids": pad_token, "labels": IGNORE, "shift_labels": IGNORE}
    names = []
    for name, x in inputs.items():
        if isinstance(x, Tensor) and name.startswith(_PER_IMAGE):
            names.append(name)
        elif isinstance(x, Tensor) and x.dim() > 0 and name != "logits_to_keep":
            x = x.expand(len(main), *x.shape[1:]) if len(x) == 1 else x
            if pads and x.shape[:2] == main.shape[:2]:
                widths = (0, 0) * (x.dim() - 2) + (0, max(tokens) - x.shape[1])
                x = F.pad(x, widths, value=fills.get(name, 0))
            if len(x) == len(main):
                names.append(name)
                inputs[name] = x
    if pads and inputs.get("logits_to_keep", 0) != 0:
        raise UnsupportedError("logits_to_keep needs one sequence length on all ranks; pad")
    pools = type(model).__name__.endswith("SequenceClassification")
    if pads and pools and inputs.get("input_ids") is None:
        raise UnsupportedError("a classifier needs inputs_embeds of one length on all ranks")
    inputs = concatenate(group, inputs, names)
    if has_axes:
        inputs["position_ids"] = inputs["position_ids"].permute(2, 0, 1).contiguous()
    inputs = {name: x for name, x in inputs.items() if name not in FLASH_ARGUMENTS}
    return inputs, Samples(counts, tokens if pads else None)


def _main(model: Any, inputs: Inputs) -> Tensor:
    for name in (model.main_input_name, "input_ids", "inputs_embeds", *inputs):
        if isinstance(x := inputs.get(name), Tensor) and x.dim() > 1:
            return x
    raise Error("the model's inputs need the shape [batch, tokens, ...]")
