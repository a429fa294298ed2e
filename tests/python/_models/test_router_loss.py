"""With `per_rank_batches`, the router of a mixture of experts does not count added padding."""

import pytest
import torch
from support.groups import gloo
from support.parity import assert_close, gradient, pair
from support.tiny_models import LARGE, PACKS, packed, text, tiny
from torch import nn

from seqsync.torch import rank


def routers(model):
    return nn.ModuleList(layer.mlp.gate for layer in model.model.layers)


def mixture():
    options = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
    model = tiny(
        "qwen3_moe", output_router_logits=True, router_aux_loss_coef=1.0, **options | LARGE
    )
    return pair(model, per_rank_batches=True)


def assert_same_routers(model, reference):
    assert_close(gradient(routers(model)), gradient(routers(reference)))
    model.zero_grad()
    reference.zero_grad()


def padded_together(batches):
    longest = max(batch["input_ids"].shape[1] for batch in batches)
    rows = [batch["input_ids"] for batch in batches]
    ids = torch.cat([nn.functional.pad(x, (0, longest - x.shape[1])) for x in rows])
    return {"input_ids": ids, "attention_mask": (ids > 0).long()}


def in_a_bare_loop():
    model, reference = mixture()
    cases = []
    for batches in [text(1, 40), text(2, 24)], [text(2, 40, right=(9, 0)), text(1, 24, right=(5,))]:
        whole = padded_together(batches)
        lengths = [x["input_ids"].shape[1] for x in batches for _ in x["input_ids"]]
        cases.append((batches, whole, torch.arange(40) < torch.tensor(lengths)[:, None]))
    if PACKS:
        packs = [packed(20, 20), packed(10, 7)]
        whole = {
            name: torch.cat([x[name] for x in packs], 1) for name in ("input_ids", "position_ids")
        }
        cases.append((packs, whole, torch.ones(57, dtype=torch.bool)))

    for batches, whole, is_passed in cases:
        actual = model(**batches[rank()])
        expected = reference(**whole, use_cache=False)
        assert_close(actual.aux_loss, expected.aux_loss)
        actual.aux_loss.backward()
        expected.aux_loss.backward()
        assert_same_routers(model, reference)
        in_tuple = model(**batches[rank()], return_dict=False)[-1]
        for layers in actual.router_logits, in_tuple:
            for logits, all_rows in zip(layers, expected.router_logits, strict=True):
                assert_close(logits, all_rows[is_passed.flatten()])


def test_the_router_loss_is_that_of_one_process(ranks):
    ranks(in_a_bare_loop)


def under_a_trainer(folder):
    """The head runs on the rank's own samples, with its own mask."""
    gloo(folder)
    model, reference = mixture()
    wrapped = nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
    for batches in (
        [text(1, 40), text(1, 24)],
        [text(1, 32, right=(9,)), text(1, 32, right=(2,))],
        [text(2, 40, right=(9, 0)), text(1, 3, right=(1,))],  # as many tokens as there are samples
    ):
        actual = wrapped(**batches[rank()], num_items_in_batch=50)
        actual.loss.backward()
        expected = [reference(**batch, num_items_in_batch=50) for batch in batches]
        (sum(x.loss for x in expected) / 2).backward()
        assert_close(actual.aux_loss, expected[rank()].aux_loss)
        assert_same_routers(model, reference)


@pytest.mark.prerelease
def test_a_trainer_gets_the_router_loss_of_its_own_samples(ranks, tmp_path):
    ranks(under_a_trainer, tmp_path)
