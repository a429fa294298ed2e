"""On mock GPUs, the host's waits do not grow with the layers, and dropout is as unsplit."""

import json
import math
from unittest import mock

import mock_gpu
import pytest
import torch
from support.gpus import cuda, loss_of
from support.groups import seqctl
from support.parity import assert_close, assert_same_gradients, pair
from support.sharded.calls import host, split
from support.tiny_models import text, tiny
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import seqsync.torch
from seqsync.torch._core.readings import LatestLoss, Readings
from seqsync.torch._sharded.attention import masks

TOKENS = 41


class Stack(nn.Module):
    """`mask_of` gives the mask of each layer."""

    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(16, 48) for _ in range(3))

    def forward(self, x, mask, mask_of, layers=3, recomputes=True):
        for number in range(layers):
            if recomputes:
                x = checkpoint(self.attend, number, x, mask, mask_of, use_reentrant=False)
            else:
                x = self.attend(number, x, mask, mask_of)
        return x

    def attend(self, number, x, mask, mask_of):
        q, k, v = self.layers[number](x).unflatten(-1, (3, 2, 8)).permute(2, 0, 3, 1, 4)
        y = F.scaled_dot_product_attention(q, k, v, mask_of(mask, number))
        return x + y.transpose(1, 2).flatten(2)


def shared(mask, _):
    return mask


def rebuilt(mask, _):
    return mask.clone()


def padding():
    position = torch.arange(TOKENS, device="cuda").view(1, 1, 1, -1)
    return (position < 9) | (position > 15)


def additive(value):
    return torch.where(padding(), 0.0, value)


def tokens():
    return torch.randn(1, TOKENS, 16).cuda()


def waits_of_step(models, mask, mask_of, **options):
    """Also compares the step with one process."""
    model, reference = models
    x = tokens()
    expected = reference(x, mask.clone(), mask_of, **options)
    expected.square().mean().backward()
    model._seqsync.context.runtime.step_count = 4  # a step without the periodic comparisons
    with mock_gpu.counting() as seen:
        actual = model(x, mask.clone(), mask_of, **options)
        actual.square().mean().backward()
    assert_close(actual, expected)
    assert_same_gradients(model, reference)
    return seen["syncs"]


def waits_of_layer(models, mask, mask_of=shared):
    few, many = (waits_of_step(models, mask, mask_of, layers=layers) for layers in (2, 3))
    return many - few


def layers_with_masks():
    models = model, _ = pair(Stack().cuda())
    waits_of_step(models, padding(), shared)  # the first step also sets up the job
    for mask in (padding(), additive(-math.inf), additive(-1e4)):
        assert waits_of_layer(models, mask) == 0
    bias = torch.randn(1, 2, TOKENS, TOKENS).cuda()
    assert waits_of_layer(models, bias, rebuilt) == 0
    assert waits_of_layer(models, padding(), rebuilt) == 1  # and none in the recomputation

    # With too many irregular sequences, an extra channel hides the padding.
    with mock.patch.object(masks, "_IRREGULAR_MAX", 0):
        assert waits_of_layer(models, padding()) == 0
        with pytest.raises(seqsync.Error, match="has a norm above 6000"):
            model(1e5 * tokens(), padding(), shared)


def shortened(mask, number):
    return mask & (torch.arange(TOKENS, device="cuda") < 30 - number)


def overwritten(mask, number):
    return mask.copy_(shortened(mask, number))


def overwritten_unseen(mask, number):
    overwritten(mask.data, number)
    return mask


def changing_masks():
    models = model, _ = pair(Stack().cuda())
    waits_of_step(models, padding(), shortened)
    waits_of_step(models, padding(), overwritten, recomputes=False)

    # A checkpoint around the model repeats the whole call within the backward pass.
    x = tokens().requires_grad_()
    for each in models:
        out = checkpoint(each, x, padding(), shortened, 2, False, use_reentrant=True)
        out.square().mean().backward()
    assert_same_gradients(*models)

    with pytest.raises(seqsync.Error, match="the attention mask has changed"):
        model(tokens(), padding(), overwritten_unseen)

    mask = padding()
    loss = model(tokens(), mask, shared).sum()
    mask.data[..., 3] = False
    with pytest.raises(seqsync.Error, match="the attention mask has changed"):
        loss.backward()


