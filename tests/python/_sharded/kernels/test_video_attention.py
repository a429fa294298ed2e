"""The sparse and quantized kernels of video models against one process. They are stand-ins.

test_samples.py also runs a sample of each entry, and plants a wrong letter in it.
"""

import functools
import importlib.util
import inspect
import pickle
import sys
from unittest import mock

import pytest
import torch
from support.sharded.compiled import assert_split
from support.versions import needs
from torch.utils.checkpoint import checkpoint

from _sharded.kernels.libraries import STAND_INS
from seqsync.torch._samples import all_samples
from seqsync.torch._samples.comparison import SampleComparison
from seqsync.torch._samples.sample import Sample
from seqsync.torch._samples.video_attention import WINDOWS
from seqsync.torch._sharded.kernels.attention import fastvideo

HEADS = 5
TOKENS = 50
SAGE = "sageattention"
SPARGE = "spas_sage_attn"
FASTVIDEO = "fastvideo_kernel"


def run(library, function, **options):
    """Returns the operators that have gathered, and this rank's share of the heads."""
    from video_formula import HEADS as seen  # noqa: N811

    seen.clear()
    sample = Sample(library, functools.partial(function, **options))
    comparison = SampleComparison(sample, torch.device("cpu"))
    alone = sum(seen)
    seen.clear()
    outcome = comparison.run_split()
    assert outcome.is_right, (sample, outcome)
    return outcome.gathers, sum(seen) / alone


def assert_share(most, library, function, **options):
    gathers, share = run(library, function, **options)
    assert not gathers and share <= most, (function, options, gathers, share)


def operands(draw, heads=HEADS, kv_heads=None, samples=1, tokens=TOKENS, split_axis=2):
    counts = heads, kv_heads or heads, kv_heads or heads
    return [draw.tokens(samples, count, tokens, 8, axis=split_axis) for count in counts]


def sliding_tile(library, draw, heads=HEADS, **shape):
    q, k, v = operands(draw, heads, tokens=180, **shape)
    return library.sliding_tile_attention(q, k, v, WINDOWS[:heads], 0, False, "18x48x80")


def large_blocks(library, draw):
    """The block map comes from the model, so it is sharded too. It has no axis for samples."""
    q, k, v = operands(draw, tokens=768)
    block_map = (draw.tokens(HEADS, 3, 3) > 0) | torch.eye(3, dtype=torch.bool)
    sizes = torch.tensor([256, 200, 256])
    return library.block_sparse_attn_256(q, k, v, block_map, sizes)


def sage(library, draw, name="sageattn", mask=None, kv_heads=None, heads=HEADS, **options):
    if mask:
        options["attn_mask"] = draw.integers(4, *mask, TOKENS, TOKENS) > 0
    return getattr(library, name)(*operands(draw, heads, kv_heads), **options)


def checkpointed(library, draw):
    return checkpoint(library.sageattn, *operands(draw), use_reentrant=False)


def sparge_blocks(library, draw):
    blocks = draw.integers(2, 1, HEADS, 1, 2).bool() | torch.tensor([True, False])
    thresholds = torch.linspace(0.5, 0.9, HEADS)
    q, k, v = operands(draw, tokens=128)
    return library.block_sparse_sage2_attn_cuda(q, k, v, blocks, pvthreshd=thresholds)


def shares():
    assert_share(2 / 5, FASTVIDEO, sliding_tile)
    assert_share(2 / 5, "st_attn", sliding_tile, split_axis=1)
    assert_share(1 / 2, FASTVIDEO, sliding_tile, heads=2)  # the third rank repeats a head
    assert_share(1 / 3, FASTVIDEO, sliding_tile, samples=3)
    assert_share(2 / 5, f"{FASTVIDEO}.block_sparse_attn_256", large_blocks)
    for variant in "fp16_cuda", "fp8_cuda", "fp8_cuda_sm90":
        assert_share(2 / 5, SAGE, sage, name=f"sageattn_qk_int8_pv_{variant}", return_lse=True)
    for mask in (1, HEADS), (1, 1), (HEADS,):
        assert_share(2 / 5, SAGE, sage, name="sageattn_qk_int8_pv_fp16_triton", mask=mask)
    assert_share(1 / 3, SAGE, sage, heads=6, kv_heads=2)
    assert_share(2 / 5, SAGE, sage, attn_mask=None, dropout_p=0.0)  # in place of PyTorch's
    assert_share(2 / 5, SAGE, checkpointed)
    assert_share(2 / 5, SPARGE, sparge_blocks)


@pytest.mark.thorough
def test_each_rank_runs_the_kernel_on_its_heads(libraries):
    libraries.ranks(shares, workers=3)


def first_windows_on_all_ranks():
    local_part = fastvideo.local_part

    def first_heads(*arguments):
        return torch.arange(len(local_part(*arguments)))

    comparison = SampleComparison(all_samples()["fastvideo_sta"], torch.device("cpu"))
    with mock.patch.object(fastvideo, "local_part", first_heads):
        assert not comparison.run_split().is_right


