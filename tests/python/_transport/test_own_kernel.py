"""Which attention kernel runs on mock GPUs, for each way of choosing one.

FlashAttention and xformers are stand-ins. Each case is compared with one process.
"""

import collections
import contextlib
import functools
import importlib
import sys
from unittest import mock

import diffusers.models.attention_dispatch as dispatch
import mock_gpu
import pytest
import torch
from _sharded.kernels.libraries import STAND_INS
from support.core.blocks import checkpointed
from support.gpus import loss_of, warned
from support.models.diffusion import wan
from support.parity import assert_close, assert_same_gradients, pair
from support.tiny_models import packed, text, tiny
from torch import nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.functional import scaled_dot_product_attention as sdpa
from torch.utils.checkpoint import checkpoint
from transformers import modeling_flash_attention_utils
from transformers.integrations import hub_kernels

import seqsync.torch
from seqsync.torch import Speeds, rank
from seqsync.torch._core.attention import script
from seqsync.torch._kernels import blockwise, flash_library, fused, names
from seqsync.torch._models.transformers import own_function
from seqsync.torch._plan.segments import VarlenCall
from seqsync.torch._plan.whole import Run, WholeSequences

pytestmark = pytest.mark.slow

TOKENS = 48
LIBRARIES = {
    "flash_attn.flash_attn_interface": names.FLASH_2,
    "flash_attn_interface": names.FLASH_3,
    "flash_attn.cute.interface": names.FLASH_4,
    "vllm_flash_attn3.flash_attn_interface": names.FLASH_3,
    "xformers.ops.fmha": names.XFORMERS,
}
OPERATORS = {"cudnn": names.CUDNN, "flash": names.TORCH_FLASH, "efficient": names.EFFICIENT}
# With these, even the tiny samples here are worth cutting across nodes.
SPEEDS = Speeds(flops=1e6)
Output = collections.namedtuple("Output", "sample")
launches = collections.Counter()  # of the stand-ins


def use_stand_ins():
    sys.path.insert(0, str(STAND_INS))
    formula = importlib.import_module("attention_formula")
    run = formula.run

    def counted(arguments):
        launches[LIBRARIES[sys._getframe(1).f_globals["__name__"]]] += 1
        return run(arguments)

    formula.run = counted
    for name in LIBRARIES:
        importlib.import_module(name)
    modeling_flash_attention_utils.is_flash_attn_2_available = lambda: True
    hub_kernels.is_kernels_available = lambda: True
    hub_kernels.get_kernel = lambda *_, **__: importlib.import_module("vllm_flash_attn3")


def assert_runs(kernel, is_own_call, model, batch, warning=None, dtype=torch.bfloat16, **options):
    """Asserts that no other kernel runs, that `explain` says so, and the numbers of one process."""
    model, reference = pair(model.cuda(), **{"speeds": SPEEDS} | options)
    batch = {name: x.cuda() if torch.is_tensor(x) else x for name, x in batch.items()}
    is_16_bits = dtype == torch.bfloat16
    launches.clear()
    with mock_gpu.counting() as seen, warned() as texts:
        (loss := loss_of(model, batch, is_16_bits)).backward()
    ran = {*launches, *(name for key, name in OPERATORS.items() if seen[key])}
    (expected := loss_of(reference, batch, is_16_bits)).backward()

    assert ran == {kernel} - {names.PRODUCTS, names.FLEX}
    reported = {x[:2] for x in seqsync.torch.explain(model).attention}
    assert reported == {(kernel, is_own_call)}
    assert f"attention ran in {kernel}, called by" in str(seqsync.torch.explain(model))
    assert [warning in text for text in texts] == [True] * bool(warning), texts
    tolerance = 5e-2 if is_16_bits else 1e-5
    assert_close(loss, expected, tolerance)
    assert_same_gradients(model, reference, tolerance)