def variable_lengths():
    """With fewer heads than ranks, the call is planned from its cumulative lengths."""
    from torch.nn.attention.varlen import varlen_attn

    model = host()
    x = torch.randn(TOKENS, 1, 8).to("cuda", torch.bfloat16)
    bounds = torch.tensor([0, 30, TOKENS], dtype=torch.int32).cuda()

    def run(y, layers):
        for _ in range(layers):
            y = varlen_attn(y, y, y, bounds, bounds, 30, 30)
        return y

    waits = []
    for layers in (2, 2, 3):
        with mock_gpu.counting() as seen:
            y = model(lambda: run(split(x, (0,), 1), layers))  # noqa: B023
        waits.append(seen["syncs"])
    assert waits[1] == waits[2], waits
    assert_close(y, run(x, 3), 3e-2)


def padded_llama():
    """With frozen weights, and the steps that compare all weights and the gradients."""
    model = tiny().cuda()
    model.model.layers[0].mlp.requires_grad_(False)
    model, reference = pair(model)
    batch = cuda(text(2, 40, right=(3, 11)))
    expected = loss_of(reference, batch)
    waits = []
    for _ in range(4):
        with mock_gpu.counting() as seen:
            loss = loss_of(model, batch)
            loss.backward()
        waits.append(seen["syncs"])
    assert max(waits[1:]) <= 8, waits
    assert_close(loss, expected)
    jobs = json.loads(seqctl("--json", "jobs"))["jobs"]
    assert pytest.approx(expected.item()) in [job.get("loss") for job in jobs], jobs


def losses_on_their_way():
    latest = LatestLoss()
    first, second = torch.tensor([1.0, 2.0]).cuda()
    with mock_gpu.counting() as seen:
        latest.add(first)
        after_first = torch.cuda.current_stream().record_event()
        latest.add(second)
        assert math.isnan(latest.take())
        after_first.synchronize()
        assert latest.take() == 1
        assert math.isnan(latest.take())
        torch.cuda.synchronize()
        assert latest.take() == 2
    assert seen["syncs"] == 2  # those of this function


def inference_tensors():
    readings = Readings()
    with torch.inference_mode():
        bounds = torch.tensor([0, 4]).cuda()
        for end in (5, 6):
            assert readings.read("bounds", [bounds.add_(1)], bounds.tolist)[-1] == end
    readings.verify()


def dropout():
    model = host()
    x = torch.randn(2, TOKENS, 16).to("cuda", torch.bfloat16).requires_grad_()
    results = []
    for inplace in (False, True):
        for is_split in (True, False):

            def run(inplace=inplace, is_split=is_split):
                torch.cuda.manual_seed(1)
                return F.dropout(split(x, (1,)) if is_split else x.clone(), 0.1, inplace=inplace)

            results.append(model(run) if is_split else run())
        assert torch.equal(*results[-2:])
        assert torch.equal(*(torch.autograd.grad(y, x, x.detach())[0] for y in results[-2:]))
    assert not torch.equal(results[0] == 0, results[-1] == 0)


def parameters_beside_the_model():
    """As the LoRA weights of kohya's scripts. The ranks compare them, but only once in a call."""
    scales = [nn.Parameter(torch.ones(16, device="cuda")) for _ in range(6)]

    class Scaled(nn.Linear):
        def forward(self, x, count):
            return math.prod(scales[:count], start=super().forward(x)).sum()

    model = seqsync.torch.parallelize(Scaled(16, 16).cuda())
    x = tokens()
    waits = []
    for count in (2, 2, 6):
        model._seqsync.context.runtime.step_count = 4
        with mock_gpu.counting() as seen:
            model(x, count).backward()
        waits.append(seen["syncs"])
    assert waits[1] == waits[2]
    scales[3].data += seqsync.torch.rank()
    with pytest.raises(seqsync.Error, match="parameter outside the parallelized module"):
        model(x, 6)


def all_cases():
    for case in (
        padded_llama,
        inference_tensors,
        dropout,
        variable_lengths,
        layers_with_masks,
        changing_masks,
        parameters_beside_the_model,
    ):
        case()


@pytest.mark.thorough
def test_waits_and_dropout(gpus):
    gpus(losses_on_their_way, workers=1, env=mock_gpu.settings(lag=3600))
    gpus(all_cases)
