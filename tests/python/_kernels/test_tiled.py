"""The staged path of accelerators, forced on the CPU. test_gpu.py runs it on CUDA's operators."""

import os
import random
from unittest import mock

import pytest
import torch
from support.parity import assert_close

import seqsync
from seqsync.torch import check
from seqsync.torch._core.attention.choice import HostKernels
from seqsync.torch._kernels import tiled
from seqsync.torch._transport import hardware

NO_LIMIT = 1 << 63


def test_blocks_cover_a_band_exactly_once(monkeypatch):
    monkeypatch.setattr(tiled, "_MASK_SIDE", 8)
    draw = random.Random(0)
    for _ in range(500):
        queries, keys = draw.randint(1, 40), draw.randint(1, 40)
        low, high = sorted(draw.randint(-45, 45) for _ in range(2))
        low, high = draw.choice([low, low, -NO_LIMIT]), draw.choice([high, high, NO_LIMIT])
        covered = torch.zeros(queries, keys)
        for block in tiled.blocks(0, queries, 0, keys, low, high):
            area = covered[block.queries, block.keys]
            seen = torch.ones_like(area)
            if block.causal:
                assert area.shape[0] == area.shape[1]
                seen = seen.tril()
            if block.band:
                assert max(area.shape) <= 8 and low != -NO_LIMIT
                seen = seen.triu(block.band[0]).tril(block.band[1])
            assert seen.any(1).all()
            area += seen
        assert covered.equal(torch.ones_like(covered).triu(max(low, -99)).tril(min(high, 99)))


def all_cases():
    tiled._MASK_SIDE = 48  # so that these short sequences are cut as long ones are
    return check.check(torch.device("cpu"))


@pytest.mark.prerelease
@pytest.mark.oldest
@pytest.mark.slow
def test_every_mask_and_dtype_equals_one_process(ranks):
    assert all(ranks(all_cases, nodes=2, workers=3, env={"SEQSYNC_STAGING": "1"}))


def check_with_a_wrong_mask():
    tiled._bias = lambda *_: None
    check.CASES = [case for case in check.CASES if case.name == "window"]
    return check.check(torch.device("cpu"))


@pytest.mark.prerelease
def test_check_notices_a_wrong_kernel(ranks):
    assert not any(ranks(check_with_a_wrong_mask, env={"SEQSYNC_STAGING": "1"}))


def beyond_the_memory():
    context = seqsync.torch.Context(torch.nn.Module(), split="keys", placement="contiguous")
    try:
        with context.step(512) as step:
            x = torch.ones(len(step.indices), 32, 256)
            return step.mean(step.attention(x, x, x)).item()
    except seqsync.Error as error:
        return error.code


@pytest.mark.prerelease
def test_keys_are_streamed_only_to_a_kernel_that_can_take_them(ranks, monkeypatch):
    monkeypatch.setenv("SEQSYNC_ARENA_LIMIT", "80M")  # streamed K/V need 48M, all K/V 128M
    for env in {}, {"SEQSYNC_KERNELS": "torch"}:
        assert ranks(beyond_the_memory, nodes=8, workers=8, env=env) == pytest.approx([1] * 8)
    staged = ranks(beyond_the_memory, nodes=8, workers=8, env={"SEQSYNC_STAGING": "1"})
    assert staged == ["NO_CAPACITY"] * 8


def test_other_devices_are_refused():
    with pytest.raises(seqsync.UnsupportedError, match="'meta' is not supported: use"):
        HostKernels.choose(torch.device("meta"), False)


def kernels(flags):
    """Only rank 1 has a CPU with `flags`."""
    hardware._cpu_flags = lambda: frozenset(flags.split() if os.environ["RANK"] == "1" else ())
    context, used = seqsync.torch.Context(torch.nn.Module()), []
    torch.manual_seed(0)
    q = torch.randn(300, 4, 16).bfloat16().float().requires_grad_()  # exact in both types
    for dtype, options, asked in (
        (torch.bfloat16, {}, ""),
        (torch.bfloat16, {"softcap": 1e6}, ""),
        (torch.float32, {}, ""),
        (torch.bfloat16, {}, "avx2"),
        (torch.float32, {}, "torch"),
    ):
        os.environ["SEQSYNC_KERNELS"], q.grad = asked, None
        with mock.patch.object(tiled, "forward", wraps=tiled.forward) as forward:
            with context.step(300, seqsync.torch.Mask.causal()) as step:
                x = step.shard(q).to(dtype)
                step.sum(step.attention(x, x, x, **options)).backward()
        used.append(forward.called)
        x = q.transpose(0, 1)
        out = torch.nn.functional.scaled_dot_product_attention(x, x, x, is_causal=True)
        bound = 1e-5 if dtype == torch.float32 else 1.6e-2
        assert_close(q.grad, torch.autograd.grad(out.sum(), q)[0], bound)
    return used


@pytest.mark.prerelease
@pytest.mark.parametrize(
    "flags, takes_torch",
    [("amx_bf16", True), ("avx512_bf16", True), ("AuthenticAMD avx512_bf16", False), ("", False)],
)
def test_bf16_takes_the_kernel_that_suits_the_cpu(ranks, flags, takes_torch):
    assert ranks(kernels, flags) == [[takes_torch, False, False, False, True]] * 2
