"""Sequence-parallel training of PyTorch models. See docs/pytorch.md."""

from seqsync.torch import _released
from seqsync.torch import backend as backend  # registers "seqsync" with torch.distributed
from seqsync.torch._core.context import Context, rank, world_size
from seqsync.torch._core.step import Step
from seqsync.torch._elastic.loop import Elastic
from seqsync.torch._models.parallelize import parallelize, unsplit
from seqsync.torch._plan.mask import Mask

__all__ = ["Context", "Elastic", "Mask", "Step", "parallelize", "rank", "unsplit", "world_size"]

_released.install()
