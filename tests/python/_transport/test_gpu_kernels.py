"""The mock GPU runs the attention kernel that PyTorch chooses, with the formula's results."""

import contextlib

import mock_gpu
import pytest
import torch
from support.parity import assert_close
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.functional import scaled_dot_product_attention as sdpa

pytestmark = pytest.mark.slow
KERNELS = mock_gpu.ATTENTION_KERNELS


def inputs(dtype=torch.bfloat16, width=8, key_heads=4, keys=12):
    shapes = (2, 12, 4, width), (2, keys, key_heads, width), (2, keys, key_heads, width)
    return [torch.randn(shape).to("cuda", dtype).transpose(1, 2) for shape in shapes]


def results(function, tensors):
    tensors = [x.detach().requires_grad_() for x in tensors]
    out = function(*tensors)
    return out, *torch.autograd.grad(out.float().square().sum(), tensors)


def assert_runs(kernel, function, tensors, reference=None):
    with mock_gpu.counting() as seen:
        actual = results(function, tensors)
    assert {name: seen[name] for name in KERNELS if seen[name]} == ({kernel: 2} if kernel else {})
    with sdpa_kernel(SDPBackend.MATH):
        expected = results(reference or function, [x.float() for x in tensors])
    for pair in zip(actual, expected, strict=True):
        assert_close(pair[0].float(), pair[1], 3e-2)


def causal(q, k, v):
    return sdpa(q, k, v, is_causal=True, enable_gqa=True)


@contextlib.contextmanager
def deterministic():
    torch.use_deterministic_algorithms(True)
    yield
    torch.use_deterministic_algorithms(False)


def random_mask():
    return torch.rand(12, 12, device="cuda").fill_diagonal_(1) > 0.5


def choices_of_a_gpu(plain, masked, of_documents):
    mask = random_mask()
    assert_runs(plain, causal, inputs(torch.float16))
    assert_runs(masked, causal, inputs(torch.float16, keys=20))
    assert_runs(masked, lambda *qkv: sdpa(*qkv, mask), inputs(torch.float16))
    if of_documents:
        assert_runs(of_documents, packed, inputs(), causal)


def choices_of_an_h100():
    assert_runs("cudnn", causal, inputs(key_heads=2))
    assert_runs("flash", causal, inputs(width=12, key_heads=2))
    assert_runs("efficient", causal, inputs(torch.float32))
    assert_runs("efficient", sdpa, [*inputs(), torch.randn(12, 12).to("cuda", torch.bfloat16)])
    assert_runs(None, causal, inputs(torch.float32, width=3))
    with deterministic():
        assert_runs("flash", causal, inputs())
    with sdpa_kernel([SDPBackend.EFFICIENT_ATTENTION, SDPBackend.MATH], set_priority=True):
        assert_runs("efficient", causal, inputs())
    parameters = torch.backends.cuda.SDPAParams(*inputs(), random_mask(), 0.0, False, False)
    assert torch.backends.cuda.can_use_cudnn_attention(parameters)
    assert not torch.backends.cuda.can_use_flash_attention(parameters)
    assert torch._fused_sdp_choice(*inputs()) == int(SDPBackend.CUDNN_ATTENTION)


def packed(*qkv):
    from torch.nn.attention.varlen import varlen_attn

    ends = torch.tensor([0, 12, 24], dtype=torch.int32, device="cuda")
    rows = [x.transpose(1, 2).flatten(0, 1) for x in qkv]
    out = varlen_attn(*rows, ends, ends, 12, 12, window_size=(-1, 0))
    return out.unflatten(0, (2, 12)).transpose(1, 2)


def dropout():
    """With the identity as V, the output is the matrix of weights, and shows the mask."""
    q, k, v = inputs(keys=8)
    identity = torch.eye(8).to(v).expand_as(v)
    for kernel in KERNELS:
        with sdpa_kernel(getattr(SDPBackend, f"{kernel.upper()}_ATTENTION")):
            state = torch.cuda.get_rng_state()
            kept, other = (sdpa(q, k, identity, dropout_p=0.5) != 0 for _ in range(2))
            assert 0.4 < kept.float().mean() < 0.6 and not kept.equal(other)
            torch.cuda.set_rng_state(state)
            assert_runs(
                kernel,
                lambda *qkv: sdpa(*qkv, dropout_p=0.5),
                (q, k, v),
                lambda q, k, v, kept=kept: sdpa(q, k, identity.float()) * kept * 2 @ v,
            )


def test_attention_runs_the_kernel_that_pytorch_chooses(gpus):
    for capability, *kernels in (
        (90, "cudnn", "cudnn", "cudnn"),
        (100, "cudnn", "cudnn", None),
        (80, "flash", "efficient", "flash"),
        (75, "efficient", "efficient", None),
    ):
        gpus(choices_of_a_gpu, *kernels, workers=1, env=mock_gpu.settings(capability=capability))
    gpus(choices_of_an_h100, workers=1)
    gpus(dropout, workers=1)
