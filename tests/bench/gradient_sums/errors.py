"""Compares DDP's gradients of a pretrained model with exact sums. It knows nothing of seqsync.

Each kind of gradient feeds an Adam of its own, while the weights stay. Rank 0 writes the relative
differences in the last step: of the gradients, of Adam's updates, and of the worst tensor's update.
"""

import json
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from fine_tune import loss_of, pretrained, samples_of
from torch.nn.parallel import DistributedDataParallel

STEPS = 10


class Updates:
    def __init__(self, weights):
        self.values = [torch.zeros_like(p) for p in weights]
        self._optimizer = torch.optim.Adam(self.values, 1.0, fused=True)

    def step(self, gradients):
        for x, gradient in zip(self.values, gradients, strict=True):
            x.zero_().grad = gradient
        self._optimizer.step()


def difference(ours, exact):
    errors = torch.stack([(x - y).norm() for x, y in zip(ours, exact, strict=True)])
    return float(errors.norm() / torch.stack([y.norm() for y in exact]).norm())


def main(path, name, tokens):
    dist.init_process_group("gloo")
    model = pretrained(name).train()
    weights = list(model.parameters())
    wrapped = DistributedDataParallel(model, gradient_as_bucket_view=True)
    is_first = dist.get_rank() == 0
    our_updates, exact_updates = (Updates(weights) if is_first else None for _ in range(2))
    exact = {}
    for p in weights:
        p.register_hook(lambda gradient, p=p: exact.update({p: gradient / dist.get_world_size()}))
    samples, _ = samples_of(name, int(tokens))
    for ids in samples[:: len(samples) // STEPS][:STEPS]:
        model.zero_grad()
        loss_of(wrapped, ids).backward()
        ours, plain = [p.grad for p in weights], [exact[p] for p in weights]
        for x in plain:
            dist.all_reduce(x)
        if is_first:
            our_updates.step(ours)
            exact_updates.step(plain)
    if is_first:
        pairs = list(zip(our_updates.values, exact_updates.values, strict=True))
        result = {
            "gradients": difference(ours, plain),
            "Adam's updates": difference(our_updates.values, exact_updates.values),
            "worst tensor's update": max(difference([x], [y]) for x, y in pairs),
        }
        Path(path).write_text(json.dumps(result))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
