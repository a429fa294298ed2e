"""A script may freeze its weights, move them, or keep values in their attributes."""

import functools
import os
from unittest import mock

import pytest
import torch
from support.split.jobs import PROBES, Job, compare, compare_on_gpus, error, expecting
from support.split.short import LanguageModel, threshold
from support.split.variable import set_variable
from support.versions import has

from seqsync.torch._core.consistency import differences

pytestmark = pytest.mark.slow
thorough = pytest.mark.thorough

SHARDED = ["FSDP2"] * has("torch", "2.6")
ZERO = "ZeRO-1", "ZeRO-2", "ZeRO-3"


@expecting(warning="the ranks make different uses of a sharded tensor")  # under ZeRO
def gradients_of_samples(job):
    """Hooks count the calls and keep each sample's gradient on a weight, as those of Opacus do."""
    model = job.wrap()
    layer = job.nets[0].blocks[0].out
    bias = layer.bias
    bias.calls, bias.history = 0, []

    def count_call(*_):
        bias.calls += 1

    def keep_gradient(_module, _inputs, grads):
        bias.calls -= 1
        bias.grad_sample = grads[0].sum(1)
        bias.history.append(grads[0].shape[1])

    layer.register_forward_hook(count_call)
    layer.register_full_backward_hook(keep_gradient)
    for _ in range(3):
        x = job.batch()
        loss = error(model(x), x)
        job.log.append(bias.calls)
        job.backward(loss, model)
        job.log += [bias.calls, *bias.history, bias.grad_sample.norm().item()]
        del bias.grad_sample
        job.step(model)


def frozen_after_the_call(job, name="blocks.0.out", tokens=(0, 0), **options):
    """Under DDP, the ranks freeze the layer in different steps. DDP still waits for its hook."""
    model = job.wrap(**options)
    layer = job.nets[0].get_submodule(name)
    frozen_steps = 1, 2 + job.rank * (job.wrapper == "DDP")
    for step in range(4):
        x = job.batch(tokens[job.rank % 2])
        loss = error(model(x), x)
        layer.requires_grad_(step not in frozen_steps)
        job.backward(loss, model)
        layer.requires_grad_()
        job.log.append(layer.weight.grad is None)
        job.step(model)


def frozen_in_the_root(job):
    frozen_after_the_call(job, "last")


def frozen_in_a_short_batch(job, **options):
    with threshold(30):
        frozen_after_the_call(job, tokens=(50, 20), **options)


FROZEN = (
    frozen_after_the_call,
    functools.partial(frozen_after_the_call, find_unused_parameters=True),
    expecting(whole=True)(frozen_in_a_short_batch),
    expecting(whole=True)(functools.partial(frozen_in_a_short_batch, find_unused_parameters=True)),
)


@pytest.mark.thorough
@pytest.mark.oldest
def test_attributes_and_frozen_layers(launch):
    launch(compare, 2, [("DDP", loop) for loop in (gradients_of_samples, *FROZEN)])


@thorough
def test_the_same_on_gpus(gpus, tmp_path):
    gpus(compare_on_gpus, tmp_path, 2, [("DDP", loop) for loop in (gradients_of_samples, *FROZEN)])


@thorough
@pytest.mark.xdist_group("frameworks")
@pytest.mark.parametrize("wrapper", [*SHARDED, *ZERO, "FSDP1 original"])
def test_the_same_with_sharding(launch, with_deepspeed, wrapper):
    functions = gradients_of_samples, frozen_after_the_call, frozen_in_the_root
    launch(compare, 2, [(wrapper, loop) for loop in functions])


def frozen_head_and_tiles(job):
    """seqsync itself computes these layers again in the backward pass."""
    model = job.wrap(LanguageModel)
    (net,) = job.nets
    PROBES["steps"] = [[]]
    for step in range(3):
        loss, _ = model(torch.randint(4096, (1, 200 + job.rank)))
        (net.head, net.blocks[0].out)[step % 2].requires_grad_(False)
        job.backward(loss, model)
        net.requires_grad_()
        job.step(model)


@thorough
@pytest.mark.parametrize("tile_tokens", ["", "32"])
def test_a_frozen_layer_that_is_computed_again(launch, tile_tokens):
    def main():
        os.environ.update(SEQSYNC_TILE_TOKENS=tile_tokens)
        compare(2, [("DDP", expecting(whole=True)(frozen_head_and_tiles))])

    launch(main)


# Weights that differ between the ranks in some calls


@torch.no_grad()
def move_in_place(model, _optimizer):
    for p in model.parameters():
        p.add_(p.grad)


def move_through_data(model, _optimizer):
    for p in model.parameters():
        p.data.add_(p.grad + 0 * p.data)


def assign_data(model, _optimizer):
    for p in model.parameters():
        p.data = p.data + p.grad


def step_without_average(_model, optimizer):
    optimizer.step()


def sharpness_aware_step(job, move, ordinary_steps):
    model = job.wrap()
    job.train(model, lambda x, _: error(model(x), x), steps=ordinary_steps)
    x = job.batch()
    with model.no_sync():
        error(model(x), x).backward()
    move(model, job.optimizers[model])
    model.zero_grad()
    job.backward(error(model(x), x), model)
    job.step(model)


@pytest.mark.parametrize("ordinary_steps", [1, *(pytest.param(x, marks=thorough) for x in (0, 2))])
def test_own_weights_are_sent_in_any_call(launch, ordinary_steps):
    moves = move_in_place, move_through_data, assign_data, step_without_average
    step = functools.partial(sharpness_aware_step, ordinary_steps=ordinary_steps)
    launch(compare, 2, [("DDP", functools.partial(step, move=move)) for move in moves])


def hashes_in_six_steps():
    set_variable(2)
    job = Job("DDP")
    model = job.wrap()
    job.optimizers[model] = torch.optim.AdamW(model.parameters())
    with mock.patch.object(differences, "start_digest", wraps=differences.start_digest) as digest:
        job.train(model, lambda x, _: error(model(x), x), steps=6)
    return sum(bool(call.args[0]) for call in digest.call_args_list)


def test_the_weights_are_read_once_for_all_turns_of_a_call(launch):
    assert launch(hashes_in_six_steps) == [6, 6]


@expecting(whole=True, warning="it bypasses DDP")
def inner_module(job):
    model = job.wrap()
    job.train(model, lambda x, _: error(model.module(x), x))


def test_training_the_module_inside_ddp_runs_whole(launch):
    _, [(_, _, warnings)] = launch(compare, 2, [("DDP", inner_module)])[0]
    assert len(warnings) == 1