class Layer(nn.Module):
    """`attention` takes and returns [samples, tokens, heads, head_dim]."""

    def __init__(self, attention, heads=4, kv_heads=2, width=8):
        super().__init__()
        self.attention = attention
        self.heads = [heads, kv_heads, kv_heads]
        self.qkv = nn.Linear(8, sum(self.heads) * width)

    def forward(self, x):
        q, k, v = self.qkv(x).unflatten(2, (sum(self.heads), -1)).split(self.heads, 2)
        out = self.attention(q, k, v)
        return Output(out[0] if isinstance(out, tuple) else out)


def causal(q, k, v, *backends, **options):
    with sdpa_kernel([*backends]) if backends else contextlib.nullcontext():
        operands = (x.transpose(1, 2) for x in (q, k, v))
        return sdpa(*operands, is_causal=True, enable_gqa=True, **options).transpose(1, 2)


def only(backend):
    return lambda q, k, v: causal(q, k, v, backend)


def one_document(function):
    def attention(q, k, v):
        bounds = torch.tensor([0, TOKENS], dtype=torch.int32, device="cuda")
        return function(q[0], k[0], v[0], bounds, bounds, TOKENS, TOKENS)

    return attention


def tokens():
    return {"x": torch.randn(1, TOKENS, 8)}


def in_pytorch(is_whole):
    """`is_whole` says whether the ranks are on one node, so that nothing has to be merged."""
    runs = functools.partial(assert_runs, is_own_call=is_whole, batch=tokens())
    runs(names.CUDNN, model=Layer(causal))
    runs(names.CUDNN, model=Layer(only(SDPBackend.CUDNN_ATTENTION)))
    runs(names.TORCH_FLASH, model=Layer(only(SDPBackend.FLASH_ATTENTION)))
    runs(names.EFFICIENT, model=Layer(only(SDPBackend.EFFICIENT_ATTENTION), kv_heads=4))
    slow = None if is_whole else "far slower than a fused kernel"
    runs(names.PRODUCTS, model=Layer(only(SDPBackend.MATH)), warning=slow, dtype=torch.float32)
    runs(names.EFFICIENT, model=Layer(causal, kv_heads=4), dtype=torch.float32)

    # cuDNN takes packed documents of up to 2**31 elements.
    row = torch.empty(1, 8, 128, device="cuda")
    for length, fits in ((2**20 - 1, True), (2**20, False)):
        starts = torch.arange(3) * length
        call = VarlenCall(None, None, starts, starts, length, length, causal=True, window=None)
        q = row.expand(2 * length, -1, -1)
        assert fused.fits_cudnn(call, q, q, 0) == fits


def on_an_l40s(is_whole):
    """Its flash kernel takes heads of 256."""
    assert_runs(names.TORCH_FLASH, is_whole, Layer(causal, width=256), tokens())


def in_libraries(is_whole):
    from torch.nn.attention.varlen import varlen_attn  # PyTorch 2.4 has none

    runs = functools.partial(assert_runs, is_own_call=is_whole, batch=tokens())
    for module, kernel in [*LIBRARIES.items()][:3]:
        function = importlib.import_module(module).flash_attn_func
        runs(kernel, model=Layer(functools.partial(function, causal=True, softcap=0.7)))
    flash = importlib.import_module("flash_attn")
    runs(names.FLASH_2, model=Layer(functools.partial(flash.flash_attn_func, window_size=(9, 4))))

    def packed_kv(q, k, v):
        return flash.flash_attn_kvpacked_func(q, torch.stack([k, v], 2))

    runs(names.FLASH_2, model=Layer(packed_kv))
    if not is_whole:  # on one node, these are split by heads without a plan
        runs(names.FLASH_2, model=Layer(one_document(flash.flash_attn_varlen_func)))
        runs(names.CUDNN, model=Layer(one_document(varlen_attn), kv_heads=4))
        xformers = importlib.import_module("xformers.ops.fmha").memory_efficient_attention
        runs(names.CUDNN, model=Layer(xformers, kv_heads=4))
        assert_runs(names.XFORMERS, True, Layer(xformers, kv_heads=4), tokens(), split="heads")


