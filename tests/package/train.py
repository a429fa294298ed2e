"""An ordinary DDP script for `run.sh restarts`. It knows nothing of seqsync.

train.py FOLDER first   trains until FOLDER/stop exists, and saves its weights
train.py FOLDER second  trains for as many steps, and compares its weights with those
"""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import parameters_to_vector

WIDTH = 32
TOLERANCE = 1e-4  # of the weights' change; one lost step in 1,000 would exceed it


def main():
    folder = Path(sys.argv[1])
    first = torch.load(folder / "first.pt") if sys.argv[2] == "second" else None
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    layer = nn.TransformerEncoderLayer(WIDTH, 2, 64, 0, activation="gelu", batch_first=True)
    model = nn.parallel.DistributedDataParallel(nn.TransformerEncoder(layer, 2))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    start = parameters_to_vector(model.parameters()).detach()
    torch.manual_seed(dist.get_rank())

    steps = 0
    is_done = torch.zeros(1)
    while not is_done:
        x = torch.randn(1, int(torch.randint(20, 400, ())), WIDTH)
        nn.functional.mse_loss(model(x), x.roll(1, 2)).backward()
        optimizer.step()
        optimizer.zero_grad()
        steps += 1
        (folder / "stepped").touch()
        is_done[0] = steps == first["steps"] if first else (folder / "stop").exists()
        dist.all_reduce(is_done)

    change = parameters_to_vector(model.parameters()).detach() - start
    if first:
        difference = (change - first["change"]).norm() / change.norm()
        print(f"after {steps} steps, the weights' changes differ by {difference:.1e}")
        assert difference < TOLERANCE
    elif dist.get_rank() == 0:
        torch.save({"steps": steps, "change": change}, folder / "first.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
