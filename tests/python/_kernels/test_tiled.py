"""The accelerator path: on the CPU with staging forced, and CUDA's operators with fake tensors."""

import math
import random

import pytest
import torch
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.utils._python_dispatch import TorchDispatchMode

import seqsync
from seqsync.torch import _kernels, check
from seqsync.torch._kernels import tiled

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


@pytest.mark.oldest
@pytest.mark.slow
def test_every_mask_and_dtype_equals_one_process(ranks):
    assert all(ranks(all_cases, nodes=2, workers=3, env={"SEQSYNC_STAGING": "1"}))


def check_with_a_wrong_mask():
    tiled._bias = lambda *_: None
    check.CASES = [case for case in check.CASES if case.name == "window"]
    return check.check(torch.device("cpu"))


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


def test_keys_are_streamed_only_to_a_kernel_that_can_take_them(ranks, monkeypatch):
    monkeypatch.setenv("SEQSYNC_ARENA_LIMIT", "80M")  # streamed K/V need 48M, all K/V 128M
    assert ranks(beyond_the_memory, nodes=8, workers=8) == pytest.approx([1] * 8)
    staged = ranks(beyond_the_memory, nodes=8, workers=8, env={"SEQSYNC_STAGING": "1"})
    assert staged == ["NO_CAPACITY"] * 8


class Kernels(TorchDispatchMode):
    """Records the attention operators, and checks the layouts that CUDA's kernels require."""

    def __init__(self):
        super().__init__()
        self.names = []

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        if "scaled_dot_product" in operator.__name__:
            self.names.append(operator.__name__.removeprefix("_scaled_dot_product_"))
            named = dict(zip((a.name for a in operator._schema.arguments), args, strict=False))
            query = named["query"]
            for name in named.keys() & {"query", "key", "value", "out", "grad_out", "grad_out_"}:
                x = named[name]
                assert x.is_cuda and x.dtype == query.dtype and x.shape[1] == query.shape[1]
                assert x.transpose(1, 2).is_contiguous() and x.storage_offset() == 0
                assert x.shape[3] % 8 == 0
            if (bias := named.get("attn_bias")) is not None:
                assert bias.shape == (*query.shape[:3], named["key"].shape[2])
                assert bias.is_cuda and bias.dtype == query.dtype
                assert bias.stride(3) == 1 and all(n % 16 == 0 for n in bias.stride()[:3])
            if (lse := named.get("logsumexp")) is not None:
                unit = 32 if "efficient" in operator.__name__ else 1
                assert lse.shape == (*query.shape[:2], math.ceil(query.shape[2] / unit) * unit)
                assert lse.dtype == torch.float32 and lse.is_contiguous()
        return operator(*args, **(kwargs or {}))


@pytest.mark.oldest
@pytest.mark.parametrize(
    ("dtype", "dim", "capability", "options", "kernel"),
    [
        (torch.bfloat16, 64, (9, 0), {}, "flash"),
        (torch.float16, 20, (8, 0), {"causal": True}, "flash"),
        (torch.bfloat16, 64, (9, 0), {"band": (-3, 2)}, "efficient"),
        (torch.bfloat16, 256, (8, 6), {}, "efficient"),
        (torch.float16, 64, (7, 5), {"causal": True}, "efficient"),
        (torch.float32, 20, (9, 0), {"band": (-3, 2)}, "efficient"),
    ],
)
def test_cuda_operators(monkeypatch, dtype, dim, capability, options, kernel):
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda device: capability)
    keys = 37 if options.get("causal") else 39
    block = tiled.Block(slice(0, 37), slice(0, keys), **options)
    with FakeTensorMode(), Kernels() as kernels:
        q = torch.empty(37, 6, dim, dtype=dtype, device="cuda")
        k = torch.empty(keys, 2, dim, dtype=dtype, device="cuda")
        out, lse = tiled.block_forward(block, q, k, k, 0.1)
        results = out, lse, *tiled.block_backward(block, q, k, k, out, lse, out, 0.1)
    assert kernels.names == [f"{kernel}_attention.default", f"{kernel}_attention_backward.default"]
    assert [x.shape for x in results] == [q.shape, (37, 6), q.shape, k.shape, k.shape]
    assert all(x.is_cuda and x.dtype == torch.float32 for x in results)


def test_other_devices_are_refused():
    with pytest.raises(seqsync.UnsupportedError, match="'meta' is not supported: use"):
        _kernels.choose(torch.device("meta"), None)