@pytest.mark.prerelease
def test_the_windows_of_other_heads_are_noticed(libraries):
    libraries.ranks(first_windows_on_all_ranks)


def centered_keys(library, draw, heads=HEADS):
    qkv = draw.tokens(1, TOKENS, 3, heads, 8).detach()
    q, k, v = qkv.permute(2, 0, 3, 1, 4)
    shared = draw.tokens(1, heads, TOKENS, 8, axis=2).detach()
    context = draw.weight(1, heads, 7, 8).detach().clone()
    return (
        library.sageattn3_blackwell(q, k, v),
        library.sageattn3_blackwell(q, shared, shared),
        library.sageattn3_blackwell(q, context, context.cos()),
        qkv,
        shared,
        context,
    )


def writes():
    assert_share(3 / 5, "sageattn3", centered_keys)
    with torch.inference_mode():
        assert_share(3 / 5, "sageattn3", centered_keys)
    with pytest.warns(match="one head and one sample"):
        assert run("sageattn3", centered_keys, heads=1)[1] == 1


@pytest.mark.prerelease
def test_a_write_to_the_keys_reaches_the_script(libraries):
    libraries.ranks(writes)


def gathers():
    sparge = "spas_sage2_attn_meansim_cuda"
    with pytest.warns(match="sageattn at .*core.py.* does not know the argument window"):
        assert run(SAGE, sage, window=3)[1] == 1
    with pytest.warns(match="does not know the argument return_sparsity=True"):
        assert run(SPARGE, sage, name=sparge, return_sparsity=True)[1] == 1
    with pytest.warns(match="shared K/V head"):
        assert run(SPARGE, sage, name=sparge, kv_heads=1)[1] == 1


@pytest.mark.prerelease
def test_what_may_mix_heads_gathers_and_warns(libraries):
    libraries.ranks(gathers)


def import_as_the_hub(name):
    spec = importlib.util.spec_from_file_location(name, STAND_INS / SAGE / "__init__.py")
    sys.modules[name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(sys.modules[name])


def imported_in_forward(library, draw):
    """The run in one process must not import the library first."""
    from video_formula import quantized

    from seqsync.torch._sharded.call import running

    if not running.call:
        return quantized(*operands(draw))[0]
    from sageattention import sageattn

    return sageattn(*operands(draw))


def names():
    for name in [name for name in sys.modules if name.startswith(SAGE)]:
        del sys.modules[name]
    from fastvideo_kernel import sliding_tile_attention

    signature = inspect.signature(sliding_tile_attention)
    defaults = sliding_tile_attention.__defaults__
    kept = functools.partial(sliding_tile_attention, has_text=False, seq_shape="18x48x80")
    assert_share(3 / 5, "torch", lambda _, draw: kept(*operands(draw, tokens=180), WINDOWS, 0))
    assert inspect.signature(sliding_tile_attention) == signature
    assert defaults and sliding_tile_attention.__defaults__ == defaults
    assert pickle.loads(pickle.dumps(kept)).func is sliding_tile_attention

    assert_share(3 / 5, "torch", imported_in_forward)
    import_as_the_hub("sage_attention_9f3c1a2b")
    assert_share(3 / 5, "sage_attention_9f3c1a2b", sage)


@pytest.mark.prerelease
def test_a_function_is_split_however_the_script_got_it(libraries):
    libraries.ranks(names)


def dispatched(library, draw, backend):
    q, k, v = (draw.tokens(2, TOKENS, HEADS, 8) for _ in "qkv")
    return library.dispatch_attention_fn(q, k, v, backend=backend)


def diffusers_backends():
    import sageattention
    from diffusers.models import attention_dispatch

    # diffusers imports these names only from an installed distribution.
    functions = {name: x for name, x in vars(sageattention).items() if name.startswith("sageattn")}
    vars(attention_dispatch).update(functions)
    variants = "fp8_cuda", "fp8_cuda_sm90", "fp16_cuda", "fp16_triton"
    for backend in "sage", "sage_varlen", *(f"_sage_qk_int8_pv_{x}" for x in variants):
        assert_share(3 / 5, attention_dispatch.__name__, dispatched, backend=backend)


@pytest.mark.prerelease
def test_the_sage_backends_of_diffusers_are_split(libraries):
    libraries.ranks(diffusers_backends, imports=["diffusers.models.attention_dispatch"])


def compiled_block():
    from sageattention import sageattn

    def block(x, weight):
        q = (x @ weight).unflatten(2, (2, -1))
        return sageattn(q, q.sin(), q.cos(), tensor_layout="NHD").flatten(2) @ weight

    assert_split(block, ["sageattn"], grad=False)


@pytest.mark.prerelease
@needs("torch", "2.12", "capturing sharded tensors")
def test_a_function_keeps_its_rule_in_a_compiled_block(libraries):
    libraries.ranks(compiled_block)
