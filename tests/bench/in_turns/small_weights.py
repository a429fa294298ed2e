"""A plain DDP script with 20,000 small weights, which trains in the steps that job.py asks for.

The work for each module and weight limits its step. It does not mention seqsync.
"""

import sys
import time
from multiprocessing.connection import Client

import torch
import torch.distributed as dist
from torch import nn

LAYERS = 10_000  # with a weight and a bias each
WIDTH = 8
TOKENS = 256


class Branches(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS))

    def forward(self, x):
        return sum(layer(x) for layer in self.layers) / LAYERS**0.5


def flat_weights():
    return nn.utils.parameters_to_vector(model.parameters()).detach()


dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = nn.parallel.DistributedDataParallel(Branches())
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
start = flat_weights()
with Client(sys.argv[1]) as driver:
    while driver.recv():
        x = torch.randn(1, TOKENS, WIDTH)
        begin = time.process_time()
        nn.functional.mse_loss(model(x), x).backward()
        optimizer.step()
        optimizer.zero_grad()
        driver.send(time.process_time() - begin)
    driver.send(((flat_weights() - start).numpy(), 0))
dist.barrier()
dist.destroy_process_group()
