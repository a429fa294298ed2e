"""A loop over `seqsync.torch.turns`, and the same loop without them."""

import dataclasses

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.checkpoint import checkpoint

import seqsync.torch
from support.split.variable import Denoiser, denoising_loss, flat_state


@dataclasses.dataclass
class Batch:
    clip: torch.Tensor
    caption: str


def without_turns(model, batch, **options):
    return [batch]


def train(turns, wrap, **options):
    torch.manual_seed(0)
    module = Denoiser(has_batch_norm=True)
    module.head = nn.utils.parametrizations.spectral_norm(module.head)
    block = module.blocks[0]
    block.forward = lambda x, run=block.forward: checkpoint(run, x, use_reentrant=True)
    model, backward, step = wrap(module, torch.optim.SGD(module.parameters(), 0.1))
    rank = dist.get_rank()
    torch.manual_seed(rank)
    for number in range(3):
        own = Batch(torch.randn(1 + rank % 2, 20 + 13 * ((rank + number) % 3), 4), "a" * rank)
        for batch in turns(model, own, **options):
            backward(denoising_loss(model, batch.clip) * (1 + len(batch.caption)))
        step()
        if rank == 0:
            with torch.no_grad():
                module.eval()(torch.randn(1, 30, 4))
            module.train()
    state = flat_state(module) if rank == 0 else nn.utils.parameters_to_vector(module.parameters())
    return torch.cat([state.detach(), torch.rand(1)]), model


def in_zero_2(module, optimizer, **zero):
    import deepspeed

    config = {"train_micro_batch_size_per_gpu": 1, "zero_optimization": {"stage": 2} | zero}
    config |= {"zero_allow_untested_optimizer": True, "zero_force_ds_cpu_optimizer": False}
    engine, *_ = deepspeed.initialize(model=module, optimizer=optimizer, config=config)
    return engine, engine.backward, lambda: engine.step()


def compare_turns(cases):
    for wrap, options in cases:
        expected, _ = train(without_turns, wrap)
        actual, model = train(seqsync.torch.turns, wrap, **options)
        torch.testing.assert_close(actual, expected, atol=1e-5, rtol=1e-5)
        assert seqsync.torch.explain(model).split_calls == 1
