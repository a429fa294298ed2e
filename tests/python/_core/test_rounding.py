"""Inputs that differ between the ranks only by rounding."""

import copy
import warnings

import pytest
import torch
from support.parity import assert_close, assert_same_gradients, pair
from torch import nn

import seqsync.torch
from seqsync.torch._core.consistency.rounding import is_rounding
from seqsync.torch._sharded.tensor import is_split

ROUNDINGS = {
    "f32": lambda x: x,
    "tf32": lambda x: (x.view(torch.int32) & -(1 << 13)).view(torch.float32),
    "bf16": lambda x: x.bfloat16().float(),
}


def _encode(precision, depth, order):
    """An encoder whose products add their terms in an `order`, as tuned kernels do."""
    rounded = ROUNDINGS[precision]
    terms = torch.randperm(128, generator=torch.Generator().manual_seed(order))
    torch.manual_seed(0)
    x = torch.randn(512, 128)
    for _ in range(depth):
        weight = rounded(torch.randn(128, 128) / 8)
        hidden = rounded(nn.functional.silu(nn.functional.layer_norm(x, x.shape)))
        x = x + hidden[:, terms] @ weight[terms]
        if precision == "bf16":
            x = rounded(x)
    return x


@pytest.mark.parametrize("depth", [1, 4, 30])
@pytest.mark.parametrize("precision", ROUNDINGS)
def test_another_order_of_sums_is_rounding(precision, depth):
    first, other = (_encode(precision, depth, order) for order in (1, 2))
    assert not torch.equal(first, other)
    assert is_rounding(first, other)
    assert is_rounding(first.bfloat16(), other.bfloat16())
    if depth > 1:
        noise = torch.randn_like(first)
        assert is_rounding(first.lerp(noise, 0.3), other.lerp(noise, 0.3))
    other[5, 3] += first.std()
    assert not is_rounding(first, other)


def test_the_bound_is_near_the_errors_of_a_deep_encoder():
    first, other = (_encode("bf16", 100, order) for order in (1, 2))
    assert is_rounding(first, other)
    assert not is_rounding(first, first + 1.5 * (other - first))


def _added(x, index, amount):
    x = x.clone()
    x[index] += amount
    return x


def test_real_differences_are_not_rounding():
    torch.manual_seed(0)
    x, y = torch.randn(2, 64, 256)
    timesteps = torch.tensor([0.5, 0.25]).bfloat16()
    bias = x.masked_fill(y > 0, torch.finfo().min)
    offsets = 1000 * torch.randn(64, 1)
    cases = {
        "noise": (x, y),
        "a little noise": (x, x + 0.1 * y),
        "samples with an offset": (x + 1000, y + 1000),
        "samples with an offset for each channel": (x + offsets, y + offsets),
        "one sample": (x, _added(x, 3, y[3])),
        "one element": (x, _added(x, (3, 4), 1e-4)),
        "one element in bf16": (x.bfloat16(), _added(x, (3, 4), 0.2).bfloat16()),
        "NaN": (x, _added(x, (3, 4), torch.nan)),
        "shift": (x, x + 1e-3),
        "scale": (x, x * 1.001),
        "next timestep": (timesteps, _added(timesteps, 0, 2**-8)),
        "timestep of each token": (torch.full_like(x, 0.5), torch.full_like(x, 0.501)),
        "integers": ((1000 * x).round(), (1000 * x + y).round()),
        "masked bias": (bias, bias + y),
    }
    assert [name for name, tensors in cases.items() if is_rounding(*tensors)] == []


class Net(nn.Module):
    def __init__(self, copies=1):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 64), nn.Tanh(), nn.Linear(64, 8 * copies))

    def forward(self, x, extra=None):
        return self.layers(x)


def _errors(shape):
    """Factors for this rank, of the size that an encoder in bf16 gives. They are 1 on rank 0."""
    rank = seqsync.torch.rank()
    return 1 + 3e-3 * rank * torch.randn(shape, generator=torch.Generator().manual_seed(rank))


def _training():
    torch.manual_seed(0)
    model, reference = pair(Net(copies=32))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(2):
            exact = torch.randn(1, 2048, 8, requires_grad=True)
            own = (exact.detach() * _errors(exact.shape)).requires_grad_()
            losses = []
            for module, source in (reference, exact), (model, own):
                latents = source.tanh()  # autograd saves this result
                output = module(latents)
                losses.append((output - latents.repeat(1, 1, 32)).square().mean())
                losses[-1].backward()
            assert is_split(output)
            assert_close(*losses)
            assert_close(own.grad, exact.grad)
            assert_same_gradients(model, reference)
    (warning,) = caught
    assert "differ in x by no more than rounding" in str(warning.message)
    assert "a seed for each rank" in str(warning.message)


