"""The sequence modules of `torch.nn` give the plain run's values at every position.

Some of them take another path for a subclass of `Tensor`, mostly in eval mode.
"""

import contextlib
import functools
import itertools
import random
import warnings
from typing import NamedTuple

import pytest
import torch
import torch.distributed as dist
from support.seeds import seeds_from
from support.split.jobs import PROBES, count
from support.split.short import threshold
from support.split.variable import set_variable
from support.versions import has, needs
from torch import nn
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import rnn

import seqsync.torch
from seqsync.torch._models.explain.counts import counting

pytestmark = pytest.mark.slow

prerelease = pytest.mark.prerelease
WIDTH = 16
SAMPLES = 3


def encoder_layer(kind=nn.TransformerEncoderLayer, heads=2, **options):
    return kind(WIDTH, heads, 24, **{"dropout": 0.0, "batch_first": True} | options)


def encoder(layer=None, **options):
    return nn.TransformerEncoder(layer or encoder_layer(), 2, **options)


def decoder_layer(**options):
    return nn.TransformerDecoderLayer(WIDTH, 2, 24, 0.0, batch_first=True, **options)


def attention(**options):
    return nn.MultiheadAttention(WIDTH, 2, **{"batch_first": True} | options)


def causal(x):
    return torch.ones(x.shape[1], x.shape[1], dtype=torch.bool).triu(1)


