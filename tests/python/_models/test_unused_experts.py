"""transformers 4 has a module for each expert, which gets no gradient without tokens.

With zeros in place of None, weight decay and momentum would move it.
"""

import pytest
import torch
import torch.distributed as dist
from support.split.variable import set_variable
from support.tiny_models import skipping_padding, text, tiny
from support.versions import has
from torch.nn.parallel import DistributedDataParallel

from seqsync.torch import parallelize

pytestmark = [
    pytest.mark.oldest,
    pytest.mark.skipif(has("transformers", "5.0"), reason="a layer's experts share one weight"),
]


def gradients(wrap, seed):
    model = tiny("mixtral", num_local_experts=48, num_hidden_layers=1)
    wrapped = wrap(model)
    found = []
    torch.manual_seed(seed)
    for batch in text(1, 24), text(2, 24, right=(0, 15)), text(2, 24, left=(0, 15)):
        model.zero_grad()
        wrapped(**batch, use_cache=False).loss.backward()
        found.append([p.grad for p in model.parameters()])
        assert any(grad is None for grad in found[-1])
    return found


@skipping_padding()
def in_both_modes():
    def ddp(model):
        return DistributedDataParallel(model, find_unused_parameters=True)

    torch.testing.assert_close(gradients(parallelize, 0), gradients(lambda model: model, 0))
    expected = gradients(ddp, dist.get_rank())
    set_variable(2)
    torch.testing.assert_close(gradients(ddp, dist.get_rank()), expected)


def test_an_expert_without_tokens_has_no_gradient(launch):
    launch(in_both_modes)
