"""Loops and models that touch the weights or their gradients amid a step. Each takes a `Job`."""

import copy

import torch
from torch import nn

from support.split.jobs import Net, error, expecting


def clip_in_each_microbatch(job):
    """In the plain run, that is the gradient of the rank's own batches until the average."""
    model = job.wrap(accumulation=3)
    for i in range(6):
        with job.no_sync(model, i % 3 < 2):
            x = job.batch()
            job.backward(error(model(x), x), model)
            job.log.append(nn.utils.clip_grad_norm_(model.parameters(), 0.1).item())
            if i % 3 == 2 or job.wrapper == "accelerate":
                job.step(model)


def one_rank_drops_the_first_microbatch(job):
    model = job.wrap()
    for i in range(4):
        with job.no_sync(model, i % 2 == 0):
            x = job.batch()
            job.backward(error(model(x), x), model)
        if (i, job.rank) == (0, 1):
            model.zero_grad()
        if i % 2:
            job.step(model)


def all_drop_a_microbatch(job):
    model = job.wrap()
    for i in range(6):
        with job.no_sync(model, i % 2 == 0):
            job.backward(error(model(job.batch()), 1), model)
        if i in (2, 4):
            model.zero_grad(set_to_none=i == 2)
        if i % 2:
            job.step(model)


def zero_through_data(job):
    model = job.wrap()
    for _ in range(3):
        x = job.batch()
        loss = error(model(x), x)
        for p in model.parameters():
            if p.grad is not None:
                p.grad.data.zero_()
        job.backward(loss, model)
        job.optimizers[model].step()


class Momentum(Net):
    """As in MoCo. The first update changes no value."""

    def __init__(self):
        super().__init__()
        self.teacher = copy.deepcopy(self.first).requires_grad_(False)

    def update(self):
        self.teacher.weight.data.mul_(0.9).add_(self.first.weight.data, alpha=0.1)
        self.teacher.bias.data = 0.9 * self.teacher.bias.data + 0.1 * self.first.bias.data

    def forward(self, x, updates=True):
        if updates:
            self.update()
        return error(super().forward(x), self.teacher(x).detach())


def momentum_encoder(job):
    model = job.wrap(Momentum)
    job.train(model, lambda x, step: job.gathered(model(x), step == 2), steps=5)


def forced_weight_normalization(job):
    """As in EDM2."""

    class Normalized(Net):
        def forward(self, x):
            with torch.no_grad():
                self.first.weight.copy_(self.first.weight / (0.1 + self.first.weight.norm()))
            return super().forward(x)

    model = job.wrap(Normalized)
    job.train(model, lambda x, _: error(model(x), x))


@expecting(whole=True)
def average_swapped_in(job):
    """The target comes from the same module, with other weights for one call."""

    def make():
        net = Net()
        net.register_buffer("scale", torch.ones(1))  # which DDP broadcasts at that call
        return net

    model = job.wrap(make)
    weights = list(model.parameters())
    average = [p.detach().clone() for p in weights]

    def loss_of(x, step):
        y = model(x)
        if step < 3:
            return error(y, x)
        own = [p.detach().clone() for p in weights]
        for p, values in zip(weights, average, strict=True):
            p.data.copy_(values)
        with torch.no_grad():
            target = model(x)
        for p, values in zip(weights, own, strict=True):
            p.data.copy_(values)
        return error(y, target + x)

    job.train(model, loss_of, steps=5)


def average_updated_after_the_call(job):
    """As ema_pytorch does under Lightning."""
    model = job.wrap()
    job.watch(average := copy.deepcopy(job.nets[0]))

    def loss_of(x, _):
        loss = error(model(x), x)
        for p, q in zip(average.parameters(), model.parameters(), strict=True):
            p.data.lerp_(q.data, 0.5)
        return loss

    job.train(model, loss_of)


def weight_in_the_loss_of_one_rank(job):
    model = job.wrap()

    def loss_of(x, step):
        penalty = job.nets[0].last.weight.square().mean() if step == job.rank == 1 else 0
        return error(model(x), x) + penalty

    job.train(model, loss_of)


def layer_drop_in_one_group(job):
    """The two models have equal buckets, so a wrong order of their averages would be silent."""

    class Dropping(Net):
        def forward(self, x, drops=False):
            x = self.blocks[0](self.first(x))
            return self.last(x if drops else self.blocks[1](x))

    encoder, model = (job.wrap(Dropping, find_unused_parameters=True) for _ in range(2))

    def loss_of(x, step):
        return error(model(encoder(x), drops=step == 1 and job.rank >= 2), x)

    job.train(model, loss_of, (encoder,), steps=2)


FOR_DDP = (
    *(clip_in_each_microbatch, one_rank_drops_the_first_microbatch, all_drop_a_microbatch),
    *(zero_through_data, momentum_encoder, forced_weight_normalization, average_swapped_in),
    weight_in_the_loss_of_one_rank,
)
FOR_FSDP = zero_through_data, average_swapped_in


def norm_of(model):
    return sum(p.grad.norm().item() for p in model.parameters() if p.grad is not None)
