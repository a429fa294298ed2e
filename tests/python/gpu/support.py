"""What the tests on mock GPUs share."""

import os

import torch.distributed as dist


def process_group(backend, folder, **options):
    store = dist.FileStore(str(folder / backend), -1)
    rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    dist.init_process_group(backend, store=store, rank=rank, world_size=size, **options)


def fully_shard(module, **options):
    from torch.distributed._composable.fsdp import fully_shard  # its only name in PyTorch 2.4

    fully_shard(module, **options)
    return module
