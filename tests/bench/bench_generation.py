"""The KV cache and the latency of generation inside `split`, over those of one process.

    seqctl run -w 2 -- python tests/bench/bench_generation.py [--json]
    seqctl run -w 4 -- python tests/bench/bench_generation.py --memory-only

Each rank has one thread. In each round, rank 0 generates alone with an untouched copy of the model
while the others wait, and then all generate together. The tokens must be equal.
"""

import argparse
import copy
import json
import platform
import statistics
import sys
import time
from itertools import pairwise

import torch
from result_rows import Target, exit_status, verdict, verdict_text
from transformers import LlamaConfig, LlamaForCausalLM

import seqsync.torch
from seqsync.torch._models.adapter import Adapter

CACHE = "KV cache of the fullest rank"
FIRST = "time to the first token"
LATER = "time per later token"
# By figure and number of ranks.
TARGETS = {
    (CACHE, 4): Target(0.3, reached=0.25),
    (FIRST, 2): Target(0.65, reached=0.46, spread=0.17),
}


class Clock:
    """A streamer. It gets the prompt, and then each new token."""

    def __init__(self):
        self.times = []

    def put(self, tokens):
        self.times.append(time.perf_counter())

    def end(self):
        pass


def measure(model, prompt, new_tokens):
    """Returns the tokens and the figures of one generation."""
    clock = Clock()
    start = time.perf_counter()
    output = model.generate(
        prompt,
        max_new_tokens=new_tokens,
        eos_token_id=None,
        streamer=clock,
        return_dict_in_generate=True,
    )
    times = clock.times[1:]
    tensors = [x for layer in output.past_key_values.layers for x in (layer.keys, layer.values)]
    return output.sequences, {
        CACHE: sum(seqsync.torch.local_part(x).untyped_storage().nbytes() for x in tensors),
        FIRST: times[0] - start,
        LATER: statistics.median(end - begin for begin, end in pairwise(times)),
    }


def row_of(name, rounds, ranks):
    ratios = [split[name] / alone[name] for split, alone in rounds]
    value = statistics.median(ratios)
    row = {"name": name, "value": value, "unit": "of one process"}
    row["spread"] = (max(ratios) - min(ratios)) / value
    row["one_process"] = statistics.median(alone[name] for _, alone in rounds)
    return row | verdict(value, TARGETS.get((name, ranks)))


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--tokens", type=int, default=16384)
    parser.add_argument("--new-tokens", type=int, default=32)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--memory-only", action="store_true", help="for more ranks than cores")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()

    torch.set_num_threads(1)
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=8192,
        hidden_size=256,
        intermediate_size=1024,
        num_hidden_layers=2,
        num_attention_heads=4,
        num_key_value_heads=2,
        max_position_embeddings=args.tokens + args.new_tokens,
    )
    reference = LlamaForCausalLM(config).eval()
    model = seqsync.torch.parallelize(copy.deepcopy(reference))
    prompt = torch.randint(config.vocab_size, (1, args.tokens))
    with seqsync.torch.split(model):  # warms up
        measure(model, prompt[:, :256], 2)
    runtime = Adapter.of(model).context.runtime
    group = runtime.group

    rounds = []
    for _ in range(1 if args.memory_only else args.rounds):
        if group.rank == 0:
            expected, alone = measure(reference, prompt, args.new_tokens)
        group.transport.barrier()
        with seqsync.torch.split(model):
            tokens, split = measure(model, prompt, args.new_tokens)
        split[CACHE] = max(group.objects(split[CACHE]))
        if group.rank == 0:
            assert torch.equal(tokens, expected), "the tokens differ from those of one process"
            rounds.append((split, alone))
    if group.rank > 0:
        return 0

    names = [CACHE] if args.memory_only else [CACHE, FIRST, LATER]
    rows = [row_of(name, rounds, group.size) for name in names]
    if args.json:
        machine = {"processor": platform.machine(), "torch": torch.__version__}
        print(json.dumps({"machine": machine, "ranks": group.size, "rows": rows}))
        return exit_status(rows)
    for row in rows:
        alone = row["one_process"]
        amount = f"{alone / 2**20:.1f} MiB" if row["name"] == CACHE else f"{alone * 1e3:.1f} ms"
        line = f"{row['name']}: {row['value']:.3f} of {amount}, spread {row['spread']:.0%}"
        print(f"{line}  {verdict_text(row)}".rstrip())
    return exit_status(rows)


if __name__ == "__main__":
    sys.exit(main())