def implemented(name, kind="llama", **options):
    if "flash" in name:
        modeling_flash_attention_utils.lazy_import_flash_attention(name)
    if kind == "gpt_oss":  # rounding would change a choice among the experts
        options |= {"experts_implementation": "eager", "num_experts_per_tok": 4}
    model = tiny(kind, **options)
    model.config._attn_implementation_internal = name
    return model


def in_transformers(is_whole):
    runs = functools.partial(assert_runs, is_own_call=is_whole, batch=text(1, TOKENS))
    runs(names.CUDNN, model=checkpointed(False))
    runs(names.FLASH_2, model=implemented("flash_attention_2", "gemma2", sliding_window=9))
    runs(names.FLASH_3, model=implemented("flash_attention_3"))
    runs(names.FLASH_4, model=implemented("flash_attention_4", "gpt_oss"))
    runs(names.FLASH_3, model=implemented("kernels-community/vllm-flash-attn3"))
    runs(names.PRODUCTS if is_whole else names.CUDNN, model=implemented("eager"))

    compile_ = torch.compile  # the mock cannot run Inductor's kernels
    with mock.patch.object(torch, "compile", lambda f, **_: compile_(f, backend="eager")):
        runs(names.FLEX if is_whole else names.CUDNN, model=implemented("flex_attention"))


def in_diffusers(is_whole):
    kernels = {
        "native": names.CUDNN,
        "_native_cudnn": names.CUDNN,
        "_native_flash": names.TORCH_FLASH,
        "_native_efficient": names.EFFICIENT,
        "flash_hub": names.FLASH_2,
        "_flash_3_hub": names.FLASH_3,
        "flash_4_hub": names.FLASH_4,
    }
    modules = {kernel: module for module, kernel in reversed(LIBRARIES.items())}
    for backend, kernel in kernels.items():
        if "hub" in backend:
            entry = dispatch._HUB_KERNELS_REGISTRY[dispatch.AttentionBackendName(backend)]
            entry.kernel_fn = importlib.import_module(modules[kernel]).flash_attn_func
        attention = functools.partial(dispatch.dispatch_attention_fn, backend=backend)
        assert_runs(kernel, is_whole, Layer(attention, kv_heads=4), tokens())
    model, inputs = wan()
    model = type(model).from_config(model.config, attention_head_dim=16)  # as cuDNN needs it
    assert_runs(names.CUDNN, is_whole, model, inputs(1, 5, 5))


def choices(function, is_whole):
    use_stand_ins()
    function(is_whole)


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize(
    "function",
    [
        in_pytorch,
        *(
            pytest.param(x, marks=pytest.mark.prerelease)
            for x in (in_libraries, in_transformers, in_diffusers)
        ),
    ],
)
def test_the_chosen_kernel_runs(gpus, function, nodes):
    gpus(choices, function, nodes == 1, nodes=nodes)
    if function is in_pytorch:
        gpus(choices, on_an_l40s, nodes == 1, nodes=nodes, env=mock_gpu.settings(capability=89))


def test_the_block_mask_has_the_blocks_that_pytorch_finds():
    from torch.nn.attention.flex_attention import create_block_mask  # PyTorch 2.4 has none

    runs = [Run(2, 300, 299, 0), Run(1, 1, 0, 0), Run(1, 700, 290, 20), Run(1, 400, 399, 399)]
    sequences = WholeSequences(runs)
    mask = own_function._block_mask(sequences, torch.device("cpu"))
    total = sum(sequences.lengths)
    windows = [torch.ones(x.length, x.length).tril(x.right).triu(-x.left) for x in runs]
    visible = torch.block_diag(windows[0], *windows).bool()
    index = torch.arange(total)
    assert torch.equal(mask.mask_mod(0, 0, index[:, None], index), visible)
    expected = create_block_mask(mask.mask_mod, None, None, total, total, device="cpu")
    for name in ("kv_num_blocks", "kv_indices", "full_kv_num_blocks", "full_kv_indices"):
        assert torch.equal(getattr(mask, name), getattr(expected, name)), name


