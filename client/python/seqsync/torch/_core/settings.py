"""The module and the options of a `Context`, for the code behind it."""

from __future__ import annotations

import torch
from torch import nn

from seqsync.torch._plan.workload import Speeds


class Settings:
    """The base of `Context`, which checks and sets these attributes.

    They can be replaced later, so their readers keep this object and not a value.
    """

    module: nn.Module
    placement: str
    split: str
    average_gradients: bool
    cp_size: int | None
    transport: str | torch.distributed.ProcessGroup
    speeds: Speeds
    wire_format: str
