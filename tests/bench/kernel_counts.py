"""Counts the work and the activations of a rank in fused kernels. It measures no time.

Each model runs one step in one process and on 2 ranks, with the same loss and gradients. A figure
is the larger rank's count over that of one process. Triton kernels run in the interpreter, and
FlashAttention 3 and causal-conv1d as the stand-ins of the tests.
"""

# ruff: noqa: E402
from _sharded.kernels import libraries

libraries.enable()

import functools
import math
import sys
from collections.abc import Callable
from typing import NamedTuple
from unittest import mock

import attention_formula
import torch
import transformers
from _sharded.kernels.interpreter import launched as launched
from fla.ops.gated_delta_rule import chunk_gated_delta_rule
from flash_attn_interface import flash_attn_func
from liger_kernel.ops import fused_linear_cross_entropy as liger
from mamba_ssm.ops.triton.ssd_combined import mamba_chunk_scan_combined
from result_rows import Target, argument_parser, finish, print_rows, row
from torch import nn
from torch.nn import functional as F
from transformers.integrations import hub_kernels

import seqsync.torch

RANKS = 2
TOKENS = 256
HEADS = 4
HEAD_DIM = 32
WIDTH = HEADS * HEAD_DIM
VOCABULARY = 256
WORK_TARGET = Target(0.56, reached=0.5)


class Layer(nn.Module):
    """A kernel between two projections. `mix` gets three tensors with heads, and two gates."""

    def __init__(self, mix):
        super().__init__()
        self.mix = mix
        self.embedding = nn.Embedding(VOCABULARY, WIDTH)
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH)
        self.gates = nn.Linear(WIDTH, 2 * HEADS)
        self.out = nn.Linear(WIDTH, WIDTH)

    def forward(self, ids):
        x = self.embedding(ids)
        q, k, v = self.qkv(x).unflatten(2, (3, HEADS, HEAD_DIM)).unbind(2)
        y = self.mix(q, k, v, *self.gates(x).chunk(2, 2))
        return self.out(y.flatten(2)).square().mean()


def attention(q, k, v, *_gates):
    return flash_attn_func(q, k, v, causal=True)


def delta_rule(q, k, v, decay, beta):
    gates = F.logsigmoid(decay), beta.sigmoid()
    return chunk_gated_delta_rule(q, k, v, *gates, use_qk_l2norm_in_kernel=True)[0]


def mamba_scan(c, b, x, dt, _gate, groups=1):
    """By default all heads share one group of B and C, whose products each rank then repeats."""
    a = -torch.linspace(0.1, 1, HEADS)
    b = b[:, :, :groups]
    c = c[:, :, :groups]
    return mamba_chunk_scan_combined(x, dt, a, b, c, 64, dt_softplus=True)


class LigerLoss(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, WIDTH)
        self.head = nn.Linear(WIDTH, VOCABULARY, bias=False)

    def forward(self, ids):
        x = self.embedding(ids).flatten(0, 1)
        function = liger.LigerFusedLinearCrossEntropyFunction
        return function.apply(x, self.head.weight, ids.flatten())[0]


def qwen():
    config = transformers.Qwen3_5TextConfig(
        vocab_size=VOCABULARY,
        hidden_size=WIDTH,
        intermediate_size=3 * WIDTH,
        num_hidden_layers=4,  # three with the delta rule, and one with attention
        num_attention_heads=HEADS,
        num_key_value_heads=HEADS // 2,
        head_dim=HEAD_DIM,
        linear_num_key_heads=HEADS // 2,
        linear_num_value_heads=HEADS,
        linear_key_head_dim=HEAD_DIM,
        linear_value_head_dim=HEAD_DIM,
        use_cache=False,
    )
    # transformers would otherwise use the libraries only on a GPU.
    with mock.patch.dict(hub_kernels._PACKAGE_SUPPORTED_DEVICES, clear=True):
        return transformers.Qwen3_5TextModel(config)


class Case(NamedTuple):
    build: Callable[[], nn.Module]
    targets: dict  # for some of the counts of `step`


CASES = {
    "FlashAttention 3": Case(
        lambda: Layer(attention),
        {"queries": WORK_TARGET, "activations": Target(0.65, reached=0.58)},
    ),
    "delta rule": Case(lambda: Layer(delta_rule), {"Triton programs": WORK_TARGET}),
    "Mamba 2's scan": Case(
        lambda: Layer(mamba_scan), {"Triton programs": WORK_TARGET._replace(reached=0.57)}
    ),
    "Mamba 2, 2 groups": Case(
        lambda: Layer(functools.partial(mamba_scan, groups=2)), {"Triton programs": WORK_TARGET}
    ),
    "Liger's loss": Case(LigerLoss, {"tokens": WORK_TARGET}),
    "Qwen3.5": Case(
        qwen, {"Triton programs": WORK_TARGET, "activations": Target(0.55, reached=0.5)}
    ),
}


def forward(model, ids):
    """Returns the loss, and the bytes of the storages that autograd saves, without parameters."""
    storages = {}

    def pack(tensor):
        storages[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
        output = model(ids)
    for parameter in model.parameters():
        storages.pop(parameter.untyped_storage().data_ptr(), None)
    loss = output if torch.is_tensor(output) else output.last_hidden_state.cos().mean()
    return loss, sum(storage.nbytes() for storage in storages.values())


def step(model, ids, is_split):
    """Returns the counts, and the loss and the gradients."""
    if is_split:
        seqsync.torch.parallelize(model)
    model.zero_grad()
    launched.programs = 0
    attention_formula.QUERIES.clear()
    name = "fused_linear_cross_entropy_forward"
    with mock.patch.object(liger, name, wraps=getattr(liger, name)) as fused_loss:
        loss, saved = forward(model, ids)
    loss.backward()
    counts = {
        "activations": saved,
        "Triton programs": launched.programs,
        "queries": sum(map(math.prod, attention_formula.QUERIES)),
        "tokens": sum(len(call.kwargs["_input"]) for call in fused_loss.call_args_list),
    }
    gradients = torch.cat([x.grad.flatten() for x in model.parameters() if x.grad is not None])
    return counts, (loss.item(), gradients.numpy())


def rows_of(name):
    case = CASES[name]
    torch.manual_seed(0)
    model = case.build()
    ids = torch.randint(VOCABULARY, (1, TOKENS))
    whole, (loss, gradients) = step(model, ids, False)
    ranks = libraries.fork_ranks(step, model, ids, True, workers=RANKS)
    for _, (rank_loss, rank_gradients) in ranks:
        error = abs(rank_gradients - gradients).max() / abs(gradients).max()
        if not (math.isclose(rank_loss, loss, rel_tol=1e-5) and error <= 1e-4):
            sys.exit(f"{name}: loss {rank_loss} against {loss}, gradients off by {error:.1e}")

    for counted, target in case.targets.items():
        value = max(counts[counted] for counts, _ in ranks) / whole[counted]
        yield row(f"{name}: {counted} of a rank", [value], "ratio", target)


def main():
    parser = argument_parser("kernels", __doc__)
    parser.add_argument("--only", action="append", choices=CASES)
    args = parser.parse_args()
    rows = []
    for name in args.only or CASES:
        rows += print_rows(rows_of(name))
    return finish(rows, args.json, gpu="none")


if __name__ == "__main__":
    sys.exit(main())