def documents_and_heads():
    use_stand_ins()
    by_heads = functools.partial(assert_runs, split="heads")
    documents = packed(20, 1, 27)
    by_heads(names.FLASH_3, True, implemented("flash_attention_3"), documents)
    by_heads(names.CUDNN, False, tiny(), documents)
    by_heads(names.PRODUCTS, True, implemented("eager", "gpt_oss"), documents, dtype=torch.float32)
    by_heads(names.CUDNN, True, tiny("deepseek_v3", v_head_dim=8, qk_nope_head_dim=8), text(2, 24))
    # The third rank has no head.
    few = {"num_attention_heads": 2, "num_key_value_heads": 1}
    sinks = implemented("eager", "gpt_oss", **few)
    sinks.gradient_checkpointing_enable()
    by_heads(names.PRODUCTS, True, sinks, text(1, TOKENS), dtype=torch.float32)
    # Whole documents need no exchange.
    assert_runs(names.CUDNN, True, tiny(), text(3, 20), placement="whole", speeds=None)


@pytest.mark.prerelease
def test_documents_and_uneven_heads(gpus):
    gpus(documents_and_heads, workers=3)


def slower_kernels():
    use_stand_ins()
    gemma = functools.partial(implemented, "eager", "gemma2", sliding_window=9)
    exact = functools.partial(assert_runs, batch=text(1, TOKENS), dtype=torch.float32)
    exact(names.PRODUCTS, True, gemma(), split="heads")
    with (
        mock.patch.object(script, "STORED_WEIGHTS_MAX", 100),
        mock.patch.object(blockwise, "_SCORES_MAX", 200),
    ):
        exact(names.PRODUCTS, False, gemma(), split="heads", warning="choose FlashAttention")
        # For heads of this width, SDPA has only its math kernel.
        exact(names.EFFICIENT, False, tiny(head_dim=6), split="heads")

    # This function ignores the merged results, so it would give wrong gradients.
    formula = importlib.import_module("attention_formula")
    attention = formula.attention
    with mock.patch.object(formula, "attention", lambda *a, results=0, **k: attention(*a, **k)):
        library = importlib.import_module("flash_attn_interface")
        function = library.flash_attn_varlen_func
        assert not flash_library.can_merge(function, torch.device("cuda", rank()), torch.half, 8)
    layer = functools.partial(Layer, functools.partial(library.flash_attn_func, window_size=(9, 0)))
    with mock.patch.object(flash_library, "can_merge", return_value=False):
        warning = "FlashAttention 2 instead of FlashAttention 3"
        assert_runs(names.TORCH_FLASH, False, layer(), tokens(), warning, split="keys")
        assert_runs(names.TORCH_FLASH, False, layer(), tokens(), split="keys")  # only once
        # Left to itself, the planner trades heads between the nodes, to keep the faster kernel.
        assert_runs(names.FLASH_3, True, layer(), tokens())


@pytest.mark.prerelease
def test_a_slower_kernel_warns_once_and_the_planner_avoids_it(gpus):
    gpus(slower_kernels, nodes=2)


class Dropped(nn.Module):
    """With equal scores and V = I, the output is the dropout mask of each head."""

    def __init__(self, attention):
        super().__init__()
        self.attention = attention
        self.v = nn.Linear(TOKENS, 2 * TOKENS, bias=False)
        self.v.weight.data = torch.eye(TOKENS).repeat(2, 1)

    def forward(self, x):
        v = self.v(x).unflatten(2, (2, -1))
        return checkpoint(self.attention, v.detach() * 0, v.detach() * 0, v, use_reentrant=False)


