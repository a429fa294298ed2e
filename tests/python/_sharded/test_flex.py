"""FlexAttention against one process.

On CPUs, the public function refuses gradients, because Inductor has no backward kernel there. The
operator has an unfused backward pass for any device, so these tests lift that check. The unfused
operator ignores the tables of a BlockMask. Inductor's kernel and `_checking_tables` read them.
"""

import shutil
import warnings

import pytest
import torch
from support import tiny_models
from support.models import diffusion
from support.parity import assert_close, assert_same_gradients, pair
from torch import nn
from torch._inductor.utils import run_and_get_code
from torch.utils.checkpoint import checkpoint

from seqsync.torch._internals.compat import FlexMask
from seqsync.torch._models.adapter import Adapter

flex = pytest.importorskip("torch.nn.attention.flex_attention", reason="needs torch 2.5")
flex_attention = flex.flex_attention  # as a script has it before its first split call
BLOCK = 16


@pytest.fixture(scope="module", autouse=True)
def _loaded_compiler():
    """Saves each rank the imports of a first compilation."""
    torch.compile(flex_attention, backend="aot_eager")(*torch.ones(3, 1, 1, 4, 16))
    torch.compiler.reset()


class Attention(nn.Module):
    def __init__(self, body, attend=flex_attention, heads=4, kv_heads=4):
        super().__init__()
        self.body = body
        self.attend = attend
        self.counts = heads, kv_heads, kv_heads
        self.qkv = nn.Linear(8, 16 * sum(self.counts))
        self.slopes = nn.Parameter(torch.randn(heads))
        self.out = nn.Linear(16 * heads, 8)

    def forward(self, x):
        q, k, v = self.qkv(x).unflatten(2, (-1, 16)).transpose(1, 2).split(self.counts, 1)
        return self.out(self.body(self, q, k, v).transpose(1, 2).view(*x.shape[:2], -1))


def _window(b, h, i, j):
    return (i >= j) & (i - j < 9 + 14 * h + 25 * b)


def _mask(q, mask_mod=_window):
    return flex.create_block_mask(mask_mod, *q.shape[:3], q.shape[2], "cpu", BLOCK_SIZE=BLOCK)


def _indexed(self, q, k, v):
    def score_mod(score, b, h, i, j):
        return score + self.slopes[h] * torch.sin(0.3 * (i - j) + b)

    return self.attend(q, k, v, score_mod, _mask(q), enable_gqa=True)


def _unmasked(self, q, k, v):
    return self.attend(q, k, k, lambda score, b, h, i, j: score * (1 + i % 5), scale=0.4)


def _captured(self, q, k, v):
    gate = v.sum(-1)
    is_kept = k[..., 0] > 0
    mask = _mask(q, lambda b, h, i, j: is_kept[b, h, j] | (i == j))
    return self.attend(q, k, v, lambda score, b, h, i, j: score + gate[b, h, j], mask)


def _statistics(self, q, k, v):
    first, lse = self.attend(q, k, v, return_lse=True)
    second, aux = self.attend(q, v[:, :, :20], k[:, :, :20], return_aux=flex.AuxRequest(lse=True))
    return first + second * (lse - aux.lse)[..., None]


def _checkpointed(self, q, k, v):
    return checkpoint(_indexed, self, q, k, v, use_reentrant=False)


def _changing_numbers(self, q, k, v):
    for period in 2, 3:

        def score_mod(score, b, h, i, j):
            return torch.tanh(score) * (j % period)  # noqa: B023

        q = self.attend(q, k, v, score_mod)
    return q


def _prepare():
    flex._validate_device = lambda *_: None
    warnings.filterwarnings("ignore", "flex_attention called without|return_lse is deprecated")
    torch.manual_seed(0)


def _compare(model, reference, samples=1, tokens=72):
    """Returns whether attention has gathered an operand."""
    x = torch.randn(samples, tokens, 8)
    expected = reference(x)
    actual = model(x)
    assert_close(actual, expected)
    if torch.is_grad_enabled():
        (expected * x).sum().backward()
        (actual * x).sum().backward()
        assert_same_gradients(model, reference)
    return _has_gathered(model)


def _has_gathered(model):
    call = Adapter.of(model).latest
    return any(name.endswith(("flex_attention", "storage_offset")) for name, _ in call.gathers)


def _blocks(counts, indices):
    is_listed = torch.arange(indices.shape[-1]) < counts[..., None]
    return torch.zeros_like(is_listed).scatter(-1, indices.long(), is_listed)


def _checking_tables(graphs, shapes):
    """A backend that compares the tables of each mask with its function, and notes the shapes."""

    def operator(*args):
        q, k = args[:2]
        shapes.append((*q.shape[:3], k.shape[1]))
        mask = FlexMask.unpack(args[4])
        sizes = *q.shape[:3], k.shape[2]
        built = flex.create_block_mask(
            lambda b, h, i, j: mask.mask_mod(b, h, i, j, *args[8]), *sizes, "cpu", BLOCK_SIZE=BLOCK
        )
        expected = FlexMask.unpack(built.as_tuple())
        assert mask.lengths == expected.lengths
        for tables, wanted in (mask.by_query, expected.by_query), (mask.by_key, expected.by_key):
            assert torch.equal(_blocks(*tables[:2]), _blocks(*wanted[:2]))
            assert torch.equal(_blocks(*tables[2:]), _blocks(*wanted[2:]))
        return torch.ops.higher_order.flex_attention(*args)

    def backend(module, _inputs):
        for node in module.graph.find_nodes(
            op="call_function", target=torch.ops.higher_order.flex_attention
        ):
            graphs.append(module)
            node.target = operator
        module.recompile()
        return module.forward

    return backend


