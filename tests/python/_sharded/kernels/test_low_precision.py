"""Layers of torchao and bitsandbytes that quantize activations, against one process."""

import functools
import importlib
import os
import warnings
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from support.parity import assert_close, assert_same_gradients
from support.sharded.low_precision import IMPORTS, LAYERS, Lora
from support.versions import needs
from torch import nn
from torch.utils.checkpoint import checkpoint

import seqsync.torch
from seqsync.torch import rank, world_size
from seqsync.torch._internals import compat
from seqsync.torch._sharded import moves
from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.interop.entry import wrap_whole
from seqsync.torch._sharded.kernels.low_precision import all_tokens
from seqsync.torch._sharded.rules import float8 as float8_casts
from seqsync.torch._sharded.tensor import redistribute

pytestmark = pytest.mark.slow

WIDTH = 32
TOKENS = 24
UNEVEN = [0] * 3 + [1] * 14 + [2] * 6 + [0]  # the rank of each token
WITH_EMPTY_SHARD = [0] * 5 + [2] * 19
ON_TWO_RANKS = [0] * 5 + [1] * 19


class WeightThroughFloat8(nn.Linear):
    def forward(self, x):
        return nn.functional.linear(x, self.weight.to(torch.float8_e5m2).float())


WITH_MAXIMA = "tensorwise", "rowwise", "QAT, float8 per tensor", "int8 with outliers"

COMPILED = (
    "tensorwise",
    "QAT, float8 per tensor",
    "int8 with outliers",
    "int8, dequantized",
    "casts",
)


class Model(nn.Module):
    def __init__(self, name, **options):
        super().__init__()
        torch.manual_seed(0)
        x = torch.randn(2, TOKENS, WIDTH)
        # Scales that are powers of two matter only if small values underflow. So one token has a
        # huge input and no gradient, and another the reverse.
        if name == "rowwise":
            x[0, 4] *= 1e5
            x[1, 20] = 0
        x[0, 1, 3] = x[0, 2, 3] = x[1, 21, 5] = 9  # outliers, and equal maxima on two ranks
        self.x = nn.Parameter(x)
        self.grad = torch.randn(2, TOKENS, WIDTH) * 100
        if name == "rowwise":
            self.grad[0, 4] = 0
            self.grad[1, 20] *= 1e5
        self.layer = LAYERS[name](nn.Sequential(nn.Linear(WIDTH, WIDTH)), **options)

    def forward(self, ranks, run):
        y = run(self.layer, placed(self.x, ranks))
        return y, (y * self.grad).sum()


@compat.uncompiled
def placed(x, ranks):
    call = running.call
    if call is None:
        return x.clone()
    return redistribute(
        wrap_whole(call, x.clone()), call, (1,), call.placement(torch.tensor(ranks))
    )


def directly(layer, x):
    return layer(x)


def gathered(model):
    operators = {x.operator for x in seqsync.torch.explain(model).gathers}
    return {name for name in operators if not name.startswith("the output")}


def assert_equal_step(model, reference, *arguments):
    """Returns the operators that have gathered."""
    results = []
    for each in reference, model:
        each.zero_grad()
        y, loss = each(*arguments)
        loss.backward()
        results.append(y)
    expected, found = results
    gathers = gathered(model)
    assert_close(seqsync.torch.whole(found), expected)
    for p, q in zip(model.parameters(), reference.parameters(), strict=True):
        if q.requires_grad:
            assert_close(p.grad, q.grad)
    return gathers


def pair(name, **options):
    return seqsync.torch.parallelize(Model(name), **options), Model(name)


def each_layer():
    checkpoints = [functools.partial(checkpoint, use_reentrant=x) for x in (False, True)]
    cases = [(WITH_EMPTY_SHARD, directly), *((UNEVEN, run) for run in checkpoints)]
    for name in LAYERS:
        models = pair(name)
        for ranks, run in cases:
            try:
                assert not assert_equal_step(*models, ranks, run)
            except AssertionError as error:
                raise AssertionError(name, ranks, run) from error


@pytest.mark.prerelease
def test_each_layer_equals_one_process_on_uneven_shards_and_in_checkpoints(libraries):
    libraries.ranks(each_layer, workers=3, imports=IMPORTS)


def cast_weight():
    with mock.patch.dict(LAYERS, weight=lambda _: WeightThroughFloat8(WIDTH, WIDTH, bias=False)):
        assert not assert_equal_step(*pair("weight"), ON_TWO_RANKS, directly)


@pytest.mark.prerelease
@needs("torch", "2.16", "the dtypes of an autograd node")
def test_the_gradient_of_a_weight_is_averaged_before_float8_rounds_it(ranks):
    ranks(cast_weight)


def assert_fails(name):
    models = pair(name)
    with pytest.raises(AssertionError):
        assert_equal_step(*models, UNEVEN, directly)


def planted_faults():
    with mock.patch.object(all_tokens, "max_over_ranks", lambda _, x: x):
        for name in WITH_MAXIMA:
            assert_fails(name)
    with mock.patch.object(float8_casts, "_widened", lambda call, narrow, wide: wide):
        assert_fails("QAT, float8 per token")
        assert_fails("casts")


