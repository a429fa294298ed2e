"""What the tests on mock GPUs share."""

import contextlib
import os
import warnings
from unittest import mock

import mock_gpu
import torch
import torch.distributed as dist


def process_group(backend, folder, **options):
    store = dist.FileStore(str(folder / backend), -1)
    rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    dist.init_process_group(backend, store=store, rank=rank, world_size=size, **options)


def fully_shard(module, **options):
    from torch.distributed._composable.fsdp import fully_shard  # its only name in PyTorch 2.4

    fully_shard(module, **options)
    return module


def cuda(batch):
    return {name: x.cuda() for name, x in batch.items()}


def loss_of(model, batch, autocast=False):
    with torch.autocast("cuda", torch.bfloat16, enabled=autocast):
        out = model(**batch)
    return out.loss if "labels" in batch else out.sample.float().square().mean()


@contextlib.contextmanager
def warned():
    """After the block, the result has the texts of seqsync's warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield (texts := [])
    texts += [str(each.message) for each in caught if _is_of_seqsync(each)]


def _is_of_seqsync(warning):
    return warning.category.__name__ == "SeqsyncWarning" or "seqsync" in warning.filename


def with_small_buckets(function, *arguments):
    """Even a tiny model then sends gradients between its other collectives."""
    with mock.patch("seqsync.torch._core.averaging.gradients.BUCKET_BYTES", 200):
        return function(*arguments)


# No test has so many tokens, but the checksums of large weights have longer vectors.
WITHOUT_VALUES = mock_gpu.settings(without_values=1, longest_index=1 << 19)


def set_launcher_variables():
    size = os.environ["WORLD_SIZE"]
    os.environ.update(LOCAL_WORLD_SIZE=size, MASTER_ADDR="127.0.0.1", MASTER_PORT="1")  # never used


def join(folder):
    set_launcher_variables()
    process_group("nccl", folder)
