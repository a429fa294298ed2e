"""Scans and causal convolutions, in the cases that their samples leave out, and in models."""

from functools import partial

import pytest
import torch
from support.parity import pair
from support.versions import needs

import seqsync.torch
from seqsync.torch._samples import scans
from seqsync.torch._samples.sample import Sample
from seqsync.torch._samples.scans import TOKENS, cu_seqlens, seq_idx

pytestmark = pytest.mark.slow

DELTA_RULE = "fla.ops.gated_delta_rule"
MAMBA = "mamba_ssm.ops.selective_scan_interface"
MAMBA2 = "mamba_ssm.ops.triton.ssd_combined"


def grouped_delta_rule_with_gates(library, draw):
    return library.chunk_gated_delta_rule(
        q=draw.tokens(1, TOKENS, 2, 16),
        k=draw.tokens(1, TOKENS, 2, 16),
        v=draw.tokens(1, TOKENS, 4, 32),
        g=draw.tokens(1, TOKENS, 4),
        beta=draw.tokens(1, TOKENS, 4),
        A_log=draw.weight(4) - 3,
        dt_bias=draw.weight(4),
        initial_state=draw.weight(2, 4, 32, 16),
        cu_seqlens=cu_seqlens(draw),
        output_final_state=True,
        state_v_first=True,
        use_qk_l2norm_in_kernel=True,
        use_gate_in_kernel=True,
        use_beta_sigmoid_in_kernel=True,
        chunk_size=16,
    )


def constant_decay(library, draw):
    q, k, v = (draw.tokens(1, TOKENS, 3, 16) for _ in range(3))
    return library.chunk_simple_gla(q, k, v, g_gamma=torch.tensor([-0.1, -0.2, -0.4]))


def fla_convolution_with_states(library, draw):
    layer = draw.layer(lambda: library.ShortConvolution(10, 4))
    return layer(draw.tokens(2, TOKENS, 10), cache=draw.weight(2, 10, 4), output_final_state=True)


def causal_conv1d_with_states(library, draw):
    x = draw.tokens(2, TOKENS, 48)[..., 8:].mT
    states = draw.weight(2, 3, 40).mT
    return library.causal_conv1d_fn(
        x, draw.weight(40, 4), initial_states=states, return_final_states=True
    )


def causal_conv1d_with_tokens_last(library, draw):
    return library.causal_conv1d_fn(draw.tokens(1, 5, TOKENS, axis=2), draw.weight(5, 3))


def mamba_with_constant_b(library, draw):
    u = draw.tokens(2, 5, TOKENS, axis=2)
    delta = draw.tokens(2, 5, TOKENS, axis=2).sigmoid()
    c = draw.tokens(2, 4, TOKENS, axis=2)
    return library.selective_scan_fn(u, delta, -draw.weight(5, 4).sigmoid(), draw.weight(5, 4), c)


@torch.no_grad()  # the library has no backward pass for them
def mamba2_with_states_of_documents(library, draw):
    return library.mamba_chunk_scan_combined(
        x=draw.tokens(1, TOKENS, 2, 16),
        dt=draw.tokens(1, TOKENS, 2).sigmoid(),
        A=-draw.weight(2).sigmoid(),
        B=draw.tokens(1, TOKENS, 1, 16),
        C=draw.tokens(1, TOKENS, 1, 16),
        chunk_size=16,
        D=draw.weight(2, 16),
        seq_idx=seq_idx(draw),
        cu_seqlens=cu_seqlens(draw),
        return_final_states=True,
        return_varlen_states=True,
    )


def mamba2_layer_without_norm(library, draw):
    return scans.mamba2_layer(
        library,
        draw,
        rmsnorm_weight=None,
        outproj_weight=None,
        outproj_bias=None,
        D=draw.weight(2, scans.HEAD_SIZE),
        dt_limit=(0.2, 1.0),
        seq_idx=None,
        initial_states=draw.weight(1, 2, scans.HEAD_SIZE, scans.STATE_SIZE),
        return_final_states=True,
    )


def fla_layer_with_padding(library, draw):
    layer = draw.layer(lambda: library.GatedDeltaNet(32, expand_v=1, head_dim=16, num_heads=2))
    return layer(draw.tokens(2, TOKENS, 32), attention_mask=seq_idx(draw, batch=2))


def mamba_module(library, draw):
    """It projects with the channels first in memory, ahead of the batch."""
    return draw.layer(lambda: library.Mamba(16))(draw.tokens(2, TOKENS, 16))


