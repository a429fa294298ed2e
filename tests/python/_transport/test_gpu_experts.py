"""transformers' expert parallelism on mock GPUs.

Its all-to-alls, FSDP2's collectives and those of seqsync use different communicators. All ranks
must launch them in one order.
"""

import contextlib
import copy
import functools
import math
import os
from unittest import mock

import mock_gpu
import pytest
import torch
import torch.distributed as dist
from support.frameworks.experts import loaded, lora_run, new_trainer, with_lora
from support.frameworks.experts import pretrained as pretrained
from support.frameworks.trainers import assert_same
from support.gpus import cuda, process_group, with_small_buckets
from support.parity import assert_close, assert_same_gradients
from support.split.variable import set_variable
from support.tiny_models import text
from torch.nn import functional as F

import seqsync.torch

pytestmark = pytest.mark.slow


def ends(*offsets):
    return torch.tensor(offsets, dtype=torch.int32, device="cuda")


def grouped_operands(dtype):
    x = torch.randn(24, 16).to("cuda", dtype)
    return x, torch.randn(3, 16, 8).to(x), ends(5, 5, 21)


def grouped_product(dtype, syncs):
    x, weights, offsets = grouped_operands(dtype)
    with mock_gpu.counting() as seen:
        out = F.grouped_mm(x, weights, offs=offsets)
    assert seen["syncs"] == syncs, seen
    assert out[:21].equal(torch.cat([x[:5] @ weights[0], x[5:21] @ weights[2]]))
    assert all(map(math.isnan, out[21:].flatten().tolist()))


def wrong_grouped_products():
    x, weights, offsets = grouped_operands(torch.bfloat16)
    shifted = x.flatten()[1:-15].view(23, 16)
    by_rows = x.t().contiguous()
    for words, a, b, offs in (
        ("same dtype", x.float(), weights, offsets),
        ("int32", x, weights, offsets.long()),
        ("same device", x, weights, offsets.cpu()),
        ("multiple of 16 bytes", x[:, :12].contiguous(), weights[:, :12], offsets),
        ("data_ptr to be aligned", shifted, weights, offsets),
        ("a group is not aligned", by_rows.t(), weights, offsets),
        ("no group may be empty", by_rows, x, ends(8, 8, 24)),
        ("must rise", x, weights, ends(5, 4, 21)),
        ("within the operand", x, weights, ends(5, 5, 25)),
    ):
        with pytest.raises((AssertionError, RuntimeError), match=words):
            F.grouped_mm(a, b, offs=offs)

    counts = torch.histc(ends(0, 2, 2, 3), bins=3, min=0, max=2)
    assert counts.dtype == torch.int32 and counts.tolist() == [1, 0, 2]
    assert torch.histc(ends(0, 0, 0), bins=1, min=0, max=0).tolist() == [3]  # one expert


def test_the_mock_has_the_rules_of_grouped_products(gpus):
    for dtype, capability, syncs in (
        (torch.float32, 90, 1),
        (torch.bfloat16, 80, 1),
        (torch.bfloat16, 90, 0),
    ):
        gpus(grouped_product, dtype, syncs, workers=1, env=mock_gpu.settings(capability=capability))
    gpus(wrong_grouped_products, workers=1)


def on_gpus(folder, ep_size, cp_size, adapt=lambda model: model, **options):
    """The parallelized model, and the same one without any parallelism."""
    process_group("nccl", folder)
    model = adapt(loaded(folder, {"fsdp_size": 4, "ep_size": ep_size}, **options))
    reference = adapt(loaded(folder, None, **options).cuda())
    return seqsync.torch.parallelize(model, cp_size=cp_size), reference


def train(model, reference, *batches, tolerance=1e-5):
    """One step. With one group, it takes the first of `batches`."""
    model.zero_grad()
    reference.zero_grad()
    batches = [*map(cuda, batches[: seqsync.torch.data_parallel_size(model)])]
    own = seqsync.torch.data_parallel_rank(model)
    loss = model(**batches[own]).loss
    loss.backward()
    expected = [reference(**batch).loss for batch in batches]
    (sum(expected) / len(batches)).backward()
    assert_close(loss, expected[own], tolerance)
    gathered = copy.deepcopy(reference)
    for p, copied in zip(model.parameters(), gathered.parameters(), strict=True):
        copied.grad = p.grad.full_tensor() if hasattr(p.grad, "full_tensor") else p.grad
    assert_same_gradients(gathered, reference, tolerance)


def unequal_groups(model, reference):
    too_short = text(1, 2)
    positions = torch.cat([*map(torch.arange, (31, 1, 28))])[None]
    train(model, reference, text(1, 60), text(1, 37))
    train(model, reference, too_short, text(2, 40, left=(4,), right=(0, 19)))
    for each in (model, reference):
        each.gradient_checkpointing_enable({"use_reentrant": False})
    train(model, reference, text(3, 30, right=(25, 0, 7)), too_short)
    for each in (model, reference):
        each.gradient_checkpointing_enable({"use_reentrant": True})
    train(model, reference, text(1, 60) | {"position_ids": positions}, text(1, 50))
    assert seqsync.torch.explain(model).split_share > 0.9


