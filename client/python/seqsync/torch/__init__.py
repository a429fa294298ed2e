"""Sequence-parallel training of PyTorch models. See docs/pytorch.md."""

from seqsync.torch import backend as backend  # registers "seqsync" with torch.distributed
from seqsync.torch._context import Context, rank, world_size
from seqsync.torch._elastic import Elastic
from seqsync.torch._mask import Mask
from seqsync.torch._parallelize import parallelize, unsplit
from seqsync.torch._step import Step

__all__ = ["Context", "Elastic", "Mask", "Step", "parallelize", "rank", "unsplit", "world_size"]
