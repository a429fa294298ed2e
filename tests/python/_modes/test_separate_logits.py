"""With `per_rank_batches="separate"`, only a call's owner computes its logits."""

import pytest
import torch
from support.groups import gloo
from support.models.separate_batches import BOTH, FIRST, compare, force, separate
from support.parity import assert_close
from support.tiny_models import text, tiny
from torch import nn
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel

from seqsync.torch import rank

CLASSES = 1200
TOKENS = 128, 72  # of each rank's call


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(CLASSES, 8)
        self.head = nn.Linear(8, CLASSES)
        self.head.weight = self.embed.weight

    def forward(self, ids, has_loss=True):
        logits = (self.head(self.embed(ids).tanh()) / 4).tanh() * 4
        if not has_loss:
            return None, logits
        return F.cross_entropy(logits.flatten(0, 1), ids.flatten()), logits


def changed_in_place(logits):
    view, copy = logits.detach(), logits.clone()
    logits[:, 3:9] *= 2
    logits.squeeze_(0)
    return (logits[5] * view[0, 6] * copy[0, 7]).sum()


USES = [lambda logits: logits.log_softmax(-1)[..., 0].mean(), changed_in_place]


def draw_ids():
    return torch.randint(CLASSES, (1, TOKENS[rank()]))


def largest_allocation(function):
    with torch.profiler.profile(profile_memory=True) as profile:
        function()
    return max(event.self_cpu_memory_usage for event in profile.events())


def uses_of_logits(folder):
    gloo(folder)
    model, reference = separate(Model)
    force(BOTH)
    model(draw_ids())[0].backward()  # the first call runs whole

    for use in USES:

        def step(net, use=use):
            loss, logits = net(draw_ids())
            assert type(logits) is torch.Tensor, "an extension needs a plain tensor"
            own_loss = use(logits) if rank() == 0 else loss
            (loss + own_loss).backward()
            return loss, own_loss

        compare(model, reference, step)

    def gradient_of_logits(net):
        _, logits = net(draw_ids())
        loss = logits.sin().sum()
        (grad,) = torch.autograd.grad(loss, logits, retain_graph=True)
        loss.backward()
        return [grad]

    compare(model, reference, gradient_of_logits)

    def without_loss(net):
        _, logits = net(draw_ids(), has_loss=False)
        logits.square().mean().backward()
        return [logits]

    compare(model, reference, without_loss)

    ids = draw_ids()
    (loss, logits), (_, expected) = model(ids), reference(ids)
    loss.backward()
    torch.optim.SGD(model.parameters(), lr=10).step()
    assert_close(logits, expected)


@pytest.mark.prerelease
def test_a_loss_on_the_logits_has_the_gradient_of_ddp(ranks, tmp_path):
    ranks(uses_of_logits, tmp_path)


def largest_allocations(folder):
    gloo(folder)
    model, _ = separate(Model)
    model = DistributedDataParallel(model, find_unused_parameters=True)
    force(FIRST)
    logits_bytes = 2 * TOKENS[0] * CLASSES

    def step():
        with torch.autocast("cpu", torch.bfloat16):
            loss, logits = model(draw_ids())
        logits = logits.float()  # as accelerate does
        (loss + logits.mean()).backward()

    step()  # the first call runs whole
    return largest_allocation(step) / logits_bytes


@pytest.mark.prerelease
def test_only_the_owner_computes_the_logits(ranks, tmp_path):
    owner, helper = ranks(largest_allocations, tmp_path)
    assert owner == 2
    assert helper <= 2 * TOKENS[1] / TOKENS[0]  # its own logits in float32


def padded_text(folder):
    gloo(folder)
    model, reference = separate(lambda: tiny(vocab_size=CLASSES))
    force(BOTH)

    def step(net):
        batch = text(2, TOKENS[rank()], right=(0, 20))
        output = net(**batch)
        logits = output.logits[batch["attention_mask"] > 0]
        (output.loss + logits.logsumexp(-1).mean()).backward()
        return output.loss, logits

    for _ in range(3):
        compare(model, reference, step)


@pytest.mark.prerelease
def test_the_logits_of_padded_text(ranks, tmp_path):
    ranks(padded_text, tmp_path)
