"""Adds errors of the size of rounding to the outputs of layers, for the perturbed run.

That run shows how much the model amplifies such errors. They are somewhat larger than those of a
split call, so that a rare event, such as a ReLU whose input changes its sign, is likelier here.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn

from seqsync import _patches

# The greatest error, as a share of the mean magnitude of an output
_ERRORS = {torch.float64: 1e-14, torch.float32: 4e-6, torch.float16: 5e-4, torch.bfloat16: 4e-3}
_FREQUENCY = 1000  # of the sine that turns a value into its error


def perturb_layers() -> None:
    _patches.layer_outputs(_perturbed)


def _perturbed(layer: nn.Module, _inputs: object, output: object) -> object:
    """An error depends only on the values, so a checkpoint repeats it, and no seed is involved."""
    if not isinstance(output, Tensor) or output.dtype not in _ERRORS or not _has_weights(layer):
        return output
    if output.is_nested or output.layout != torch.strided:
        return output
    values = output.detach()
    magnitude = values.abs().mean()
    errors = (values / magnitude).mul_(_FREQUENCY).sin_()
    errors.mul_(magnitude).mul_(_ERRORS[output.dtype])
    return output + errors.nan_to_num_(0, 0, 0)


def _has_weights(layer: nn.Module) -> bool:
    """Other modules may return exact values, such as positions. FSDP1 takes a Linear's weights."""
    return isinstance(layer, nn.Linear) or any(True for _ in layer.parameters(recurse=False))
