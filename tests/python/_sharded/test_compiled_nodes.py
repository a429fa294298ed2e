"""Compiled blocks with nodes that are no plain operators, against one uncompiled process."""

import dataclasses
import functools
import sys
import types

import pytest
import torch
from support.parity import pair
from support.sharded.compiled import (
    WIDTH,
    Model,
    assert_gathers,
    assert_split,
    compare,
    gathered,
)
from support.versions import needs
from torch import Tensor
from torch.nn import functional as F
from torch.utils import checkpoint

import seqsync.torch
from seqsync.torch._internals import compat

pytestmark = [pytest.mark.prerelease, needs("torch", "2.12", "capturing sharded tensors")]


def assert_outside_autocast():
    """Otherwise the casts of weights would stay cached after an optimizer's step."""
    torch.autocast_increment_nesting()
    assert torch.autocast_decrement_nesting() == 0


def heads(x):
    return x.unflatten(-1, (2, -1)).transpose(1, 2)


def grad_mode_and_autocast():
    def block(x, weight):
        with torch.no_grad():
            scale = x.abs().mean(-1, keepdim=True)
        with torch.autocast("cpu", torch.bfloat16):
            rounded = x.detach() @ weight.detach()
        return (x * scale + rounded) @ weight

    assert_split(block, [*["_set_grad_enabled"] * 2, "_enter_autocast", "_exit_autocast"])


def an_error_restores_the_state():
    @torch.compile(backend="eager", fullgraph=True)
    def block(x, weight):
        math_only = torch.nn.attention.sdpa_kernel(torch.nn.attention.SDPBackend.MATH)
        with torch.no_grad(), torch.autocast("cpu"), math_only:
            return (
                torch.vmap(lambda row: row.index_select(0, torch.full((1,), 99)))(weight)
                + x[0, :16]
            )

    model, _ = pair(Model())
    with pytest.raises((IndexError, RuntimeError), match="out of"):
        model(torch.randn(1, 24, WIDTH), block)
    assert torch.is_grad_enabled() and torch.backends.cuda.flash_sdp_enabled()
    assert not torch.is_autocast_enabled("cpu") and not compat.in_transform()
    assert_outside_autocast()


def floats_end_no_stretch():
    config = types.SimpleNamespace(eps=0.25)

    def block(x, weight):
        q = heads((x.square() + config.eps).rsqrt() @ weight)
        return F.scaled_dot_product_attention(q, q, heads(x)).transpose(1, 2).flatten(2)

    for config.eps in 0.25, 0.5:
        assert_split(block, ["scaled_dot_product_attention"], dynamic=True)


def a_changing_float_compiles_nothing_again():
    config = types.SimpleNamespace()
    graphs = []
    counts = []

    def backend(module, _):
        graphs.append(module)
        return module.forward

    def block(x, weight):
        return (x @ weight * (1 - config.rate)).sin()

    for config.rate in 0.1, 0.2, 0.3, 0.4:
        compare(block, backend=backend)
        counts.append(len(graphs))
    assert counts[1] == counts[-1], counts


def mlp(x, weight):
    with torch.autocast("cpu", enabled=False):  # the recomputation stops in here
        return F.dropout((x @ weight).sin(), 0.5) @ weight


def checkpoints():
    def block(x, weight):
        return x + checkpoint.checkpoint(mlp, x.cos(), weight, use_reentrant=False)

    between = ["_enter_autocast", "dropout", "_exit_autocast", "checkpoint"]
    assert_split(block, between, lengths=(24, 31), backend="aot_eager")
    assert_outside_autocast()


def selective_checkpoints():
    saved = [torch.ops.aten.mm.default]
    contexts = functools.partial(checkpoint.create_selective_checkpoint_contexts, saved)

    def block(x, weight):
        return x + checkpoint.checkpoint(mlp, x, weight, use_reentrant=False, context_fn=contexts)

    report = compare(block)
    assert not gathered(report) and "is in a selective checkpoint" in str(report)


def nested_regions():
    region = torch.compiler.nested_compile_region(lambda x, weight: (x @ weight).sin())
    assert_split(lambda x, weight: region(region(x, weight), weight), ["invoke_subgraph"] * 2)


def transforms():
    def block(x, weight):
        slope = torch.func.grad(lambda y: y.cumsum(1).sin().sum())(x * 2)
        return slope + torch.vmap(lambda y: y.cumsum(0) @ weight)(x.sin())

    compare(block)


def unknown_operators():
    def block(x, weight):
        return torch.cond(
            weight.sum() > 0, lambda: x.cumsum(1) @ weight, lambda: x.flip(1) @ weight
        )

    assert_gathers(block, "cond")


def flex():
    from torch.nn.attention.flex_attention import flex_attention

    def block(x, weight):
        q = heads(x @ weight)
        y = flex_attention(q, q + 1, heads(x), lambda score, b, h, i, j: score + weight[0, h] * j)
        return y.transpose(1, 2).flatten(2) @ weight

    report = compare(block, grad=False, lengths=(24, 31))
    assert not gathered(report) and "flex_attention, which is attention" in str(report)


class Normalized(torch.autograd.Function):
    """Its backward pass is not linear, so it needs the gradient of all tokens."""

    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, grad):
        return grad / grad.norm()


def functions_without_a_rule():
    def block(x, weight):
        return Normalized.apply(x) @ Normalized.apply(weight)

    assert_gathers(block, "Normalized")
    assert_split(block, [], grad=False)


settings = types.SimpleNamespace(scale=1)


class Scaled(Normalized):
    @staticmethod
    def forward(ctx, x):
        return x * settings.scale


