"""The router loss of a mixture of experts is that of one process, with padding and with packs."""

import pytest
import torch
from support.parity import assert_close, gradient, pair
from support.split.variable import set_variable
from support.tiny_models import LARGE, PACKS, packed, text, tiny
from torch import nn

from seqsync.torch import explain, rank


def mixture():
    experts = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
    router = {"output_router_logits": True, "router_aux_loss_coef": 1.0}
    return tiny("qwen3_moe", use_cache=False, **experts, **router, **LARGE)


def gradient_of_routers(model):
    """It also clears all gradients."""
    result = gradient(nn.ModuleList(layer.mlp.gate for layer in model.model.layers))
    model.zero_grad()
    return result


def with_a_shared_batch():
    model, reference = pair(mixture())
    batches = [text(3, 40, right=(9, 0, 21)), *[packed(20, 20, 10, 7)] * PACKS]
    for batch in batches:
        actual, expected = model(**batch), reference(**batch)
        assert_close(actual.aux_loss, expected.aux_loss)
        actual.aux_loss.backward()
        expected.aux_loss.backward()
        assert_close(gradient_of_routers(model), gradient_of_routers(reference))

        is_token = batch.get("attention_mask", batch["input_ids"]).flatten() > 0
        in_tuple = model(**batch, return_dict=False)[-1]
        for layers in actual.router_logits, in_tuple:
            for ours, theirs in zip(layers, expected.router_logits, strict=True):
                assert_close(ours[is_token], theirs[is_token])


def test_the_router_loss_is_that_of_one_process(ranks):
    ranks(with_a_shared_batch)


def with_the_variable():
    set_variable(2)
    model, reference = mixture(), mixture()
    wrapped = nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
    torch.manual_seed(0)
    for batches in (
        [text(1, 40), text(1, 24)],
        [text(1, 32, right=(9,)), text(1, 32, right=(2,))],
        [text(2, 40, right=(9, 0)), text(1, 3, right=(1,))],  # as many tokens as there are samples
    ):
        actual = wrapped(**batches[rank()], num_items_in_batch=50)
        actual.loss.backward()
        assert explain(model).split_calls
        expected = [reference(**batch, num_items_in_batch=50) for batch in batches]
        (sum(x.loss for x in expected) / 2).backward()
        assert_close(actual.aux_loss, expected[rank()].aux_loss)
        assert_close(gradient_of_routers(model), gradient_of_routers(reference))


@pytest.mark.thorough
def test_under_the_variable_each_rank_gets_the_router_loss_of_its_own_samples(launch):
    launch(with_the_variable)