@pytest.mark.prerelease
def test_a_scale_of_one_rank_fails_the_comparison(libraries):
    libraries.ranks(planted_faults, workers=3, imports=IMPORTS)


def pretend_later_versions():
    for library in ("torchao", "bitsandbytes"):
        importlib.import_module(library).__version__ = "9.1.0"


def later_versions():
    pretend_later_versions()
    for name in LAYERS:
        assert assert_equal_step(*pair(name), UNEVEN, directly) == set(), name


@pytest.mark.thorough
def test_a_later_version_stays_split(libraries):
    libraries.ranks(later_versions, workers=3, imports=IMPORTS)


def changed_libraries():
    from bitsandbytes import functional
    from torchao.float8 import float8_utils

    pretend_later_versions()
    quantize = functional.int8_vectorwise_quant
    functional.int8_vectorwise_quant = lambda x, threshold=0.0: quantize(x, threshold / 3)
    float8_utils.tensor_to_amax = lambda x, *_, **__: 4 * x.std()
    for name, cause in ("tensorwise", "it calls std"), ("int8 with outliers", "its outliers"):
        models = pair(name)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            assert assert_equal_step(*models, UNEVEN, directly)
        assert rank() or any(cause in str(x.message) for x in caught)


@pytest.mark.prerelease
def test_a_version_that_quantizes_in_another_way_gathers_and_warns(libraries):
    libraries.ranks(changed_libraries, workers=3, imports=IMPORTS)


def compiled_layers():
    for name in COMPILED:
        torch.compiler.reset()
        model, reference = pair(name, tile_tokens=4)
        model.compile(backend="eager")
        try:
            gathers = assert_equal_step(model, reference, ON_TWO_RANKS, directly)
            # Dynamo sets the state of that function only after the graph, so its trace runs.
            assert gathers == ({"MatMul8bitFp"} if name == "int8, dequantized" else set())
        except AssertionError as error:
            raise AssertionError(name) from error


@pytest.mark.prerelease
def test_compiled_layers_with_tiles(libraries):
    libraries.ranks(compiled_layers, imports=[*IMPORTS, "torch._dynamo"])


def with_fsdp2(store):
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("gloo", f"file://{store}", rank=rank(), world_size=world_size())
    mesh = dist.init_device_mesh("cpu", (world_size(),))
    cases = [(name, {}) for name in ("rowwise", "QAT, int8", "QAT, float8 per tensor")]
    cases.append(("tensorwise", {"enable_fsdp_float8_all_gather": True}))
    for name, options in cases:
        model, reference = Model(name, **options), Model(name)
        fully_shard(model.layer, mesh=mesh)
        fully_shard(model, mesh=mesh)
        seqsync.torch.parallelize(model)
        for each in model, model, reference, reference:
            each(ON_TWO_RANKS, directly)[1].backward()
        assert not gathered(model), name
        for p, q in zip(model.parameters(), reference.parameters(), strict=True):
            assert_close(p.grad.full_tensor(), q.grad)
    dist.destroy_process_group()


@pytest.mark.prerelease
def test_fsdp2_also_with_its_float8_all_gather(libraries, tmp_path):
    environment = {"GLOO_SOCKET_IFNAME": "lo"}
    libraries.ranks(with_fsdp2, tmp_path / "store", imports=IMPORTS, env=environment)


def llama(name):
    """Only the first products are quantized, since rounding would amplify other differences."""
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    sizes = {"vocab_size": 64, "hidden_size": WIDTH, "intermediate_size": WIDTH}
    config = LlamaConfig(**sizes, num_hidden_layers=1, num_attention_heads=2, use_cache=False)
    model = LlamaForCausalLM(config)
    model.model.embed_tokens.weight.data[0, 7] = 10  # the padding has the largest activation
    model.model.layers[0].input_layernorm.weight.data[7] = 1.2
    attention = model.model.layers[0].self_attn
    layer = LAYERS[name](nn.Sequential(attention.v_proj))[0]
    attention.v_proj = layer.base if isinstance(layer, Lora) else layer
    return model


@mock.patch.dict(os.environ, SEQSYNC_SKIP_PADDING="1")
def padded_batch():
    ids = torch.randint(1, 64, (2, 48), generator=torch.Generator().manual_seed(0))
    ids[1, 20:] = 0
    batch = {"input_ids": ids, "attention_mask": ids != 0, "labels": ids.where(ids != 0, -100)}
    for name in (*WITH_MAXIMA, "rowwise_with_gw_hp", "QAT, int8"):
        model, reference = seqsync.torch.parallelize(llama(name)), llama(name)
        losses = [each(**batch).loss for each in (model, reference)]
        for loss in losses:
            loss.backward()
        assert not gathered(model), name
        assert_close(*losses)
        assert_same_gradients(model, reference)

    model, reference = seqsync.torch.parallelize(llama("tensorwise")), llama("tensorwise")
    with mock.patch.object(moves, "with_padding", lambda _, placement: placement):
        for each in model, reference:
            each(**batch).loss.backward()
    with pytest.raises(AssertionError):  # the scale lacks the padding
        assert_same_gradients(model, reference)


@pytest.mark.prerelease
def test_padding_counts_for_a_maximum_as_in_one_process(libraries):
    libraries.ranks(padded_batch, imports=[*IMPORTS, "transformers.models.llama.modeling_llama"])
