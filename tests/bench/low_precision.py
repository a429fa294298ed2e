"""Counts the FLOPs and the peak memory of a rank in a Llama with low-precision linear layers.

It measures no time. A figure is the larger of 2 ranks over that of one process, in the second step.
PyTorch's profiler counts the matrix products, and the bytes that the step allocates.
"""

# ruff: noqa: E402
from _sharded.kernels import libraries

libraries.enable()

import itertools
import math
import sys

import torch
import transformers
from result_rows import Target, argument_parser, finish, print_rows, row
from support.sharded.low_precision import IMPORTS, LAYERS
from torch import nn

import seqsync.torch

RANKS = 2
TOKENS = 2048
WIDTH = 128
VOCABULARY = 256
TARGETS = {"FLOPs": 0.55, "peak memory": 0.6}
# The layer, and the figures that have been reached, in the order of the targets.
CASES = {
    "float8, tensorwise": ("tensorwise", 0.51, 0.54),
    "float8, rowwise": ("rowwise", 0.51, 0.54),
    "float8, rowwise_with_gw_hp": ("rowwise_with_gw_hp", 0.51, 0.51),
    "int8 with outliers, LoRA": ("int8 with outliers", 0.50, 0.51),
    "int8 as trained on CPUs, LoRA": ("int8, dequantized", 0.50, 0.50),
    "QAT, int8 per token": ("QAT, int8", 0.50, 0.52),
    "QAT, float8 per token": ("QAT, float8 per token", 0.50, 0.52),
    "QAT, float8 per tensor": ("QAT, float8 per tensor", 0.50, 0.47),
}


def llama(convert):
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=WIDTH,
        intermediate_size=3 * WIDTH,
        num_hidden_layers=2,
        num_attention_heads=4,
        use_cache=False,
    )
    model = transformers.LlamaForCausalLM(config)
    for parent in list(model.model.layers.modules()):
        for name, child in list(parent.named_children()):
            if isinstance(child, nn.Linear):
                setattr(parent, name, convert(nn.Sequential(child))[0])
    return model


def measure(layer, is_split):
    """Returns the counts and the loss."""
    model = llama(LAYERS[layer])
    ids = torch.randint(VOCABULARY, (1, TOKENS))
    if is_split:
        seqsync.torch.parallelize(model)
    model(ids, labels=ids).loss.backward()
    with torch.profiler.profile(profile_memory=True, with_flops=True) as profile:
        loss = model(ids, labels=ids).loss
        loss.backward()
    events = sorted(profile.profiler.kineto_results.events(), key=lambda x: x.start_ns())
    flops = sum(x.flops() for x in events if x.name().endswith("mm"))
    peak = max(itertools.accumulate(x.nbytes() for x in events if x.name() == "[memory]"))
    return {"FLOPs": flops, "peak memory": peak}, loss.item()


def rows_of(name):
    layer, *figures = CASES[name]
    imports = *IMPORTS, "transformers.models.llama.modeling_llama"
    ((whole, loss),) = libraries.fork_ranks(measure, layer, False, workers=1, imports=imports)
    ranks = libraries.fork_ranks(measure, layer, True, workers=RANKS)
    for _, rank_loss in ranks:
        # Attention adds in another order, and so a few activations round to the next value.
        if not math.isclose(rank_loss, loss, rel_tol=1e-3):
            sys.exit(f"{name}: loss {rank_loss} against {loss}")
    for (counted, goal), reached in zip(TARGETS.items(), figures, strict=True):
        value = max(counts[counted] for counts, _ in ranks) / whole[counted]
        yield row(f"{name}: {counted} of a rank", [value], "ratio", Target(goal, reached))


def main():
    parser = argument_parser("kernels low-precision", __doc__)
    parser.add_argument("--only", action="append", choices=CASES)
    args = parser.parse_args()
    rows = []
    for name in args.only or CASES:
        rows += print_rows(rows_of(name))
    return finish(rows, args.json, gpu="none")


if __name__ == "__main__":
    sys.exit(main())
