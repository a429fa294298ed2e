"""Gradients under SEQSYNC_SPLIT beside the plain run's, with the kernels that the mock lacks.

In 16 bits, a split run is right if it is about as near to float32 as the plain run is.
"""

import contextlib
import functools

import pytest
import torch
import torch.distributed as dist
from support.gpus import cuda, fully_shard, join, warned
from support.split.short import threshold
from support.split.variable import set_variable
from torch.nn.attention import SDPBackend, sdpa_kernel

import seqsync.torch
from real_gpu import models

# The slowest come first.
CASES = """
    llama+flex+packed+bf16 llama+compile+bf16 llama+liger+bf16
    llama llama+bf16 llama+packed+bf16 llama+right+fp16 llama+left+lora+checkpoints+bf16
    llama+fsdp+checkpoints+bf16 odd_heads+bf16 gemma3+bf16 gemma2 moe+bf16 t5+bf16 whisper+bf16 lstm
    wan wan+lora+checkpoints+bf16 wan+fsdp+bf16 cogvideox+bf16 hunyuan+bf16
""".split()
DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}
FLOAT32_LIMIT = 1e-4  # A sum has thousands of terms here.
ROUNDING_FACTOR = 3  # by which the error in 16 bits may exceed that of the plain run
LOSS_SCALE = 256  # keeps the gradients of float16 in range
STEPS = 3  # seqsync's early checks are over in the last


def in_wrapper(model, layers, options):
    if "fsdp" not in options:
        return torch.nn.parallel.DistributedDataParallel(model)
    for module in (*layers, model):
        fully_shard(module)
    return model


def gradients(model, batch, dtype):
    model.zero_grad()
    with torch.autocast("cuda", dtype, enabled=dtype is not None):
        out = model(**cuda(batch))[0]
    loss = out if out.ndim == 0 else (out.float() - 1).square().mean()
    (LOSS_SCALE * loss).backward()
    grads = [p.grad for p in model.parameters() if p.grad is not None]
    return [(x.full_tensor() if hasattr(x, "full_tensor") else x).clone() for x in grads]


def worst_error(actual, expected):
    """A tensor's error is relative to its norm, or at least to a hundredth of the largest."""
    norms = torch.stack([x.norm() for x in expected])
    errors = torch.stack([(x - y).norm() for x, y in zip(actual, expected, strict=True)])
    return (errors / norms.clamp(min=norms.max() / 100)).max().item()


def last_gradients(name, options, dtype, steps):
    model, layers, draw = models.build(name, options)
    wrapper = in_wrapper(model, layers, options)
    torch.manual_seed(100 + dist.get_rank())
    batch = draw(dist.get_rank())
    return model, [gradients(wrapper, batch, dtype) for _ in range(steps)][-1]


def errors_of_case(folder, case):
    """Returns the split run's error, its limit, and the share of the work that was split."""
    join(folder)
    torch.backends.cudnn.allow_tf32 = False
    name, *options = case.split("+")
    options = set(options)
    dtype = next((DTYPES[x] for x in options if x in DTYPES), None)
    _, exact = last_gradients(name, options - {"flex", "compile", "liger"}, None, 1)
    limit = FLOAT32_LIMIT
    if dtype:
        _, plain = last_gradients(name, options, dtype, 1)
        limit = ROUNDING_FACTOR * worst_error(plain, exact)
    set_variable(2)
    with threshold("0"):
        model, split = last_gradients(name, options, dtype, STEPS)
    return worst_error(split, exact), limit, seqsync.torch.explain(model).split_share


@pytest.mark.parametrize("case", CASES)
def test_a_model_has_the_plain_gradients(gpus, tmp_path, record_property, case):
    errors, limits, shares = zip(*gpus(errors_of_case, tmp_path, case), strict=True)
    record_property("error", max(errors))
    record_property("limit", min(limits))
    record_property("split_share", min(shares))
    assert all(error <= min(limits) for error in errors)
    assert min(shares) > 0.5


# Frames, height and width. The shards of the first clips are padded to the size of the third's.
CLIPS = (7, 20, 40), (10, 20, 40), (8, 32, 32), (10, 20, 40), (8, 32, 32)


def gradients_of_clips(dtype, kernels):
    model, layers, _ = models.build("wan", set())
    wrapper = in_wrapper(model, layers, set())
    torch.manual_seed(100 + dist.get_rank())
    batches = [models.video_batch(torch.randn(1, 16, *size), 512) for size in CLIPS]
    with kernels():
        return [gradients(wrapper, batch, dtype) for batch in batches]


def errors_of_clips(folder, names_cudnn):
    """Returns each clip's error over that of the plain run."""
    join(folder)
    torch.backends.cudnn.allow_tf32 = False
    kernels = contextlib.nullcontext
    if names_cudnn:
        if torch.cuda.get_device_capability() < (8, 0):
            pytest.skip("cuDNN has no attention in bfloat16 for this GPU")
        kernels = functools.partial(sdpa_kernel, SDPBackend.CUDNN_ATTENTION)
    exact = gradients_of_clips(None, contextlib.nullcontext)
    plain = gradients_of_clips(torch.bfloat16, kernels)
    set_variable(2)
    with threshold("0"), warned() as warnings:
        split = gradients_of_clips(torch.bfloat16, kernels)
    assert not [text for text in warnings if "unsplit" in text]
    runs = zip(split, plain, exact, strict=True)
    return [worst_error(ours, best) / worst_error(theirs, best) for ours, theirs, best in runs]


@pytest.mark.parametrize("names_cudnn", [False, True], ids=["default", "cudnn"])
def test_cudnn_may_reuse_its_plans_for_other_clips(gpus, tmp_path, record_property, names_cudnn):
    ratios, _ = gpus(errors_of_clips, tmp_path, names_cudnn)
    record_property("errors_over_plain", ratios)
    assert all(ratio <= ROUNDING_FACTOR for ratio in ratios)


@threshold("0")
def errors_with_triton(folder):
    from real_gpu.triton_kernel import Doubled

    def run():
        model, layers, draw = models.build("wan", set())
        layers[0].ffn.register_forward_hook(lambda _, __, out: Doubled.apply(out))
        torch.manual_seed(100 + dist.get_rank())
        return model, gradients(in_wrapper(model, layers, set()), draw(dist.get_rank()), None)

    join(folder)
    torch.backends.cudnn.allow_tf32 = False
    _, plain = run()
    set_variable(2)
    model, split = run()
    return worst_error(split, plain), seqsync.torch.explain(model).split_share


def test_a_layer_launches_a_tuned_triton_kernel_of_the_script(gpus, tmp_path, record_property):
    for error, share in gpus(errors_with_triton, tmp_path):
        record_property("error", error)
        assert error <= FLOAT32_LIMIT
        assert share > 0.5