def distances(x):
    """A bias that is 0 for near keys. The fused layer takes its other values for hidden keys."""
    positions = torch.arange(x.shape[1])
    return -0.1 * ((positions - positions[:, None]).abs() // 30)


def optional(function, padding):
    return None if padding is None else function(padding)


def encode(module, x, padding):
    return module(x, src_key_padding_mask=padding)


def encode_causally(module, x, padding):
    return module(x, causal(x), padding, is_causal=True)


def encode_left_padded(module, x, padding):
    return encode(module, x, optional(torch.fliplr, padding))


def encode_with_empty_sample(module, x, padding):
    return encode(module, x, optional(lambda p: p.index_fill(0, torch.tensor(1), True), padding))


def decode(module, x, padding):
    return module(x, x.flip(-1), causal(x), None, padding, padding, tgt_is_causal=True)


def attend(module, x, padding, **options):
    return [y for y in module(x, x, x, padding, **options) if y is not None]


def recur(module, x, padding):
    if padding is None:
        return module(x)[0]
    packed = rnn.pack_padded_sequence(x, (~padding).sum(1), batch_first=True, enforce_sorted=False)
    return rnn.pad_packed_sequence(module(packed)[0], batch_first=True)[0]


def on_tokens(module, x, padding):
    return module(x if padding is None else x.masked_fill(padding[..., None], 0))


def on_channels(module, x, padding):
    return on_tokens(lambda y: module(y.mT).mT, x, padding)


def embed(module, x, padding):
    ids = torch.arange(x.shape[:2].numel()).view(x.shape[:2]) % 11
    return x + module(ids if padding is None else ids.masked_fill(padding, 0))


class Gated(nn.TransformerEncoderLayer):
    """The fused layer does not call this method."""

    def _ff_block(self, x):
        return super()._ff_block(x) * x.sigmoid()


class Parallel(nn.TransformerEncoderLayer):
    def forward(self, x, src_key_padding_mask):
        attended = self._sa_block(self.norm1(x), None, src_key_padding_mask)
        return x + attended + self._ff_block(self.norm2(x))


class Scaled(nn.TransformerEncoder):
    def forward(self, x, **options):
        return super().forward(2 * x, **options)


class Holder(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder = encoder()

    def forward(self, x, padding):
        return x + encode(self.encoder, x, padding)


def with_assigned_forward():
    module = encoder()
    module.forward = functools.partial(nn.TransformerEncoder.forward, module)
    return module


def with_hook():
    """In the fast path, the hook gets a nested tensor."""
    module = encoder()
    module.layers[0].register_forward_hook(lambda _, args, y: y * (2 if y.is_nested else 3))
    return module


def in_mode(module, x, padding):
    with torch.device("cpu"):  # a function mode, which turns the fast path off
        return encode(module, x, padding)


def attend_to_plain_tensor(module, x, _):
    """Only the fast path ignores the wrong hint."""
    table = torch.arange(float(x.numel())).view(x.shape).sin()
    (y,) = attend(module, table, None, need_weights=False, attn_mask=causal(x).T, is_causal=True)
    return x + y


def weighted_loss(module, x, _):
    """PyTorch does not pass the weight on to a subclass of `Tensor`."""
    weight = torch.arange(float(x.numel())).view(x.shape)
    unweighted = F.l1_loss(x, x.flip(-1))
    plain = F.l1_loss(weight.sin(), weight.cos(), weight=weight)
    return module(x) + unweighted + plain + F.l1_loss(x, x.flip(-1), weight=weight)


class Stock(NamedTuple):
    make: object
    call: object
    gathers: bool = False  # its result may be whole, since no rule splits it
    warning: str | None = None  # of a fast path that runs whole


RECURRENT = {"input_size": WIDTH, "hidden_size": WIDTH, "batch_first": True}
STOCK = {
    "encoder": Stock(encoder, encode),
    "encoder with a norm": Stock(lambda: encoder(norm=nn.LayerNorm(WIDTH)), encode),
    "encoder, not nested": Stock(lambda: encoder(enable_nested_tensor=False), encode),
    "encoder, norm first": Stock(lambda: encoder(encoder_layer(norm_first=True)), encode),
    "encoder, one head": Stock(lambda: encoder(encoder_layer(heads=1)), encode),
    "encoder without biases": Stock(lambda: encoder(encoder_layer(bias=False)), encode),
    "encoder, tokens first": Stock(
        lambda: encoder(encoder_layer(batch_first=False)),
        lambda module, x, padding: encode(module, x.transpose(0, 1), padding).transpose(0, 1),
    ),
    "encoder, causal": Stock(encoder, encode_causally),
    "encoder, left padding": Stock(encoder, encode_left_padded),
    "encoder, unchecked mask": Stock(lambda: encoder(mask_check=False), encode_left_padded),
    "encoder, empty sample": Stock(encoder, encode_with_empty_sample),
    "encoder, float padding": Stock(
        encoder, lambda module, x, padding: encode(module, x, optional(lambda p: -1.0 * p, padding))
    ),
    "encoder in a mode": Stock(encoder, in_mode),
    "encoder with a hook": Stock(with_hook, encode, warning="hooks on its layers"),
    "encoder, subclass": Stock(lambda: Scaled(encoder_layer(), 2), encode),
    "encoder, assigned forward": Stock(with_assigned_forward, encode, warning="replaced its"),
    "layer, own forward": Stock(lambda: encoder_layer(Parallel), encode),
    "layer": Stock(lambda: encoder_layer(activation="gelu"), encode),
    "layer, subclass": Stock(lambda: encoder_layer(Gated), encode),
    "layer, bias": Stock(encoder_layer, lambda module, x, _: module(x, distances(x))),
    "layer, wrong hint": Stock(
        encoder_layer, lambda module, x, _: module(x, causal(x).T, is_causal=True)
    ),
    "layer, empty sample": Stock(encoder_layer, encode_with_empty_sample, warning="NaN"),
    "layer, causal with left padding": Stock(
        encoder_layer,
        lambda module, x, padding: module(x, causal(x), optional(torch.fliplr, padding)),
        warning="NaN",
    ),
    "encoder in a layer": Stock(
        lambda: nn.ModuleList([Holder()]), lambda layers, x, padding: layers[0](x, padding)
    ),
    "decoder": Stock(lambda: nn.TransformerDecoder(decoder_layer(), 2), decode),
    "decoder layer": Stock(lambda: decoder_layer(norm_first=True), decode),
    "transformer": Stock(  # its decoder reads the padded positions of its encoder
        lambda: nn.Transformer(WIDTH, 2, 1, 1, 24, 0.0, batch_first=True),
        lambda module, x, padding: module(x, x.flip(-1), src_key_padding_mask=padding),
    ),
    "attention": Stock(attention, functools.partial(attend, need_weights=False)),
    "attention with weights": Stock(attention, attend),
    "attention, strides": Stock(attention, lambda *x: (y := attend(*x)[0]) + y.is_contiguous()),
    "attention, each head": Stock(attention, functools.partial(attend, average_attn_weights=False)),
    "attention without biases": Stock(lambda: attention(bias=False), attend),
    "attention, added keys": Stock(lambda: attention(add_bias_kv=True, add_zero_attn=True), attend),
    "attention, 3D mask": Stock(
        attention,
        lambda module, x, p: attend(module, x, p, attn_mask=causal(x).repeat(2 * SAMPLES, 1, 1)),
    ),
    "attention, wrong hint": Stock(attention, attend_to_plain_tensor),
    "LSTM": Stock(lambda: nn.LSTM(**RECURRENT, bidirectional=True), recur, gathers=True),
    "GRU": Stock(lambda: nn.GRU(**RECURRENT, num_layers=2), recur, gathers=True),
    "RNN": Stock(lambda: nn.RNN(**RECURRENT), recur, gathers=True),
    "Conv1d": Stock(lambda: nn.Conv1d(WIDTH, WIDTH, 5, padding="same", dilation=2), on_channels),
    "ConvTranspose1d": Stock(lambda: nn.ConvTranspose1d(WIDTH, WIDTH, 4, 2), on_channels),
    "MaxPool1d": Stock(lambda: nn.MaxPool1d(3, 2), on_channels),
    "BatchNorm1d": Stock(lambda: nn.BatchNorm1d(WIDTH), on_channels),
    "InstanceNorm1d": Stock(lambda: nn.InstanceNorm1d(WIDTH, affine=True), on_channels),
    "GroupNorm": Stock(lambda: nn.GroupNorm(4, WIDTH), on_channels),
    "LayerNorm": Stock(lambda: nn.LayerNorm(WIDTH), on_tokens),
    "RMSNorm": Stock(lambda: nn.RMSNorm(WIDTH, 1e-5), on_tokens),
    "Embedding": Stock(lambda: nn.Embedding(11, WIDTH, padding_idx=0), embed),
}
if has("torch", "2.6"):
    STOCK["weighted L1 loss"] = Stock(nn.Identity, weighted_loss)


@torch.compiler.disable
def count_elements(x):
    count("elements", x.numel())
    count("own elements", seqsync.torch.local_part(x).numel())


class Counted(nn.LayerNorm):
    def forward(self, x):
        count_elements(x)
        return super().forward(x)


class Model(nn.Module):
    def __init__(self, name):
        super().__init__()
        self.name = name
        # Only a model with a stack of layers takes turns for its validation.
        self.first = nn.Sequential(nn.Sequential(nn.Linear(4, WIDTH)))
        self.stock = STOCK[name].make()
        self.scale = nn.Parameter(torch.ones(()))
        for weight in self.parameters():  # PyTorch begins many at 0 or 1, and copies its layers
            weight.data += 0.1 * torch.randn_like(weight)

    def forward(self, x, padding):
        stock = STOCK[self.name]
        x = self.first(x)
        outputs = stock.call(self.stock, x, padding)
        outputs = outputs if isinstance(outputs, list) else [outputs]
        probe = x if stock.gathers or stock.warning else outputs[0]
        count_elements(probe)
        return [self.scale * y for y in outputs]


class Case(NamedTuple):
    name: str
    mode: str  # "train" or "eval"
    gradients: str  # "on", "off", "inference", or "frozen" for only those of the scale
    has_padding: bool
    seed: int = 0


def batch_of(case, rank):
    generator = torch.Generator().manual_seed(100 * case.seed + rank)
    tokens = int(torch.randint(33, 70, (), generator=generator))
    lengths = torch.randint(20, tokens - 1, (SAMPLES, 1), generator=generator)
    padding = torch.arange(tokens) >= lengths
    return torch.randn(
        SAMPLES, tokens, 4, generator=generator
    ), padding if case.has_padding else None


def run(case, wrap, rank):
    """Returns the outputs, gradients and buffers, this rank's share, and seqsync's warnings."""
    PROBES.clear()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        torch.manual_seed(case.seed)
        net = Model(case.name).train(case.mode == "train")
        for part in net.first, net.stock:
            part.requires_grad_(case.gradients != "frozen")
        model = wrap(net)
        modes = {"off": torch.no_grad, "inference": torch.inference_mode}
        with modes.get(case.gradients, contextlib.nullcontext)():
            outputs = [seqsync.torch.whole(y) for y in model(*batch_of(case, rank))]
        if case.gradients not in modes:
            sum((y * torch.randn(y.shape)).mean() for y in outputs).backward()
    gradients = [p.grad for p in net.parameters() if p.grad is not None]
    texts = [str(x.message) for x in caught if x.category is seqsync.SeqsyncWarning]
    share = PROBES["own elements"] / PROBES["elements"]
    return [*outputs, *gradients, *net.buffers()], share, texts


def assert_same_values(case, actual, plain):
    torch.testing.assert_close(
        actual[0],
        plain[0],
        rtol=1e-4,
        atol=2e-5,
        equal_nan=True,
        msg=lambda text: f"{case}: {text}",
    )


def assert_same(case, actual, plain):
    assert_same_values(case, actual, plain)
    _, share, texts = actual
    assert share < 0.7, f"{case}: this rank has had {share:.0%} of the tokens"
    stock = STOCK[case.name]
    for text in texts:
        assert stock.gathers or (stock.warning and stock.warning in text), (case, text)


def under_variable(cases):
    rank = dist.get_rank()
    expected = [run(case, DistributedDataParallel, rank) for case in cases]
    set_variable(2)
    with threshold(0):
        for case, plain in zip(cases, expected, strict=True):
            assert_same(case, run(case, DistributedDataParallel, rank), plain)


def parallelized(cases):
    for case in cases:
        assert_same(case, run(case, seqsync.torch.parallelize, 0), run(case, lambda x: x, 0))


def all_cases(name, seed):
    modes = [*itertools.product(["train", "eval"], ["on", "off"])]
    modes += [("eval", "inference"), ("eval", "frozen")]
    return [Case(name, *mode, has_padding, seed) for mode in modes for has_padding in (False, True)]


FAST = [name for name in STOCK if name.startswith(("encoder", "layer", "transformer", "attention"))]


@pytest.mark.cases(thorough=["parallelized"])
@pytest.mark.parametrize("compare", [pytest.param(under_variable, marks=prerelease), parallelized])
def test_fast_paths_of_eval_mode(launch, compare):
    launch(compare, [Case(name, "eval", "off", has_padding=True) for name in FAST])


@pytest.mark.cases(thorough=["0"])
@pytest.mark.parametrize("seed", seeds_from(0, 1))
def test_a_sample_of_modules_and_modes(launch, seed):
    cases = [case for name in STOCK for case in all_cases(name, seed)]
    launch(under_variable, random.Random(seed).sample(cases, 6))


def paired_cases(number, name, seed):
    """Four cases of a module. Half of the modules get each pair of the rarer modes."""
    rarer = [("eval", "on"), ("eval", "off")], [("train", "off"), ("eval", "inference")]
    modes = ("train", "on"), ("eval", "frozen"), *rarer[(number + seed) % 2]
    has_padding = itertools.cycle([True, False] if (number // 2 + seed) % 2 else [False, True])
    return [Case(name, *mode, next(has_padding), seed) for mode in modes]


@prerelease
@pytest.mark.parametrize("part", range(2))
@pytest.mark.parametrize("seed", seeds_from(1, 1))
def test_all_modules_in_pairs_of_modes(launch, seed, part):
    modules = list(enumerate(STOCK))
    half = modules[: len(modules) // 2] if part == 0 else modules[len(modules) // 2 :]
    launch(under_variable, [x for number, name in half for x in paired_cases(number, name, seed)])


def frozen_encoder_as_model():
    """The variable finds it at its call, and the encoder's own `forward` begins the turn."""
    x, padding = torch.randn(2, 1100, WIDTH), torch.arange(1100) >= torch.tensor([[1000], [500]])
    x += dist.get_rank()

    def features():
        torch.manual_seed(0)
        model = encoder(norm=Counted(WIDTH)).eval().requires_grad_(False)
        DistributedDataParallel(nn.Linear(1, 1))
        PROBES.clear()
        return encode(model, x, padding)

    plain = features()
    set_variable(2)
    torch.testing.assert_close(features(), plain, rtol=1e-4, atol=2e-5)
    assert PROBES["own elements"] < 0.7 * PROBES["elements"]


def test_a_frozen_encoder_may_be_the_model_itself(launch):
    launch(frozen_encoder_as_model)


def captured(names, how):
    def compiled(model):
        torch.compiler.reset()
        return torch.compile(model, backend="eager") if how == "compile" else model

    def split(model):
        return compiled(
            seqsync.torch.parallelize(model, tile_tokens=16 if how == "tiles" else None)
        )

    for name in names:
        case = Case(name, "eval", "off", has_padding=True)
        assert_same_values(case, run(case, split, 0), run(case, compiled, 0))


@prerelease
@needs("torch", "2.12", "compiled layers")
@pytest.mark.parametrize("how", ["compile", "tiles"])
def test_fast_paths_under_dynamo(launch, how):
    """A compiled encoder keeps its padding if it checks its mask. Tiles must not do that."""
    names = "encoder", "encoder, unchecked mask", "encoder in a layer", "layer, bias"
    launch(captured, [*names, "attention, wrong hint"], how)


def test_counting_leaves_the_fast_path_of_a_frozen_layer_alone():
    layer = encoder_layer().eval().requires_grad_(False)
    x = torch.randn(1, 40, WIDTH)
    with counting(layer):
        counted = layer(x, distances(x))
    torch.testing.assert_close(counted, layer(x, distances(x)))


@needs("torch", "2.6", "the weight of l1_loss")
def test_a_loss_keeps_its_weight(launch):
    x, module = torch.randn(1, 4, WIDTH), nn.Identity()
    with counting(module):
        counted = weighted_loss(module, x, None)
    torch.testing.assert_close(counted, weighted_loss(module, x, None))
    launch(under_variable, [Case("weighted L1 loss", "train", "on", has_padding=False)])
