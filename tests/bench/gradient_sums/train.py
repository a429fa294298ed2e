"""Trains a small transformer with DDP and Gloo. It knows nothing of seqsync.

For each length, rank 0 writes the seconds of each step and the bytes that its link has carried.
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

WIDTH = 512
WARM_UP = 2  # steps; DDP rebuilds its buckets in the second


def link_bytes():
    """Returns what an emulated host has sent and received, with headers."""
    folder = Path("/sys/class/net", os.environ["GLOO_SOCKET_IFNAME"], "statistics")
    return sum(int((folder / name).read_text()) for name in ("tx_bytes", "rx_bytes"))


def timed_step(model, optimizer, tokens):
    x = torch.randn(1, tokens, WIDTH)
    start = time.perf_counter()
    (model(x) - x.roll(1, 1)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    dist.barrier()
    return time.perf_counter() - start


def transformer():
    torch.manual_seed(0)
    # The step in the derivative of ReLU would magnify the rounding of a sum in later gradients.
    layer = nn.TransformerEncoderLayer(
        WIDTH, 8, 4 * WIDTH, dropout=0, activation="gelu", batch_first=True
    )
    return nn.TransformerEncoder(layer, 6)


def main(path, steps, *lengths):
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(transformer())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    first = nn.utils.parameters_to_vector(model.parameters()).detach()
    torch.manual_seed(dist.get_rank())
    result = {}
    for tokens in map(int, lengths):
        for _ in range(WARM_UP):
            timed_step(model, optimizer, tokens)
        before = link_bytes()
        seconds = [timed_step(model, optimizer, tokens) for _ in range(int(steps))]
        result[tokens] = {"seconds": seconds, "bytes": (link_bytes() - before) / len(seconds)}
    result["change"] = nn.utils.parameters_to_vector(model.parameters()).detach() - first
    if dist.get_rank() == 0:
        torch.save(result, path)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
