"""An ordinary DDP script, which readme.sh runs as the README's train.py."""

import torch
import torch.distributed as dist
from torch import nn

WIDTH = 32
TOKENS = 1024, 64  # of each rank


def main():
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    layer = nn.TransformerEncoderLayer(WIDTH, 2, 64, 0, activation="gelu", batch_first=True)
    model = nn.parallel.DistributedDataParallel(nn.TransformerEncoder(layer, 2))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(5):
        x = torch.randn(1, TOKENS[dist.get_rank()], WIDTH)
        loss = nn.functional.mse_loss(model(x), x.roll(1, 2))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    print(f"the last loss is {loss.item():.3f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