CASES = {
    "GatedDeltaNet, padded": ("fla.layers", fla_layer_with_padding, 2),
    "Mamba, module": ("mamba_ssm", mamba_module, 3),
    "delta rule, grouped and packed": (DELTA_RULE, grouped_delta_rule_with_gates, 4),
    "delta rule, by rows": (DELTA_RULE, partial(scans.fla_gated_delta_rule, heads=1, batch=2), 2),
    "KDA, grouped": ("fla.ops.kda", partial(scans.fla_kda, heads=4), 2),
    "simple GLA, constant decay": ("fla.ops.simple_gla", constant_decay, 2),
    "fla's convolution, states": ("fla.modules", fla_convolution_with_states, 3),
    "causal-conv1d, states": ("causal_conv1d", causal_conv1d_with_states, 3),
    "causal-conv1d, tokens last": ("causal_conv1d", causal_conv1d_with_tokens_last, 3),
    "Mamba, constant B": (MAMBA, mamba_with_constant_b, 3),
    "Mamba 2, by rows": (MAMBA2, partial(scans.mamba2_scan, heads=1, groups=1, batch=2), 2),
    "Mamba 2, one group": (MAMBA2, mamba2_with_states_of_documents, 3),
    "Mamba 2 layer, MLP": (MAMBA2, partial(scans.mamba2_layer, mlp_width=8), 2),
    "Mamba 2 layer, no norm": (MAMBA2, mamba2_layer_without_norm, 2),
}


@pytest.mark.thorough
@pytest.mark.cases(in_ci=["causal-conv1d, states"])
@pytest.mark.parametrize("case", CASES)
def test_a_kernel_is_split(libraries, case):
    library, function, workers = CASES[case]
    libraries.assert_split(Sample(library, function), workers=workers)


@pytest.mark.prerelease
def test_causal_conv1d_gathers_with_fewer_than_8_channels_for_each_rank(libraries):
    sample = Sample("causal_conv1d", partial(scans.causal_conv1d, channels=8))
    for outcome in libraries.compare(sample):
        assert outcome.is_right
        assert outcome.gathers == ["CausalConv1dFn"]


QWEN = {
    "layer_types": ["linear_attention", "full_attention"],
    "linear_num_key_heads": 1,
    "linear_num_value_heads": 2,
    "linear_key_head_dim": 16,
    "linear_value_head_dim": 16,
}
ONE_LAYER = {"num_hidden_layers": 1, "state_size": 16}
MODELS = {
    "Qwen3_5ForCausalLM": (QWEN, {"ChunkGatedDeltaRuleFunction", "CausalConv1dFn"}),
    "MambaForCausalLM": (ONE_LAYER | {"intermediate_size": 64}, {"MambaInnerFn"}),
    "Mamba2ForCausalLM": (
        ONE_LAYER | {"num_heads": 2, "head_dim": 32, "n_groups": 1, "chunk_size": 32},
        {"MambaSplitConv1dScanCombinedFn"},
    ),
}


def import_with_kernels(kind):
    """transformers would call the libraries only on a GPU."""
    import transformers
    from transformers.integrations import hub_kernels

    hub_kernels._PACKAGE_SUPPORTED_DEVICES.clear()
    getattr(transformers, kind)


def functions_behind(x):
    nodes = [x.grad_fn]
    for node in nodes:
        nodes += {each for each, _ in node.next_functions if each and each not in nodes}
    return {node.name().removesuffix("Backward") for node in nodes}


def train(kind, layout):
    import transformers
    from support.tiny_models import TINY, compare, packed, text

    options, kernels = MODELS[kind]
    model_class = getattr(transformers, kind)  # fla puts its own Mamba into the Auto classes
    torch.manual_seed(0)
    model = model_class(model_class.config_class(**TINY | options, use_cache=False))
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            parameter += 0.1 * torch.randn_like(parameter)
            if name.endswith("A_log"):  # a slow decay, so that distant tokens matter
                parameter -= 4
    model, reference = pair(model)

    if layout == "packed":
        batch = packed(7, 17)
        batch["cu_seq_lens_q"] = torch.tensor([0, 7, 24], dtype=torch.int32)
        batch["seq_idx"] = (torch.arange(24)[None] >= 7).int()
    else:
        batch = text(2, 24, left=(3,), right=(0, 5))
    used = set()
    reference.register_forward_hook(lambda _, args, out: used.update(functions_behind(out.loss)))
    compare(model, reference, batch, skips=False)
    assert kernels <= used
    gathers = seqsync.torch.explain(model).gathers
    assert [gather.operator for gather in gathers] == ["the output logits"], gathers


@pytest.mark.prerelease
@needs("transformers", "5.27", "its choice of kernels by device")
@pytest.mark.parametrize(
    ("kind", "layout"),
    [
        ("Qwen3_5ForCausalLM", "packed"),
        ("MambaForCausalLM", "padded"),
        ("Qwen3_5ForCausalLM", "padded"),
        ("Mamba2ForCausalLM", "padded"),
    ],
)
def test_a_model_of_transformers_gathers_only_its_output(libraries, kind, layout):
    libraries.call(import_with_kernels, kind)
    libraries.ranks(train, kind, layout)
