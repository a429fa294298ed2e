"""An ordinary script, which readme.sh runs as the README's train.py. Under torchrun it has DDP."""

import os

import torch
import torch.distributed as dist
from torch import nn

WIDTH = 32
TOKENS = 1100, 64  # of each rank


def main():
    is_launched = "RANK" in os.environ
    torch.manual_seed(0)
    layer = nn.TransformerEncoderLayer(WIDTH, 2, 64, 0, activation="gelu", batch_first=True)
    model = nn.TransformerEncoder(layer, 2)
    if is_launched:
        dist.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(5):
        x = torch.randn(1, TOKENS[int(os.environ.get("RANK", 0))], WIDTH)
        loss = nn.functional.mse_loss(model(x), x.roll(1, 2))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    print(f"the last loss is {loss.item():.3f}")
    if is_launched:
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
