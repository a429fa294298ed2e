"""Trains the model of train.py, a step for each line of input. It knows nothing of seqsync.

After each step, a rank prints its seconds. At the end, rank 0 writes the change of its weights.
"""

import os
import sys

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from train import timed_step, transformer


def with_bf16_hook(model):
    model = DistributedDataParallel(model)
    # DDP refuses this hook by its name unless NCCL is installed, although Gloo sums bf16 too.
    model.register_comm_hook(None, lambda group, bucket: bf16_compress_hook(group, bucket))
    return model


def with_hsdp(model):
    """Each host is a replica."""
    shards = int(os.environ["LOCAL_WORLD_SIZE"])
    shape = dist.get_world_size() // shards, shards
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard"))
    for module in (*model.layers, model):
        fully_shard(module, mesh=mesh)
    return model


WRAPPERS = {"ddp": DistributedDataParallel, "hook": with_bf16_hook, "hsdp": with_hsdp}


@torch.no_grad()
def local_weights(model):
    shards = (x.to_local() if isinstance(x, DTensor) else x for x in model.parameters())
    return torch.cat([x.flatten() for x in shards])


def main(path, wrapper, tokens):
    dist.init_process_group("gloo")
    model = WRAPPERS[wrapper](transformer())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    first = local_weights(model) if dist.get_rank() == 0 else None
    torch.manual_seed(dist.get_rank())
    for _ in sys.stdin:
        dist.barrier()
        print(timed_step(model, optimizer, int(tokens)), flush=True)
    if first is not None:
        torch.save(local_weights(model) - first, path)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
