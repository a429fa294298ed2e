"""The README's loop and an unchanged accelerate script, against their runs without seqsync.

They also run on the oldest PyTorch, whose process group for NCCL is the one that most trainers use.
"""

import gc
import os

import mock_gpu
import pytest
import torch
from support.gpus import fully_shard, process_group
from support.parity import assert_close
from support.split.variable import flat_state, set_variable
from support.tiny_models import LABELS_PADDING, PACKS, packed, text, tiny
from support.versions import has
from torch.utils.data import DataLoader
from transformers import BatchEncoding

import seqsync.torch

pytestmark = [pytest.mark.slow, pytest.mark.oldest]

TOLERANCES = {"no": 1e-4, "bf16": 5e-2}


def readme_loop(added_line, precision):
    """Returns the losses, and the change of the weights."""
    model = added_line(tiny(use_cache=False).cuda())
    start = flat_state(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    loader = [text(1, 61), text(2, 40), text(1, 3)]
    loader += [text(3, 37, right=(0, 9, 30))] * LABELS_PADDING + [packed(18, 1, 50)] * PACKS
    losses = []
    for batch in loader:
        with torch.autocast("cuda", torch.bfloat16, enabled=precision == "bf16"):
            loss = model(**BatchEncoding(batch).to("cuda")).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    return torch.tensor(losses), flat_state(model) - start


def with_the_added_line():
    for precision, tolerance in TOLERANCES.items():
        expected = readme_loop(lambda model: model, precision)
        with mock_gpu.counting() as seen:
            actual = readme_loop(seqsync.torch.parallelize, precision)
        assert seen["received"] and seen["attention"]
        for pair in zip(actual, expected, strict=True):
            assert_close(*pair, tolerance)


@pytest.mark.prerelease
@pytest.mark.parametrize("nodes", [1, 2])
def test_the_loop_of_the_readme(gpus, nodes):
    gpus(with_the_added_line, nodes=nodes)


def accelerate_script(wrapper, precision):
    """Returns the losses, the change of the weights, and the model."""
    from accelerate import Accelerator, FullyShardedDataParallelPlugin
    from accelerate.state import AcceleratorState, GradientState

    gc.collect()  # the objects of the previous script
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()
    shards_by_hand = wrapper == "FSDP2" and not has("torch", "2.6")  # as accelerate refuses to
    plugin = None
    if wrapper == "FSDP2" and not shards_by_hand:
        plugin = FullyShardedDataParallelPlugin(
            fsdp_version=2, auto_wrap_policy="transformer_based_wrap"
        )
    accelerator = Accelerator(
        gradient_accumulation_steps=2, mixed_precision=precision, fsdp_plugin=plugin
    )
    model = tiny(use_cache=False)
    start = flat_state(model)
    samples = [text(1, 20 + 7 * i)["input_ids"][0] for i in range(8)]
    loader = accelerator.prepare(DataLoader(samples))
    if shards_by_hand:
        model = accelerator.prepare_model(model, evaluation_mode=True)
        for module in (*model.model.layers, model):
            fully_shard(module)
        optimizer = accelerator.prepare(torch.optim.SGD(model.parameters(), 0.1))
    else:
        model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1))

    losses = []
    for ids in loader:
        with accelerator.accumulate(model):
            loss = model(ids, labels=ids).loss
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
        losses.append(loss.item())
    return torch.tensor(losses), flat_state(model).cpu() - start, model


def with_the_variable(wrapper, folder):
    os.environ.update(LOCAL_WORLD_SIZE="2", MASTER_ADDR="127.0.0.1", MASTER_PORT="1")  # never used
    process_group("nccl", folder)
    plain = {precision: accelerate_script(wrapper, precision)[:2] for precision in TOLERANCES}
    set_variable(2)
    for precision, (expected_losses, expected_change) in plain.items():
        losses, change, model = accelerate_script(wrapper, precision)
        assert seqsync.torch.explain(model).split_share > 0.9
        assert_close(change, expected_change, TOLERANCES[precision])
        assert_close(losses, expected_losses, TOLERANCES[precision])


@pytest.mark.thorough
@pytest.mark.cases(in_ci=["DDP"])
@pytest.mark.parametrize("wrapper", ["DDP", "FSDP2"])
def test_an_accelerate_script_with_the_variable(gpus, tmp_path, wrapper):
    gpus(with_the_variable, wrapper, tmp_path, imports=["accelerate.accelerator"])
