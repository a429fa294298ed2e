"""Draws programs of tensor operations, and runs them on sharded and on whole tensors."""

import random

import torch
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import seqsync.torch
from support.sharded.calls import host, split

PROGRAMS, STEPS = 150, 14
SHAPES = (2, 6, 4), (3, 8), (2, 3, 4, 2), (12,), (1, 9, 2)


class Clipped(torch.autograd.Function):
    """Mixes tokens, and its backward pass is not linear."""

    @staticmethod
    def forward(ctx, x):
        ctx.save_for_backward(x)
        return x.flatten().cumsum(0).view(x.shape) / 8

    @staticmethod
    def backward(ctx, grad):
        return grad.clamp(-0.5, 0.5) * ctx.saved_tensors[0].cos()


class Doubled(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        ctx.mark_dirty(x)
        return x.mul_(2)

    @staticmethod
    def backward(ctx, grad):
        return 2 * grad


clipped = Clipped.apply  # an alias, taken before seqsync replaces `apply`


def axis(r, x):
    return r.randrange(x.ndim)


def index(r, x):
    def item(size):
        ends = sorted(r.sample(range(size + 1), 2))
        return r.choice([slice(None), slice(*ends), slice(None, None, 2), r.randrange(size)])

    return tuple(map(item, x.shape[: r.randint(1, x.ndim)]))


def factors(r, x):
    sizes, rest = [], x.numel()
    for _ in range(r.randint(0, 3)):
        sizes.append(r.choice([n for n in range(1, rest + 1) if rest % n == 0]))
        rest //= sizes[-1]
    return *sizes, rest


def rows(r, size, count):
    return torch.tensor([r.randrange(size) for _ in range(count)])


def assign(x, where, value):
    x[where] = value
    return x


def assign_part(r, x, y):
    where = index(r, x)
    return assign(x, where, r.choice([1.5, y.mean(), x[where].sin()]))


def softened(x, y):
    return (x * y.mean()).softmax(0) + F.dropout(x, 0.3)


OPERATIONS = [
    # views
    lambda r, x, y: x[index(r, x)],
    lambda r, x, y: x.permute(r.sample(range(x.ndim), x.ndim)),
    lambda r, x, y: x.transpose(0, -1),
    lambda r, x, y: x.reshape(factors(r, x)),
    lambda r, x, y: x.view(factors(r, x)),
    lambda r, x, y: x.flatten(axis(r, x)),
    lambda r, x, y: x.unsqueeze(axis(r, x)).squeeze(-1),
    lambda r, x, y: x.contiguous(),
    lambda r, x, y: x.detach(),
    lambda r, x, y: x.double(),
    lambda r, x, y: x.expand(2, *x.shape).sum(0),
    lambda r, x, y: r.choice(x.chunk(2, axis(r, x))),
    lambda r, x, y: r.choice(x.unbind(axis(r, x))),
    lambda r, x, y: x.unfold(axis(r, x), 2, 2),
    lambda r, x, y: x.diagonal(),
    lambda r, x, y: x.as_strided(x.shape[-1:], x.stride()[-1:]),
    # copies
    lambda r, x, y: x.clone(),
    lambda r, x, y: x.sin() * y,
    lambda r, x, y: x + x.mean(axis(r, x), keepdim=True),
    lambda r, x, y: x.cumsum(axis(r, x)),
    lambda r, x, y: x.flip(axis(r, x)),
    lambda r, x, y: x.roll(r.randint(-3, 3), axis(r, x)),
    lambda r, x, y: torch.cat([x, x.cos()], axis(r, x)),
    lambda r, x, y: F.pad(x, (r.randint(-1, 2), r.randint(0, 2))),
    lambda r, x, y: x[rows(r, len(x), 5)],
    lambda r, x, y: x[x > 0.1],
    lambda r, x, y: x @ x.mT / 4,
    # writes
    lambda r, x, y: x.add_(1),
    lambda r, x, y: x.add_(y.mean()),
    lambda r, x, y: x.mul_(-0.5),
    lambda r, x, y: x.copy_(y.clone()),
    lambda r, x, y: x.masked_fill_(x > 0.7, -1),
    lambda r, x, y: x.index_fill_(0, rows(r, len(x), 1), 2),
    lambda r, x, y: x.index_add_(0, rows(r, len(x), 2), x[:1].expand(2, *x.shape[1:]).cos()),
    lambda r, x, y: x.transpose_(0, -1),
    lambda r, x, y: assign(x, x < -0.7, 0.25),
    lambda r, x, y: assign(x, torch.tensor(r.sample(range(len(x)), 2)), y[:2].sin()),
    lambda r, x, y: x.new_zeros(x.shape).copy_(x),
    assign_part,
    assign_part,
    # random numbers
    lambda r, x, y: x + torch.randn_like(x),
    lambda r, x, y: F.dropout(x, 0.4, inplace=r.random() < 0.3),
    lambda r, x, y: x.normal_(),
    lambda r, x, y: x * torch.bernoulli(x.detach().sigmoid()),
    # custom functions
    lambda r, x, y: Clipped.apply(x),
    lambda r, x, y: clipped(x.clone()),
    lambda r, x, y: Doubled.apply(x),
    lambda r, x, y: checkpoint(softened, x.clone(), y.clone(), use_reentrant=r.random() < 0.5),
]


def run(seed, steps, prepare):
    """Each step appends a tensor that it makes from two earlier ones."""
    r = random.Random(seed)
    torch.manual_seed(seed)
    shape = r.choice(SHAPES)
    leaves = [torch.randn(shape, dtype=torch.float64, requires_grad=True) for _ in range(2)]
    axes = [sorted(r.sample(range(len(shape)), r.randint(1, min(2, len(shape))))) for _ in leaves]
    axes = [[axis for axis in each if shape[axis] > 1] or [1] for each in axes]
    values = [prepare(x, each, r.randrange(3)) for x, each in zip(leaves, axes, strict=True)]
    for step in steps:
        r = random.Random(step)
        x, y = (r.choice(values[-3:] if r.random() < 0.6 else values) for _ in range(2))
        values.append(r.choice(OPERATIONS)(r, x, y))
        assert values[-1].ndim and 0 < values[-1].numel() < 2000
    loss = sum((x * torch.randn(x.shape)).sum() for x in values)
    return loss, [(x.detach().clone(), torch.tensor(x.is_contiguous())) for x in values], leaves


def results(loss, values, leaves):
    loss.backward()
    values = [(seqsync.torch.whole(x), is_contiguous) for x, is_contiguous in values]
    return loss, values, [torch.zeros_like(x) if x.grad is None else x.grad for x in leaves]


def program(seed):
    """Steps that one process can run and differentiate."""
    steps, expected = [], None
    for step in range(seed * 100, seed * 100 + STEPS):
        try:
            expected = results(*run(seed, [*steps, step], lambda x, *_: x.clone()))
            steps.append(step)
        except (RuntimeError, IndexError, AssertionError, ValueError):
            pass
    return steps, expected


def programs(seeds):
    model, lengths = host(), []
    for seed in seeds:
        steps, expected = program(seed)
        actual = results(*model(lambda: run(seed, steps, split)))  # noqa: B023
        torch.testing.assert_close(actual, expected, msg=lambda text: f"seed {seed}: {text}")  # noqa: B023
        lengths.append(len(steps))
    assert sum(lengths) > len(seeds) * STEPS / 2
