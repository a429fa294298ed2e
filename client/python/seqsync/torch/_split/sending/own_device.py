"""Keeps a rank on its own GPU, although it computes with the values of another.

    model(batch, device=local_rank)     # the model calls `x.to(device)`

A `torch.device` is translated whenever it is sent. These functions do that for its other spellings.
A mistake is never silent: PyTorch refuses mixed devices, and operand_check.py differing numbers.
"""

from __future__ import annotations

import enum
from typing import Any

import torch

_NAMES_OF_INDEX = frozenset("device device_id gpu gpu_id local_rank".split())


class OwnDevice(enum.Enum):
    """Stands for the GPU of whichever rank computes."""

    INDEX = 0
    NAME = 1


def hidden_in(values: dict[Any, Any], device: torch.device) -> dict[Any, Any]:
    """Returns the named `values`, with an `OwnDevice` for each that means `device`."""
    if device.type == "cpu":
        return values
    hidden = {}
    for name, x in values.items():
        if type(x) is str and x.startswith(device.type) and x == str(device):
            hidden[name] = OwnDevice.NAME
        elif type(x) is int and x == device.index and str(name).strip("_") in _NAMES_OF_INDEX:
            hidden[name] = OwnDevice.INDEX
    return values | hidden


def restored(value: Any, device: torch.device) -> Any:
    if not isinstance(value, OwnDevice):
        return value
    return device.index if value is OwnDevice.INDEX else str(device)
