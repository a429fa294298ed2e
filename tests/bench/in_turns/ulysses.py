"""Splits a Wan with DeepSpeed's Ulysses. Each rank has some rows of every frame."""

from unittest import mock

import deepspeed.comm
import torch
import torch.distributed as dist
from deepspeed.comm.torch import TorchBackend
from deepspeed.sequence.layer import DistributedAttention
from diffusers.models.transformers import transformer_wan


def own_rows(video: torch.Tensor) -> torch.Tensor:
    return video.chunk(dist.get_world_size(), 3)[dist.get_rank()].contiguous()


def apply(model: transformer_wan.WanTransformer3DModel) -> None:
    """Puts the all-to-alls around self-attention, and gives each rank its rotary embeddings."""
    rank, size = dist.get_rank(), dist.get_world_size()
    # DeepSpeed would compile an all-reduce for inference, which Ulysses does not use.
    with mock.patch("deepspeed.comm.torch.build_shm_op", return_value=None):
        deepspeed.comm.comm.cdb = TorchBackend("gloo", None, None)
    local, whole_rope = transformer_wan.dispatch_attention_fn, model.rope.forward
    across = DistributedAttention(local, dist.group.WORLD, scatter_idx=2, gather_idx=1)

    def attention(q: torch.Tensor, k: torch.Tensor, v: torch.Tensor, **_: object) -> torch.Tensor:
        return across(q, k, v, batch_dim_idx=0)

    def own_rope(x: torch.Tensor) -> list[torch.Tensor]:
        tables = whole_rope(x.repeat(1, 1, 1, size, 1))
        return [t.unflatten(1, (x.shape[2], size, -1))[:, :, rank].flatten(1, 2) for t in tables]

    model.rope.forward = own_rope
    with_all_to_alls = mock.patch.object(transformer_wan, "dispatch_attention_fn", attention)
    for block in model.blocks:
        block.attn1.forward = with_all_to_alls(block.attn1.forward)
