"""The layers of video and speech models give the numbers of one process, and gather nothing."""

import copy
import functools
import itertools
import random

import pytest
import torch
from support.parity import assert_close, assert_same_gradients, pair
from support.sharded.calls import host, split
from torch import nn
from torch.nn import functional as F
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

import seqsync.torch
from seqsync.torch import explain, local_part, shard, whole

BLOCKS = 1  # the variant of `split` with one range for each rank


class Largest(TorchDispatchMode):
    """The most elements in the memory of any plain tensor that an operator returns."""

    elements = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **kwargs or {})
        for x in tree_leaves(result):
            if type(x) is torch.Tensor and not x.is_meta:
                self.elements = max(self.elements, x.untyped_storage().nbytes() // x.itemsize)
        return result


def gathers(model):
    return [x.operator for x in explain(model).gathers if not x.operator.startswith("the output")]


def draw(*shape):
    return torch.randn(shape, dtype=torch.float64, requires_grad=True)


def derivatives(y, leaves):
    first = torch.autograd.grad(y.sin().sum(), leaves, create_graph=True)
    second = torch.autograd.grad(sum(grad.square().sum() for grad in first), leaves)
    return y, *first, *second


def check(model, function, x, axes, variant=BLOCKS, weights=()):
    actual = model(lambda: function(split(x, axes, variant)))
    assert gathers(model) == []
    results = [derivatives(y, [x, *weights]) for y in (whole(actual), function(x.clone()))]
    for ours, theirs in zip(*results, strict=True):
        assert_close(ours, theirs, 1e-10)


def norms():
    instance = nn.InstanceNorm1d(6, affine=True, track_running_stats=True)
    return nn.GroupNorm(2, 6), nn.BatchNorm1d(6), instance


def layers_with_weights():
    model = host()
    torch.manual_seed(0)
    for layer, axes in itertools.product([*norms(), nn.PReLU(6)], [(0,), (1,), (2,), (0, 2)]):
        weights = [nn.init.normal_(weight) for weight in layer.double().parameters()]
        for is_training in True, False:
            check(model, layer.train(is_training), draw(2, 6, 11), axes, weights=weights)

    vector = draw(6)
    is_masked = torch.rand(2, 11) < 0.4

    def spec_augment(hidden):
        hidden[is_masked] = vector
        return hidden

    for axes in (0,), (1,), (2,), (0, 1):
        check(model, spec_augment, draw(2, 11, 6), axes, weights=[vector])


@pytest.mark.prerelease
def test_norms_prelu_and_spec_augment(ranks):
    ranks(layers_with_weights, workers=3)


def norm_in_bf16(model, layer):
    x = (torch.randn(2, 6, 50_000) + 5).bfloat16().requires_grad_()
    grad = (torch.randn(x.shape) + 20).bfloat16()  # most of it cancels
    exact = copy.deepcopy(layer).double()
    saved = []

    def run():
        shard = split(x, (2,), BLOCKS)
        with torch.autograd.graph.saved_tensors_hooks(lambda y: saved.append(y) or y, lambda y: y):
            return layer(shard)

    outputs = whole(model(run)), exact(x.double()).bfloat16()
    assert sum(y.nbytes for y in saved) < 0.51 * x.nbytes
    assert_close(*outputs, 2**-7)
    assert_close(*(torch.autograd.grad(y, x, grad)[0] for y in outputs), 2**-7)
    for ours, theirs in zip(layer.buffers(), exact.buffers(), strict=True):
        assert_close(ours.double(), theirs.double())


def norms_in_bf16():
    model = host()
    torch.manual_seed(0)
    for layer in norms():
        norm_in_bf16(model, layer)


@pytest.mark.oldest
def test_a_norm_keeps_only_its_input_and_rounds_once(ranks):
    ranks(norms_in_bf16, workers=2)


def windows(count):
    model = host()
    r = random.Random(0)
    torch.manual_seed(0)
    for _ in range(count):
        variant = r.randrange(3)
        image = r.choice([(1, 40), (23, 9), (30, 1)])
        x = draw(2, 2, *image)
        axis = 2 + image.index(max(image))
        options = {
            "kernel_size": [r.randint(1, min(size, 4)) for size in image],
            "dilation": r.randint(1, 2),
            "padding": [r.randint(0, min(size - 1, 2)) for size in image],
            "stride": [r.randint(1, 4) for _ in image],
        }
        check(model, functools.partial(F.unfold, **options), x, (axis,), variant)
        patches = draw(*F.unfold(x, **options).shape)
        fold = functools.partial(F.fold, output_size=image, **options)
        check(model, fold, patches, (2,), variant)
        frames = {"dimension": axis, "size": r.randint(1, 23), "step": r.randint(1, 7)}
        check(model, functools.partial(torch.Tensor.unfold, **frames), x, (axis,), variant)
        factor = r.choice([1, 2, 4])
        resize = r.choice([{"scale_factor": factor}, {"size": [factor * size for size in image]}])
        check(model, functools.partial(F.interpolate, **resize), x, (axis,), variant)

    def write_through_windows(x):
        frames = x.unfold(1, 4, 4)
        x.mul_(2)
        frames[..., 0].mul_(3)
        return x

    x = draw(2, 30)
    actual = model(lambda: write_through_windows(split(x, (1,), BLOCKS)))
    assert torch.equal(actual, write_through_windows(x.clone()))


@pytest.mark.parametrize("count", [4, pytest.param(40, marks=pytest.mark.prerelease)])
def test_unfold_fold_and_upsampling(ranks, count):
    ranks(windows, count, workers=3)


class RelativeAttention(nn.Linear):
    def forward(self, x, distances):
        n = x.shape[1]
        scores = F.pad(super().forward(x) @ super().forward(distances).mT, (1, 0))
        shifted = scores.view(1, 2 * n, n)[:, 1:].view(1, n, 2 * n - 1)[:, :, :n]
        return shifted.softmax(-1) @ x


def largest_in_step(layer, step):
    model, reference = pair(layer)
    expected = step(reference)
    grad = torch.randn(expected.shape)
    expected.backward(grad)
    with Largest() as largest:
        actual = step(model)
    assert_close(actual, expected)
    actual.backward(grad)
    assert_same_gradients(model, reference)
    return largest.elements


def relative_shift(n):
    torch.manual_seed(0)
    inputs = torch.randn(1, n, 8), torch.randn(1, 2 * n - 1, 8)
    assert largest_in_step(RelativeAttention(8, 8), lambda model: model(*inputs)) < 0.7 * n * n


@pytest.mark.parametrize("n", [301, pytest.param(1500, marks=pytest.mark.prerelease)])
def test_a_relative_shift_keeps_the_scores_sharded(ranks, n):
    ranks(relative_shift, n, workers=3)


class ShiftedHeads(nn.Linear):
    """Shifts the flattened scores of its two heads, as VITS does."""

    def forward(self, x):
        n = x.shape[1]
        heads = super().forward(x).unflatten(2, (2, -1)).transpose(1, 2)
        weights = (heads @ heads.mT).softmax(-1)
        flat = F.pad(F.pad(weights, (0, n - 1)).flatten(2), (n, 0))
        return flat.view(1, 2, n, 2 * n)[..., n // 2 : n // 2 + n] @ heads


def flattened_scores(n):
    torch.manual_seed(0)
    x = torch.randn(1, n, 8)
    whole_elements = 2 * n * 2 * n
    assert largest_in_step(ShiftedHeads(8, 8), lambda model: model(x)) < 0.6 * whole_elements


@pytest.mark.parametrize("workers", [2, pytest.param(3, marks=pytest.mark.thorough)])
def test_long_flattened_scores_are_split_by_heads(ranks, workers):
    ranks(flattened_scores, 1501, workers=workers)


def merged_masks():
    torch.manual_seed(0)
    n = 96
    x = torch.randn(2, n, 8)
    future = torch.ones(n, n, dtype=torch.bool).triu(1)
    padding = torch.arange(n) >= torch.tensor([[n], [n - 9]])
    additive = [torch.where(mask, -torch.inf, 0.0) for mask in (future, padding)]
    cases = (future, padding), additive, (torch.randn(n, n), additive[1])
    for (mask, padded), need_weights in itertools.product(cases, (False, True)):
        arguments = x, x, x, padded, need_weights, mask
        layer = nn.MultiheadAttention(8, 4, batch_first=True)
        elements = largest_in_step(layer, lambda model, given=arguments: model(*given)[0])
        assert elements <= 2 * 4 * n * n / 2


@pytest.mark.prerelease
@pytest.mark.oldest
def test_no_rank_builds_the_merged_mask_of_all_heads(ranks):
    ranks(merged_masks, workers=2)


class CausalDecoder(nn.Conv3d):
    def forward(self, latents):
        cache = torch.zeros(1, 2, 2, 48, 48)
        outputs = []
        for chunk in latents.split(4, 2):
            frames = torch.cat([cache, F.interpolate(chunk, scale_factor=2)], 2)
            outputs.append(super().forward(frames))
            cache = outputs[-1][:, :, -2:].clone()
            assert cache not in ("empty", None) and cache != "empty"
            self.shares = [local_part(x).numel() / x.numel() for x in (frames, cache)]
        return torch.cat(outputs, 2)


def frame_cache():
    torch.manual_seed(0)
    model, reference = pair(CausalDecoder(2, 2, 3, padding=(0, 1, 1)))
    latents = torch.randn(1, 2, 8, 24, 24)
    with torch.no_grad():
        assert_close(model(latents), reference(latents))
    assert model.shares == [0.25, 0.25]
    assert gathers(model) == []

    def share_of_last_frames():
        y = reference._conv_forward(split(latents, (2,), BLOCKS), reference.weight, None)[:, :, -2:]
        return local_part(y).numel() / y.numel()

    assert host()(share_of_last_frames) == 0.25

    def rows_after_upsampling():
        uneven = split(latents, (3,))
        return local_part(F.interpolate(uneven, scale_factor=2)).shape[3]

    assert host()(rows_after_upsampling) == 12


@pytest.mark.prerelease
def test_each_rank_keeps_its_share_of_a_frame_cache(ranks):
    ranks(frame_cache, workers=4)


class CachedAttention(nn.Linear):
    def forward(self, x, cache, start):
        q, k, v = super().forward(x).unflatten(2, (3, 4, 4)).permute(2, 0, 3, 1, 4)
        end = start + x.shape[1]
        positions = torch.arange(start, end)
        cache["k"][:, :, start:end] = k
        if start:
            cache["v"][:, :, positions] = v
        else:
            cache["v"].index_copy_(2, positions, v)
        return F.scaled_dot_product_attention(q, cache["k"][:, :, :end], cache["v"][:, :, :end])


def kv_cache():
    torch.manual_seed(0)
    model, reference = pair(CachedAttention(8, 48))
    plain = {name: torch.zeros(1, 4, 100, 4) for name in "kv"}
    cache = {name: shard(model, x, dim=1) for name, x in plain.items()}
    for start, end in itertools.pairwise([0, 32, 64, 65, 100]):
        x = torch.randn(1, end - start, 8)
        with torch.set_grad_enabled(end == 100):
            outputs = model(x, cache, start), reference(x, plain, start)
        assert_close(*outputs)
        assert gathers(model) == []
    for y in outputs:
        y.square().sum().backward()
    assert_same_gradients(model, reference)
    assert [local_part(x).shape for x in cache.values()] == [(1, 2, 100, 4)] * 2
    if seqsync.torch.rank() == 0:
        assert_close(cache["k"], plain["k"])

    with pytest.raises(seqsync.Error, match="dim is 2, but must be from -2 to 1"):
        shard(model, torch.zeros(4, 4), 2)
    with pytest.raises(seqsync.Error, match="different tensors"):
        shard(model, torch.full((4, 4), seqsync.torch.rank()), 0)
    with pytest.raises(seqsync.UnsupportedError, match="without a gradient"):
        shard(model, model.weight, 0)


@pytest.mark.prerelease
@pytest.mark.filterwarnings("ignore:the ranks make different uses")
def test_a_kv_cache_stays_sharded_between_calls(ranks):
    ranks(kv_cache, workers=2)


def padded_edges():
    torch.manual_seed(0)
    model = host()
    modes = "reflect", "replicate", "circular"
    for mode, widths in itertools.product(modes, [(3, 0), (0, 0), (20, 29), (1, 1, 2, 0)]):
        check(model, functools.partial(F.pad, pad=widths, mode=mode), draw(2, 3, 30), (2,))


@pytest.mark.prerelease
def test_padding_that_repeats_rows(ranks):
    ranks(padded_edges)


def add_to_tokens(index, features, hidden):
    """Qwen3-VL adds features of its vision tower to the hidden states of its first layers."""
    hidden = hidden.clone()
    hidden[index] = hidden[index].square() + features
    return hidden


def written_tokens():
    model = host()
    torch.manual_seed(0)
    of_one_rank = torch.arange(33).view(3, 11) < 2
    negative = torch.tensor([-1, 0, 1]), torch.tensor([2, -1, -11])
    for index in (torch.rand(3, 11) < 0.5, of_one_rank, negative):
        for axes, variant in itertools.product([(0,), (1,), (0, 1)], range(3)):
            x = draw(3, 11, 4)
            features = draw(*x[index].shape)
            function = functools.partial(add_to_tokens, index, features)
            check(model, function, x, axes, variant, weights=[features])


@pytest.mark.prerelease
def test_a_write_to_tokens_of_several_samples(ranks):
    ranks(written_tokens, workers=3)