def a_function_sees_what_the_block_has_set():
    def block(x, weight):
        settings.scale = 3
        y = Scaled.apply(x) @ weight
        settings.scale = 1
        return y

    assert_gathers(block, "Scaled")


@torch.library.custom_op("seqsync_nodes::scan", mutates_args=())
def scan(x: Tensor) -> Tensor:
    return x.cumsum(-1)


scan.register_fake(torch.empty_like)


class Scan(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, scale):
        ctx.scale = scale
        return scan(x) * scale, x * 2

    @staticmethod
    def backward(ctx, grad, other):
        return scan(grad.flip(-1)).flip(-1) * ctx.scale + other * 2, None


def scanned(x, weight):
    y, doubled = Scan.apply(x @ weight, 1 / x.shape[1])
    return y * doubled


def registered_functions():
    def checkpointed(x, weight):
        return checkpoint.checkpoint(scanned, x, weight, use_reentrant=False)

    seqsync.torch.register_rule(Scan, "...* -> ...*, ...*")
    assert_split(scanned, ["Scan"])
    assert_split(scanned, ["Scan"], grad=False)
    assert_split(checkpointed, ["Scan", "checkpoint"])
    assert not gathered(compare(scanned, lengths=(31, 40)))


def registered_python_functions():
    def with_offset(offset):
        def kernel(x):
            return Scan.apply(x, 0.5)[0] + offset

        return seqsync.torch.register_rule(kernel, "...* -> ...*")

    def block(x, weight):
        return function(x @ weight).sin()

    for offset in torch.ones(WIDTH), torch.zeros(WIDTH):  # one graph serves both closures
        function = with_offset(offset)
        assert_split(block, ["kernel"])


def a_graph_break_keeps_the_rule():
    def kernel(x):
        torch._dynamo.graph_break()
        return Scan.apply(x, 0.5)[0]

    function = seqsync.torch.register_rule(kernel, "...* -> ...*")
    assert_split(lambda x, weight: function(x @ weight).sin(), [], fullgraph=False)


def probabilities(q, k):
    scores = torch.einsum("bihd,bjhd->bhij", q, k) / q.shape[-1] ** 0.5
    return (scores + torch.full_like(scores, -torch.inf).triu(1)).softmax(-1)


@torch.library.custom_op("seqsync_nodes::attention", mutates_args=())
def causal_attention(q: Tensor, k: Tensor, v: Tensor) -> Tensor:
    return torch.einsum("bhij,bjhd->bihd", probabilities(q, k), v).contiguous()


causal_attention.register_fake(lambda q, k, v: q.new_empty(q.shape))


class FlashAttnFunc(torch.autograd.Function):
    """Has the name and the signature of FlashAttention's, which also calls a custom operator."""

    __module__ = "flash_attn.flash_attn_interface"

    @staticmethod
    def forward(
        ctx, q, k, v, dropout_p, softmax_scale, causal, window_size, softcap, alibi_slopes,
        deterministic, return_softmax, is_grad_enabled,
    ):  # fmt: skip
        assert causal
        ctx.save_for_backward(q, k, v)
        return causal_attention(q, k, v)[..., : q.shape[-1]]

    @staticmethod
    def backward(ctx, grad):
        q, k, v = ctx.saved_tensors
        p = probabilities(q, k)
        dp = torch.einsum("bihd,bjhd->bhij", grad, v)
        ds = p * (dp - (p * dp).sum(-1, keepdim=True)) / q.shape[-1] ** 0.5
        dq = torch.einsum("bhij,bjhd->bihd", ds, k)
        dk = torch.einsum("bhij,bihd->bjhd", ds, q)
        return dq, dk, torch.einsum("bhij,bihd->bjhd", p, grad), *[None] * 9


def flash_attention(q, k, v):
    return FlashAttnFunc.apply(q, k, v, 0.0, None, True, (-1, -1), 0.0, None, False, False, True)


def projections(x, weight):
    return [y.unflatten(-1, (2, -1)) for y in (x @ weight, x.sin(), x.cos())]


def library_functions():
    def block(x, weight):
        return flash_attention(*projections(x, weight)).flatten(2) @ weight

    assert_split(block, ["FlashAttnFunc"], lengths=(24, 31, 40), backend="aot_eager")
    assert_split(block, ["FlashAttnFunc"], grad=False)


class LowerTriangularMask:
    __module__ = "xformers.ops.fmha.attn_bias"


@dataclasses.dataclass
class Inputs:
    query: Tensor
    key: Tensor
    value: Tensor
    attn_bias: object = None
    p: float = 0.0
    scale: float | None = None


def xformers():
    fmha = sys.modules["xformers.ops.fmha"] = types.ModuleType("xformers.ops.fmha")
    fmha.Inputs = Inputs
    fmha._memory_efficient_attention = lambda x, op=None: flash_attention(x.query, x.key, x.value)

    def block(x, weight):
        inputs = Inputs(*projections(x, weight), LowerTriangularMask())
        return fmha._memory_efficient_attention(inputs).flatten(2)

    assert_split(block, ["memory_efficient_attention"])


CASES = [
    grad_mode_and_autocast,
    an_error_restores_the_state,
    floats_end_no_stretch,
    a_changing_float_compiles_nothing_again,
    checkpoints,
    selective_checkpoints,
    nested_regions,
    transforms,
    unknown_operators,
    flex,
    functions_without_a_rule,
    a_function_sees_what_the_block_has_set,
    registered_functions,
    registered_python_functions,
    a_graph_break_keeps_the_rule,
    library_functions,
    xformers,
]


def all_cases():
    """They share one launch, since a process's first compilation takes longer than most of them."""
    for case in CASES:
        case()


def test_special_nodes(ranks):
    ranks(all_cases)
