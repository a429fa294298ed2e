"""A model with checkpoints, and a count of its attention kernels."""

import contextlib
import functools
from unittest import mock

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils import checkpoint as checkpointing
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint

from seqsync.torch._core.attention import device, host, kept

CPU_KERNEL = "aten::_scaled_dot_product_flash_attention_for_cpu"
WIDTH, HEADS = 16, 2
plain = functools.partial(checkpoint, use_reentrant=False)
reentrant = functools.partial(checkpoint, use_reentrant=True)


def selective(policy):
    contexts = functools.partial(checkpointing.create_selective_checkpoint_contexts, policy)
    return functools.partial(plain, context_fn=contexts)


class Layer(nn.Module):
    def __init__(self, dropout):
        super().__init__()
        self.dropout = dropout
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH)
        self.query = nn.Linear(WIDTH, WIDTH)
        self.out = nn.Linear(WIDTH, WIDTH)

    def attend(self, operands, **options):
        q, k, v = (x.unflatten(2, (HEADS, -1)).transpose(1, 2) for x in operands)
        out = F.scaled_dot_product_attention(q, k, v, dropout_p=self.dropout, **options)
        return out.transpose(1, 2).flatten(2)

    def forward(self, x, context):
        x = x + self.attend(self.qkv(x).chunk(3, 2), is_causal=True)
        if context is not None:
            x = x + self.attend([self.query(x), context, context])
        return x + self.out(x).tanh()


class Model(nn.Module):
    def __init__(self, dropout=0.0):
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Linear(WIDTH, WIDTH)
        self.layers = nn.ModuleList(Layer(dropout) for _ in range(2))

    def forward(self, x, context=None, run=lambda layer, *args: layer(*args)):
        x = self.first(x)
        for layer in self.layers:
            x = run(layer, x, context)
        return x.square().mean()


class ScriptKernels(TorchDispatchMode):
    """Counts the kernels of the script's function. It is below the modes that may answer them."""

    count = 0

    @classmethod
    def ignore_compile_internals(cls):
        return True

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        self.count += func.name() == CPU_KERNEL
        return func(*args, **kwargs or {})


def spy(owner, name):
    return mock.patch.object(owner, name, wraps=getattr(owner, name))


def forward_kernels(function):
    """Runs `function`, and returns a number that is 0 unless any site has computed attention."""
    with (
        spy(host, "_attend") as on_host,
        spy(device, "_attend") as on_device,
        spy(kept, "_Result") as kept_anew,  # these two kinds are hidden from dispatch modes
        spy(kept, "warn_of_recomputation") as not_kept,
        ScriptKernels() as script,
    ):
        function()
    return script.count + sum(x.call_count for x in (on_host, on_device, kept_anew, not_kept))


@contextlib.contextmanager
def no_warning():
    with mock.patch.object(kept, "warn_of_recomputation", side_effect=AssertionError):
        yield