def dropout():
    use_stand_ins()

    def in_sdpa(backend, *operands):
        with sdpa_kernel(backend):
            return sdpa(*(x.transpose(1, 2) for x in operands), dropout_p=0.25).transpose(1, 2)

    in_flash = functools.partial(sys.modules["flash_attn"].flash_attn_func, dropout_p=0.25)
    for attention, dtype in [
        (functools.partial(in_sdpa, SDPBackend.CUDNN_ATTENTION), torch.bfloat16),
        (functools.partial(in_sdpa, SDPBackend.FLASH_ATTENTION), torch.bfloat16),
        (functools.partial(in_sdpa, SDPBackend.EFFICIENT_ATTENTION), torch.float32),
        (functools.partial(in_sdpa, SDPBackend.MATH), torch.float32),
        (in_flash, torch.bfloat16),
    ]:
        for split in ("heads", "keys"):
            model = seqsync.torch.parallelize(Dropped(attention).to("cuda", dtype), split=split)
            x = torch.eye(TOKENS)[None].to("cuda", dtype)
            with mock_gpu.counting() as seen, warned() as texts:
                out = seqsync.torch.whole(model(x))
                (out.float() * x[:, :, None]).sum().backward()
            # The ranks compare a summary of `x` on the host. Staging would add K and V to that.
            bytes_of_kv = 2 * out.numel() // 2 * torch.bfloat16.itemsize  # on each of 2 ranks
            assert seen["d2h"] < bytes_of_kv and not any("stages" in text for text in texts)
            weights = out[0].detach().float().transpose(0, 1) * TOKENS * 0.75  # [head, query, key]
            is_kept = weights.round()
            assert_close(weights, is_kept, 2e-2)
            assert 0.7 < is_kept.mean() < 0.8
            quarters = is_kept.view(2, 2, TOKENS // 2, 2, -1).transpose(2, 3).flatten(0, 2)
            assert len(quarters.cpu().unique(dim=0)) == 8, "two ranks or calls share a mask"
            # The gradient of V is the mask again, if the backward pass has had the same.
            grad = model.v.weight.grad.float().view(2, TOKENS, TOKENS) * TOKENS * 0.75
            assert_close(grad, is_kept, 2e-2)

    # In float32, documents of several lengths get the memory-efficient kernel. A rate that drops
    # nothing lets the numbers be compared.
    model = tiny(attention_dropout=1e-12, num_key_value_heads=4)
    documents = packed(20, 1, 27)
    assert_runs(names.EFFICIENT, False, model, documents, dtype=torch.float32, split="heads")


@pytest.mark.prerelease
def test_dropout_stays_on_the_gpu_with_one_mask_in_both_passes(gpus):
    gpus(dropout)


def unusual_setups():
    use_stand_ins()
    x = tokens()["x"].to("cuda", torch.bfloat16)

    # A build of FlashAttention for inference has no backward pass.
    function = sys.modules["flash_attn_interface"].flash_attn_func
    kernel = sys.modules["attention_formula"].Kernel
    with mock.patch.object(kernel, "backward", side_effect=RuntimeError), torch.no_grad():
        for split in ("heads", "keys"):
            model, reference = pair(Layer(function).to(x), split=split)
            assert_close(seqsync.torch.whole(model(x).sample), reference(x).sample, 5e-2)

    # With the daemon's transport, the plan would compute soft-capping as matrix products.
    capped = functools.partial(sys.modules["flash_attn"].flash_attn_func, softcap=0.7)
    model, reference = pair(Layer(capped, heads=1, kv_heads=1).to(x), transport="daemon")
    launches.clear()
    out = seqsync.torch.whole(model(x).sample)
    assert launches[names.FLASH_2]
    assert_close(out, reference(x).sample, 5e-2)

    model = tiny(num_hidden_layers=1)
    model.model.layers[0].self_attn.scaling = torch.tensor(9.0)
    assert_runs(names.CUDNN, True, model, text(1, TOKENS), split="heads")


def unequal_gpus():
    """On the H100 alone, the kernel for merged results depends on the length."""
    x = tokens()["x"].to("cuda", torch.bfloat16)
    model, reference = pair(Layer(causal).to(x))
    with mock.patch.object(fused, "_cudnn_version", return_value=91900), torch.no_grad():
        for sample in (x, x.repeat(1, 3, 1)):
            assert_close(seqsync.torch.whole(model(sample).sample), reference(sample).sample, 5e-2)


@pytest.mark.prerelease
def test_builds_for_inference_and_unequal_gpus(gpus):
    gpus(unusual_setups)
    gpus(unequal_gpus, env=[mock_gpu.settings(capability=each) for each in (80, 90)])