@pytest.mark.prerelease
@pytest.mark.parametrize("verify", ["0", "1"])
def test_the_ranks_train_on_the_values_of_the_first(ranks, verify):
    ranks(_training, workers=3, env={"SEQSYNC_VERIFY": verify})


def _own_targets():
    torch.manual_seed(0)
    model, reference = pair(Net())
    exact, noise = torch.randn(2, 1, 256, 8)
    latents = exact * _errors(exact.shape)
    with pytest.warns(UserWarning) as caught:
        for _ in range(4):
            (model(latents + noise) - latents).square().mean().backward()
            (reference(exact + noise) - exact).square().mean().backward()
    assert len(caught) == 1, [str(warning.message) for warning in caught]
    assert_same_gradients(model, reference, 3e-3)  # the size of the targets' errors


@pytest.mark.prerelease
def test_a_target_that_is_no_input_keeps_its_rounding(ranks):
    ranks(_own_targets)


def _kinds(x):
    with torch.inference_mode():
        encoded = x.clone()
    views = [x.clone().expand(3, -1, -1), x.clone().mT]
    return {"views": views, "others": [encoded, x.bfloat16(), x.double(), torch.complex(x, x)]}


def _kinds_and_errors():
    torch.manual_seed(0)
    model, _ = pair(Net())
    rank = seqsync.torch.rank()
    x = torch.randn(1, 64, 8)
    extra = _kinds(x * _errors(x.shape))
    with torch.no_grad(), pytest.warns(UserWarning, match="extra.views.0"):
        model(x, extra)
    torch.testing.assert_close(extra, _kinds(x), rtol=0, atol=0)

    for extra in x + (rank == 2), torch.arange(10**6, 10**6 + 99) + rank, x[:, rank:]:
        before = copy.deepcopy(extra)
        with pytest.raises(seqsync.Error, match="differ in extra") as raised:
            model(x * _errors(x.shape), extra)
        assert raised.value.code == "BATCH_MISMATCH"
        assert torch.equal(extra, before)


@pytest.mark.prerelease
def test_any_tensor_is_overwritten_unless_it_really_differs(ranks):
    ranks(_kinds_and_errors, workers=3)


@torch.no_grad()
def _sample(model, start, noise, seed, condition=lambda: None):
    x, generator = start.clone(), torch.Generator().manual_seed(seed)
    for _ in range(10):
        velocity = model(x, condition())
        x = x - velocity / 10 + noise * torch.randn(x.shape, generator=generator).to(x.dtype)
    return x


def _sampling():
    warnings.simplefilter("ignore", seqsync.SeqsyncWarning)
    torch.manual_seed(0)
    rank = seqsync.torch.rank()
    for dtype, noise in (torch.float32, 1e-2), (torch.float32, 1e-4), (torch.bfloat16, 1e-2):
        model, _ = pair(Net().to(dtype))
        start = torch.randn(1, 256, 8, dtype=dtype)
        with pytest.raises(seqsync.Error, match="in x again at every call.*seed for each") as error:
            _sample(model, start, noise, seed=rank)
        assert error.value.code == "BATCH_MISMATCH"

    # An encoder's errors are overwritten at every step too, but are not fed back.
    model, reference = pair(Net())
    start, image = torch.randn(2, 1, 256, 8)
    sample = _sample(model, start, 1e-2, seed=0, condition=lambda: image * _errors(image.shape))
    assert_close(sample, _sample(reference, start, 1e-2, seed=0))
    assert_close(_sample(model, start, 2e-7, seed=rank), _sample(reference, start, 0, seed=0))
    own = torch.Generator().manual_seed(rank)
    for clip in torch.randn(6, 1, 256, 8):  # validation
        with torch.no_grad():
            model(clip + 3e-3 * torch.randn(clip.shape, generator=own))
    for _ in range(6):  # training on one clip, with an encoder that does not repeat itself
        model(image + 3e-3 * torch.randn(image.shape, generator=own)).sum().backward()


@pytest.mark.prerelease
def test_a_difference_that_is_fed_back_is_an_error(ranks):
    ranks(_sampling, workers=3)
