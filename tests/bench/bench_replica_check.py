"""The share of a training step that the comparison of the ranks' parameters takes.

    seqctl run -w 2 -- python tests/bench/bench_replica_check.py [--json]

It times whole steps of a Llama with one thread, and the comparison inside them, which runs in every
third step. A round is three steps. Ranks meet before the comparison, so their skew does not count.
"""

import json
import platform
import statistics
import sys
import time

import torch
from transformers import LlamaConfig, LlamaForCausalLM

import seqsync.torch
from seqsync.torch._core.consistency.parameters import Parameters

ROUNDS, TARGET = 7, 0.01
CASES = [(64, 2, 256), (512, 4, 512)]  # width, layers, tokens


def main():
    torch.set_num_threads(1)
    check, spent, rows = Parameters.compare, [], []

    def timed(self, number, parameters, group):
        group.transport.barrier()
        start = time.perf_counter()
        check(self, number, parameters, group)
        spent.append(time.perf_counter() - start)

    Parameters.compare = timed
    for width, layers, tokens in CASES:
        sizes = {"hidden_size": width, "intermediate_size": 4 * width, "num_hidden_layers": layers}
        model = LlamaForCausalLM(LlamaConfig(vocab_size=8192, num_attention_heads=4, **sizes))
        optimizer = torch.optim.SGD(seqsync.torch.parallelize(model).parameters(), 0.01)
        ids, shares = torch.randint(8192, (1, tokens)), []
        for _ in range(1 + ROUNDS):
            spent.clear()
            start = time.perf_counter()
            for _ in range(3):
                model(ids, labels=ids).loss.backward()
                optimizer.step()
                optimizer.zero_grad()
            shares.append(sum(spent) / (time.perf_counter() - start))
        value = statistics.median(shares[1:])
        name = f"replica check, width {width}, {layers} layers, {tokens} tokens"
        spread = (max(shares[1:]) - min(shares[1:])) / value
        row = {"name": name, "value": value, "unit": "of a step", "spread": spread}
        rows.append(row | {"target": TARGET, "ok": value < TARGET})
    if seqsync.torch.rank() == 0:
        machine = {"processor": platform.machine(), "torch": torch.__version__}
        lines = (f"{r['name']}: {r['value']:.2%} of a step, spread {r['spread']:.0%}" for r in rows)
        as_json = json.dumps({"machine": machine, "rows": rows})
        print(as_json if "--json" in sys.argv else "\n".join(lines))


if __name__ == "__main__":
    main()
