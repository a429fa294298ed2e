"""The share of a training step that the comparison of the ranks' parameters takes.

    seqctl run -w 2 -- python tests/bench/bench_replica_check.py [--json]

It times whole steps of a Llama with one thread, and the comparison inside them, which runs in every
third step. A round is three steps. Ranks meet before the comparison, so their skew does not count.
"""

import json
import platform
import sys
import time

import torch
from result_rows import Target, exit_status, print_rows, row
from transformers import LlamaConfig, LlamaForCausalLM

import seqsync.torch
from seqsync.torch._core.consistency.parameters import Parameters

ROUNDS = 7
# By width, layers and tokens.
TARGETS = {
    (64, 2, 256): Target(0.01, reached=0.0101, spread=0.59),
    (512, 4, 512): Target(0.01, reached=0.0043, spread=0.33),
}


def main():
    torch.set_num_threads(1)
    check, spent, rows = Parameters.compare, [], []

    def timed(self, number, parameters, group):
        group.transport.barrier()
        start = time.perf_counter()
        check(self, number, parameters, group)
        spent.append(time.perf_counter() - start)

    Parameters.compare = timed
    for (width, layers, tokens), target in TARGETS.items():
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
        name = f"replica check, width {width}, {layers} layers, {tokens} tokens"
        rows.append(row(name, shares[1:], "of a step", target))
    if seqsync.torch.rank() > 0:
        return 0
    if "--json" in sys.argv:
        machine = {"processor": platform.machine(), "torch": torch.__version__}
        print(json.dumps({"machine": machine, "rows": rows}))
    else:
        print_rows(rows)
    return exit_status(rows)


if __name__ == "__main__":
    sys.exit(main())
