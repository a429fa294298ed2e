"""A batch for each group of ranks, and its comparison with one process."""

import torch
import torch.distributed.fsdp

from seqsync.torch import data_parallel_rank, data_parallel_size
from support.parity import assert_close
from support.tiny_models import text


def batches(count, seed=0):
    """One for each group, each with a shape of its own."""
    torch.manual_seed(seed)
    return [text(1 + i, 40 + 25 * i + seed, right=(3 * i,)) for i in range(count)]


def backward(model, reference, seed=0, wrapper=None, **options):
    every = batches(data_parallel_size(model), seed)
    loss = (wrapper or model)(**every[data_parallel_rank(model)], **options).loss
    expected = [reference(**batch).loss for batch in every]
    assert_close(loss, expected[data_parallel_rank(model)])
    loss.backward()
    (sum(expected) / len(every)).backward()