def _shares(samples, heads, kv_heads):
    _prepare()
    shapes = []
    attend = torch.compile(flex_attention, backend=_checking_tables([], shapes), fullgraph=True)
    _compare(*pair(Attention(_indexed, attend, heads, kv_heads)), samples)
    return shapes[-1]


def _thorough(*values):
    return pytest.param(*values, marks=pytest.mark.prerelease)


@pytest.mark.prerelease
@pytest.mark.parametrize(
    "sizes, shares",  # samples, heads and K/V heads; a share also has its queries in third place
    [
        ((2, 4, 2), [(2, 2, 72, 1)] * 2),
        ((1, 12, 3), [(1, 6, 72, 3)] * 2),
        _thorough((1, 4, 2), [(1, 2, 72, 2), (1, 1, 72, 1), (1, 1, 72, 1)]),
        _thorough((2, 1, 1), [(1, 1, 72, 1)] * 2),
        _thorough((2, 2, 1), [(2, 2, 32, 1), (2, 2, 24, 1), (2, 2, 16, 1)]),
    ],
)
def test_each_rank_runs_the_compiled_kernel_on_its_share(ranks, sizes, shares):
    assert ranks(_shares, *sizes, workers=len(shares)) == shares


def _body(body, heads, backend):
    _prepare()
    attend = torch.compile(flex_attention, backend=backend) if backend else flex_attention
    model, reference = pair(Attention(body, attend, heads, heads))
    has_gathered = _compare(model, reference)
    assert has_gathered == (heads == 1 or body is _captured)
    assert Adapter.of(model).latest.flops["unsplit"] == 0


@pytest.mark.thorough
@pytest.mark.cases(in_ci=["_indexed-2-None"])
@pytest.mark.parametrize(
    "body, heads, backend",
    [
        (_unmasked, 1, None),
        (_indexed, 2, None),
        (_captured, 2, None),
        (_statistics, 2, None),
        (_checkpointed, 2, "aot_eager"),
        (_changing_numbers, 2, "eager"),
    ],
)
def test_values_and_gradients(ranks, body, heads, backend):
    ranks(_body, body, heads, backend)


def _lengths():
    _prepare()
    graphs = []
    model, reference = pair(Attention(_indexed))
    model.attend = torch.compile(flex_attention, backend=_checking_tables(graphs, []))
    counts = []
    for tokens in 72, 72, 88, 104, 150:
        assert not _compare(model, reference, tokens=tokens)
        counts.append(len(graphs))
    assert counts == [1, 1, 2, 3, 3]


@pytest.mark.prerelease
def test_further_calls_and_lengths_compile_nothing(ranks):
    ranks(_lengths)


def _compiled_caller():
    _prepare()
    shapes = []

    @torch.compile(backend=_checking_tables([], shapes))
    def attend(*args, **kwargs):
        return flex_attention(*args, **kwargs)

    assert not _compare(*pair(Attention(_indexed, attend)))
    assert shapes == [(1, 4, 72, 4), (1, 2, 72, 2)]


@pytest.mark.prerelease
def test_a_compiled_caller_keeps_its_backend(ranks):
    ranks(_compiled_caller)


def _few_blocks():
    _prepare()
    model, reference = pair(Attention(_indexed, heads=1, kv_heads=1))
    assert _compare(model, reference, tokens=2 * BLOCK)
    assert Adapter.of(model).latest.flops["unsplit"] > 0


@pytest.mark.prerelease
def test_fewer_heads_and_blocks_than_ranks_run_whole(ranks):
    ranks(_few_blocks, workers=3)


def _fused():
    _prepare()
    model, reference = pair(Attention(_indexed, heads=1, kv_heads=1))
    model.attend = torch.compile(flex_attention)
    with torch.no_grad():
        _, (code,) = run_and_get_code(_compare, model, reference)
    assert "cpp_fused" in code and "kv_indices" in code


@pytest.mark.prerelease
@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("g++"), reason="Inductor needs g++")
@pytest.mark.skipif("AVX" not in torch.backends.cpu.get_cpu_capability(), reason="needs AVX2")
def test_the_fused_kernel(ranks):
    ranks(_fused, env={"TORCHINDUCTOR_COMPILE_THREADS": "1"})


def _transformers():
    _prepare()
    torch.compiler.set_stance(force_backend="eager")
    llama = tiny_models.tiny(head_dim=16, attn_implementation="flex_attention")
    model, reference = pair(llama)
    batch = tiny_models.text(1, 72)
    for mask in None, _mask(torch.empty(1, 4, 72)):
        losses = [each(**batch, attention_mask=mask).loss for each in (model, reference)]
        sum(losses).backward()
        assert_close(*losses)
        assert_same_gradients(model, reference)
        assert not _has_gathered(model)
        assert Adapter.of(model).latest.flops["unsplit"] == 0


@pytest.mark.prerelease
def test_transformers(ranks):
    ranks(_transformers)


def _diffusers():
    _prepare()
    wan, batch = diffusion.wan()
    wan.set_attention_backend("flex")
    model, reference = pair(wan)
    diffusion.compare(model, reference, batch(1, 4, 7))
    assert not _has_gathered(model)


@pytest.mark.prerelease
def test_diffusers(ranks):
    ranks(_diffusers)
