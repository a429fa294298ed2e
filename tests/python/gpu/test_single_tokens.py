"""Packs train as in one process if a rank's kernel gets a single query or a single key."""

import contextlib
import copy

import mock_gpu
import pytest
import torch
from support.gpus import cuda
from support.parity import assert_same_gradients
from support.tiny_models import packed, tiny
from support.versions import needs
from torch.nn.attention import SDPBackend, sdpa_kernel

import seqsync.torch

pytestmark = needs("torch", "2.16", "cuDNN for several sequences")

TOLERANCE = 4 * torch.finfo(torch.bfloat16).eps


def train(lengths, is_named, options):
    """Returns the numbers of queries in cuDNN's backward passes of one sequence."""
    model = tiny(head_dim=16, use_cache=False).bfloat16()
    reference = copy.deepcopy(model).float()
    seqsync.torch.parallelize(model.cuda(), **options)
    batch = packed(*lengths)
    del batch["use_cache"]
    choice = sdpa_kernel(SDPBackend.CUDNN_ATTENTION) if is_named else contextlib.nullcontext()
    steps = 2  # the second is planned for the layers that the first has shown
    for _ in range(steps):
        reference(**batch).loss.backward()
    with choice, mock_gpu.tracing() as trace:
        for _ in range(steps):
            model(**cuda(batch)).loss.backward()
    assert_same_gradients(model.cpu().float(), reference, TOLERANCE)
    calls = [each for each in trace.launches if each.name == "_cudnn_attention_backward"]
    shapes = [call.operands[0].shape for call in calls]
    return [shape[2] for shape in shapes if len(shape) == 4]


@pytest.mark.thorough
@pytest.mark.cases(in_ci=["default"])
@pytest.mark.parametrize("is_named", [False, True], ids=["default", "cudnn by name"])
def test_one_query_behind_a_cut_has_the_gradients_of_one_process(gpus, is_named):
    lengths = 18, 1, 84, 101  # the second rank begins with the last token of the third
    _, second_rank = gpus(train, lengths, is_named, {"split": "keys", "placement": "contiguous"})
    assert 1 in second_rank


@pytest.mark.prerelease
@pytest.mark.parametrize(
    "lengths, options",
    [([1] * 40, {"split": "heads"}), ([60, 1], {"split": "keys", "placement": "whole"})],
    ids=["on all ranks", "on one rank"],
)
def test_documents_of_one_token_train_although_cudnn_is_named(gpus, lengths, options):
    """cuDNN takes no sequence of one key. One process gives it the whole pack, with a mask."""
    gpus(train, lengths, True, options)