def in_one_order(folder, ep_size, cp_size):
    unequal_groups(*on_gpus(folder, ep_size, cp_size))


@pytest.mark.prerelease
@pytest.mark.parametrize("ep_size, cp_size", [(4, 2), (4, 4), (2, 4), (2, 2)])
def test_experts_keep_one_order(gpus, pretrained, ep_size, cp_size):
    gpus(with_small_buckets, in_one_order, pretrained, ep_size, cp_size, workers=4)


def beside_buckets(folder):
    """FSDP2 does not have the weights of LoRA, so seqsync's buckets join the other collectives."""
    model, reference = on_gpus(folder, 4, 2, with_lora)
    train(model, reference, text(1, 60), text(1, 37))
    with seqsync.torch.unsplit(model) if dist.get_rank() < 2 else contextlib.nullcontext():
        train(model, reference, text(1, 60), text(1, 37))
    unequal_groups(model, reference)


@pytest.mark.prerelease
def test_experts_and_buckets_keep_one_order(gpus, pretrained):
    gpus(with_small_buckets, beside_buckets, pretrained, workers=4)


def with_a_wrong_order(folder):
    """Rank 0 sums over its group before the experts' results return, and the others after it."""
    from transformers.distributed.expert_parallel import AllToAllEP

    def sum_over_group():
        """`Group.sum` would first wait in the daemon, where the mock sees no deadlock."""
        whole = model._seqsync.context.runtime.group.transport._links.whole
        whole.start("allreduce", [torch.ones(1, device="cuda")], dist.AllreduceOptions())()

    def combine(*arguments, original=AllToAllEP._combine_tokens):
        if dist.get_rank() == 0:
            sum_over_group()
            return original(*arguments)
        result = original(*arguments)
        sum_over_group()
        return result

    model, reference = on_gpus(folder, 4, 2)
    with mock.patch.object(AllToAllEP, "_combine_tokens", combine):
        train(model, reference, text(1, 60), text(1, 37))


@pytest.mark.prerelease
@pytest.mark.needs_mock("their findings")
def test_the_mock_notices_experts_in_a_wrong_order(gpus, pretrained):
    words = r"orders differ(?=.* rank 0 is in all-reduce).* rank 1 is in a message"
    with pytest.raises(pytest.fail.Exception, match=words):
        gpus(with_small_buckets, with_a_wrong_order, pretrained, workers=4)


def in_bfloat16(folder):
    """Every token goes to all experts, since rounding would change a choice among them."""
    model, reference = on_gpus(folder, 2, 4, dtype=torch.bfloat16, num_experts_per_tok=4)
    train(model, reference, text(2, 41, right=(0, 19)), tolerance=5e-2)


@pytest.mark.prerelease
def test_the_grouped_kernel_takes_the_rows_of_a_rank(gpus, pretrained):
    gpus(with_small_buckets, in_bfloat16, pretrained, workers=4)


def as_under_torchrun(folder):
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="1")  # never used
    os.environ["LOCAL_WORLD_SIZE"] = os.environ["WORLD_SIZE"]
    process_group("nccl", folder)


def under_trainer(folder, in_turns):
    """Trainer's hooks add an all-reduce for each weight of LoRA to the backward pass."""
    size = os.environ["WORLD_SIZE"]
    as_under_torchrun(folder / size)
    added = functools.partial(seqsync.torch.parallelize, cp_size=2)
    if in_turns:
        set_variable(2)
        added = id
    sharding = {"fsdp_size": int(size), "ep_size": int(size)}
    return lora_run(folder / size, folder, sharding, added, True, use_cpu=False, save_strategy="no")


@pytest.mark.prerelease
def test_trainer_keeps_one_order(gpus, launch_with_line, pretrained):
    expected = launch_with_line(
        lambda folder, added: lora_run(folder, pretrained, None, added, False), 2
    )
    for workers, in_turns in ((4, False), (2, True)):
        (pretrained / str(workers)).mkdir()
        actual, *_ = gpus(with_small_buckets, under_trainer, pretrained, in_turns, workers=workers)
        assert_same(actual, expected)


def with_tensor_parallelism(folder):
    """accelerate takes it only on GPUs."""
    as_under_torchrun(folder)
    model = loaded(folder, {"tp_size": 2, "ep_size": 2, "tp_plan": {}})
    trainer = new_trainer(folder, model, use_cpu=False)
    with pytest.raises(seqsync.UnsupportedError, match=r"tensor parallelism.*FSDP2.*cp_size"):
        seqsync.torch.parallelize(trainer)
    set_variable(2)
    with pytest.raises(seqsync.UnsupportedError, match=r"DistributedConfig.*FSDP2"):
        trainer.train()


@pytest.mark.thorough
def test_trainer_refuses_tensor_parallelism(gpus, pretrained):
    gpus(with_tensor_parallelism, pretrained)
