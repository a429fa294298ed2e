"""Other libraries' offloading copies only a rank's shard to the host. The GPUs are mocks."""

import contextlib
import copy
import functools
import importlib

import mock_gpu
import pytest
import torch
from support.gpus import cuda
from support.parity import assert_same_gradients
from support.tiny_models import text, tiny
from support.versions import needs
from torch.autograd.graph import save_on_cpu

import seqsync.torch

pytestmark = pytest.mark.slow


class HostCheckpoint(torch.autograd.Function):
    @staticmethod
    def forward(ctx, function, hidden):
        ctx.function, ctx.device = function, hidden.device
        ctx.save_for_backward(hidden.to("cpu", non_blocking=True))
        return function(hidden)

    @staticmethod
    def backward(ctx, grad):
        hidden = ctx.saved_tensors[0].to(ctx.device, non_blocking=True).detach()
        hidden.requires_grad = True
        with torch.enable_grad():
            torch.autograd.backward(ctx.function(hidden), grad)
        return None, hidden.grad


def early_alias(model):
    """Takes `apply` before seqsync has replaced it, and wraps it, as LLaMA-Factory does."""
    apply = HostCheckpoint.apply
    model._set_gradient_checkpointing(True, lambda *args: apply(*args))


def of_pytorch(model):
    model.activation_checkpointing_enable({"use_reentrant": False})
    return functools.partial(save_on_cpu, pin_memory=True)


def with_backward_hooks(model):
    for layer in model.model.layers:
        layer.register_full_backward_hook(lambda *_: None)
    return of_pytorch(model)


def of_transformers(model, reentrant):
    model.activation_checkpointing_enable({"use_reentrant": reentrant}, offload=True)


def of_trl(model):
    offloading = importlib.import_module("trl.models.activation_offloading")
    model.activation_checkpointing_enable({"use_reentrant": False})
    manager = offloading.get_act_offloading_ctx_manager(model)
    return lambda: manager


def deepspeed_on_cuda():
    """An earlier test may have imported DeepSpeed, as `save_pretrained` does. It has then chosen
    the CPU as its accelerator, and would offload nothing."""
    from deepspeed.accelerator import cuda_accelerator, set_accelerator

    set_accelerator(cuda_accelerator.CUDA_Accelerator())


def deepspeed_hooks(model):
    deepspeed_on_cuda()
    name = "deepspeed.runtime.activation_checkpointing.offload_activations"
    model.activation_checkpointing_enable({"use_reentrant": False})
    offload = importlib.import_module(name).CheckpointHiddenStatesOffload
    return functools.partial(offload, keep_last_count=0)


def deepspeed_checkpoint(model):
    deepspeed_on_cuda()
    checkpointing = importlib.import_module("deepspeed").checkpointing
    checkpointing.CPU_CHECKPOINT = True  # as `configure` does, which needs a process group
    model._set_gradient_checkpointing(True, checkpointing.checkpoint)


WAYS = (
    early_alias,
    of_pytorch,
    with_backward_hooks,
    functools.partial(of_transformers, reentrant=False),
    functools.partial(of_transformers, reentrant=True),
    of_trl,
    deepspeed_hooks,
    deepspeed_checkpoint,
)


def bytes_to_host(model, context, batch):
    with (context or contextlib.nullcontext)():
        with mock_gpu.counting() as seen:
            loss = model(**batch).loss
        loss.backward()
    return seen["d2h"]


def offloading(ways=WAYS):
    """Returns this rank's bytes over those of one process, for each of `ways`."""
    shares = []
    for way in ways:
        model = tiny(num_hidden_layers=4, use_cache=False).cuda()
        reference = copy.deepcopy(model)
        contexts = way(model), way(reference)
        seqsync.torch.parallelize(model)
        # The difference between two lengths leaves out the weights.
        growth = []
        for each, context in zip((model, reference), contexts, strict=True):
            torch.manual_seed(0)
            sizes = [bytes_to_host(each, context, cuda(text(1, n))) for n in (64, 128, 256)]
            growth.append(sizes[2] - sizes[1])
        assert_same_gradients(model, reference)
        assert growth[1] > 0, f"one process offloads nothing with {way}"
        shares.append(growth[0] / growth[1])
    return shares


@pytest.mark.thorough
@needs("transformers", "5.27", "this offloading")
@pytest.mark.gpu(library="deepspeed")
def test_all_ranks_together_offload_as_much_as_one_process(gpus):
    shares = gpus(offloading, env={"DS_ACCELERATOR": "cuda"})
    totals = list(map(sum, zip(*shares, strict=True)))
    assert all(0.9 < total < 1.1 for total in totals), totals
