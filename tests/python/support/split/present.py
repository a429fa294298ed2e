"""Loops that change the model's state between a call and its backward pass."""

import contextlib
import dataclasses
import random
import types
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

from seqsync.torch._split.state.saved import COPIED_ELEMENTS
from support.split.jobs import WIDTH, Block, Net, error
from support.split.short import threshold

GAIN = 1.0


class Settings:
    gain = 1.0


def set_variable(value):
    global GAIN
    GAIN = value


def halved():
    return 0.5


def whole():
    return 1.0


def in_place(x, value):
    x.data.fill_(value)


def assign(name):
    return lambda net, notes, value: setattr(net, name, value)


def update(table, value):
    table["gain"] = value


def counted(net, notes):
    net.reads += 1
    net.total.add_(0.01)
    return 1 + net.reads % 3 / 10 + net.total


def popped(net, notes):
    net.routes.append(net.routes.pop(0))
    return net.routes[0]


def add_one(net, notes, value):
    net.history.append(value)


# For each place, how the model reads a number there, and how the script writes one.
PLACES = {
    "attribute": (lambda net, notes: net.gain, assign("gain")),
    "variable": (lambda net, notes: GAIN, lambda net, notes, x: set_variable(x)),
    "class": (lambda net, notes: Settings.gain, lambda net, notes, x: setattr(Settings, "gain", x)),
    "mode": (lambda net, notes: 1 + net.last.training, lambda net, _, x: net.last.train(x > 1)),
    "dict": (lambda net, notes: net.table["gain"], lambda net, notes, x: update(net.table, x)),
    "set": (lambda net, notes: max(net.seen), lambda net, notes, x: net.seen.add(x)),
    "buffer": (lambda net, notes: net.scale.clone(), lambda net, _, x: in_place(net.scale, x)),
    "new buffer": (
        lambda net, notes: net.level.clone(),
        lambda net, notes, x: setattr(net, "level", torch.full_like(net.level, x)),
    ),
    "large tensor": (lambda net, notes: net.wide[:9].mean(), lambda net, _, x: net.wide.fill_(x)),
    "array": (lambda net, notes: float(net.array[0]), lambda net, notes, x: net.array.fill(x)),
    "generator": (
        lambda net, notes: net.draw.uniform(0.8, 1.2),
        lambda net, _, x: net.draw.seed(x),
    ),
    "large list": (lambda net, notes: net.history[-1], add_one),
    "in a large list": (
        lambda net, notes: net.records[7]["gain"],
        lambda net, notes, x: update(net.records[7], x),
    ),
    "argument": (lambda net, notes: notes["gain"], lambda net, notes, x: update(notes, x)),
    "in an argument": (
        lambda net, notes: notes["x"].clone(),
        lambda _, notes, x: notes["x"].fill_(x),
    ),
    "array in an argument": (
        lambda _, notes: notes["a"][0],
        lambda _, notes, x: notes["a"].fill(x),
    ),
    "made by the call": (lambda net, _: net.made["gain"], lambda net, _, x: update(net.made, x)),
    "split result": (lambda net, _: net.ones.mean(), lambda net, _, x: net.ones[:, :9].fill_(x)),
    "new object": (
        lambda net, notes: net.options.gain,
        lambda net, notes, x: setattr(net, "options", types.SimpleNamespace(gain=x)),
    ),
    "choice of a module": (
        lambda net, notes: net.chosen[0].strength,
        lambda net, notes, x: setattr(net, "chosen", [net.blocks[x > 1]]),
    ),
    "function": (
        lambda net, notes: net.schedule(),
        lambda net, notes, x: setattr(net, "schedule", whole if x > 1 else halved),
    ),
    "closure": (
        lambda net, notes: net.closure(),
        lambda net, notes, x: setattr(net, "closure", lambda: x),
    ),
    "counters": (counted, assign("reads")),
    "routes": (popped, lambda net, notes, x: net.routes.insert(1, x)),
}
OF_ALL_RANKS = "choice of a module", "function", "closure"  # no forward pass could get these
READERS = "checkpoint", "reentrant checkpoint", "function", "hook"
BETWEEN = "nothing", "nothing", "gather", "second call", "derivative", "teacher"


def places_for(reader):
    """A later turn refuses a forward pass that reads a large tensor which has changed since."""
    unread = "large tensor" if "checkpoint" in reader else "split result"
    return [x for x in PLACES if x != unread]


class ScaledGradient(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, gain):
        ctx.gain = gain
        return x.clone()

    @staticmethod
    def backward(ctx, grad):
        return grad * ctx.gain(), None


class Reading(Net):
    """Its backward pass multiplies the gradients by the numbers at some `places`."""

    def __init__(self, places, reader):
        super().__init__()
        self.readers = [PLACES[x][0] for x in places]
        self.reader = reader
        self.blocks[1].strength = 0.7
        self.gain, self.reads = 1.0, 0
        self.table, self.seen, self.routes = {"gain": 1.0}, {0.6}, [1.0, 0.9]
        self.register_buffer("scale", torch.ones(()))
        self.register_buffer("level", torch.ones(WIDTH))
        self.register_buffer("total", torch.zeros(()))
        self.register_buffer("wide", torch.ones(70_000), persistent=False)
        self.array = np.ones(3)
        self.draw = random.Random(dist.get_rank())
        self.history = [1.0] * 300
        self.records = [{"gain": 1.0} for _ in range(200)]
        self.options = types.SimpleNamespace(gain=1.0)
        self.chosen = [self.blocks[0]]
        self.schedule = self.closure = whole

    def forward(self, x, notes):
        self.made = {"gain": 1.0}

        def gain():
            product = torch.ones((), device=x.device)
            for read in self.readers:
                product = product * read(self, notes)
            return product

        def layer(block, h):
            return (block(h) * gain()).tanh()

        h = self.first(x)
        self.ones = torch.ones_like(h)
        for block in self.blocks:
            if "checkpoint" in self.reader:
                h = checkpoint(layer, block, h, use_reentrant="reentrant" in self.reader)
            elif self.reader == "function":
                h = ScaledGradient.apply(block(h), gain)
            else:
                h = block(h)
                if h.requires_grad:
                    h.register_hook(lambda grad: grad * gain())
        return self.last(h)


@dataclasses.dataclass
class Changing:
    """All ranks run the same loop, and each writes its own numbers."""

    places: list[str]
    reader: str
    between: list[str]  # the call and the backward pass, for each step
    limit: str = "0"  # SEQSYNC_SPLIT_ABOVE
    compiler: str | None = None
    seed: int = 0
    whole = True
    warning = "splits only|saves little"

    @classmethod
    def draw(cls, seed, compiler=None):
        draw = random.Random(seed)
        reader = draw.choice(READERS)
        between = draw.choices(BETWEEN, k=3)
        if "reentrant" in reader:  # which has no derivative, and to which DDP allows only one call
            between = [x if x == "teacher" else draw.choice(["nothing", "gather"]) for x in between]
        places = draw.sample(places_for(reader), draw.randint(2, 6))
        return cls(places, reader, between, draw.choice(["0", "0", "40"]), compiler, seed)

    def __call__(self, job):
        set_variable(1.0)
        Settings.gain = 1.0
        options = {"broadcast_buffers": False} if job.wrapper == "DDP" else {}
        model = job.wrap(self.make, **options)
        draw = random.Random(f"{self.seed} {job.rank}")
        common = random.Random(self.seed)
        with threshold(self.limit):
            for between in self.between:
                self.step(job, model, between, draw, common)

    def make(self):
        net = Reading(self.places, self.reader)
        if self.compiler:
            torch.compiler.reset()
            for block in net.blocks:
                block.compile(backend=self.compiler)
        return net

    def step(self, job, model, between, draw, common):
        net = job.nets[0]
        notes = {"gain": 1.0, "x": torch.ones((), device=job.device), "a": np.ones(2)}

        def change():
            for place in self.places:
                source = common if place in OF_ALL_RANKS else draw
                if place == "large tensor" or source.random() < 0.7:
                    PLACES[place][1](net, notes, source.uniform(0.7, 1.3))

        x = job.batch(draw.randint(17, 90)).requires_grad_()
        loss = job.gathered(error(model(x, notes), x), between == "gather")
        change()
        if between == "second call":
            loss = loss + error(model(x.flip(1), notes), x)
        if between == "teacher":
            with torch.no_grad():
                loss_of_teacher = error(model(x, notes), x)
            loss = loss * loss_of_teacher
        if between == "derivative" and job.wrapper == "DDP":
            (slope,) = torch.autograd.grad(loss, x, retain_graph=True)
            job.log.append(slope.norm().item())
        if between != "nothing":
            change()
        job.backward(loss, model)
        job.step(model)
        job.log += [x.grad.norm().item(), net.reads, net.draw.random(), *net.routes]


def drawn(seeds, wrappers, compiler=None):
    return [(wrappers[seed % len(wrappers)], Changing.draw(seed, compiler)) for seed in seeds]


class Discriminator(Net):
    def __init__(self):
        super().__init__(layers=0, reentrant=False)
        convolutions = (nn.Conv1d(WIDTH, WIDTH, 3, padding=1) for _ in range(2))
        layers = nn.BatchNorm1d(WIDTH), *map(nn.utils.spectral_norm, convolutions)
        self.blocks.extend(nn.Sequential(x, nn.Tanh()) for x in layers)

    def run_block(self, block, x):
        return super().run_block(block, x.mT).mT


def norms_in_two_calls(job):
    model = job.wrap(Discriminator, broadcast_buffers=False)
    job.train(model, lambda x, _: F.softplus(-model(x)).mean() + F.softplus(model(x.sin())).mean())


def norms_in_a_derivative(job, create_graph=False):
    def loss_of(x, _):
        loss = F.softplus(-model(x.requires_grad_())).mean()
        (slope,) = torch.autograd.grad(loss, x, retain_graph=True, create_graph=create_graph)
        return loss / (100 * slope.norm())

    model = job.wrap(Discriminator, broadcast_buffers=False)
    job.train(model, loss_of)


class WithMemory(Net):
    """Each call updates a large buffer, which its checkpoints read again in the backward pass."""

    def __init__(self):
        super().__init__()
        self.register_buffer("memory", torch.ones(COPIED_ELEMENTS + 1))

    def run_block(self, block, x):
        return checkpoint(
            lambda x: (block(x) * self.memory[:WIDTH].clone()).tanh(), x, use_reentrant=False
        )

    def forward(self, x):
        self.memory.data.mul_(0.9)  # PyTorch does not count this write
        return super().forward(x)


def large_buffer_in_two_calls(job):
    model = job.wrap(WithMemory, broadcast_buffers=False)
    job.train(model, lambda x, _: error(model(x), x) + error(model(x.sin()), x))


class Scaled(Net):
    def run_block(self, block, x):
        def layer(x):
            scores = F.linear(x, self.table)
            return (block(x) * self.gain + scores.mean()).tanh()

        return checkpoint(layer, x, use_reentrant=False)


def expanded_attributes(job):
    """The owner computes with its expanded tensors, and the other ranks with dense copies."""
    model = job.wrap(Scaled)
    (net,) = job.nets

    def assign_attributes(value):
        net.gain = torch.tensor([value], device=job.device).expand(WIDTH)
        net.table = net.gain.expand(1 << 17, WIDTH)  # too large for the log to read whole

    def loss_of(x, step):
        assign_attributes(1.0 + job.rank)
        loss = job.gathered(error(model(x), x), step == 1)
        assign_attributes(0.5)
        return loss

    job.train(model, loss_of)


class Recording(Net):
    """Its hooks count, and fill containers that the call has made."""

    def __init__(self):
        super().__init__()
        self.count = 0
        self.norms = []

    def forward(self, x):
        def hook(grad):
            self.count += 1
            self.norms.append(grad.norm().item())
            self.grads["last"] = grad
            return grad * (1 + torch.rand((), device=grad.device))

        self.grads = {"output": (h := self.first(x)).mean()}
        h.register_hook(hook)
        return self.last(self.blocks[0](self.blocks[1](h)))


def hooks_in_several_passes(job):
    def loss_of(x, step):
        loss = error(model(x.requires_grad_()), x)
        if step == 1:
            loss = loss + error(model(x.flip(1)), x)
        if step == 2:
            job.log.append(torch.autograd.grad(loss, x, retain_graph=True)[0].norm().item())
        return loss

    model = job.wrap(Recording)
    job.train(model, loss_of)
    net = job.nets[0]
    job.log += [net.count, *net.norms, net.grads["last"].norm().item()]


@dataclasses.dataclass
class RemovedHook:
    """The hook would fail in the recomputation, since its variable is no list by then."""

    ranks: tuple[int, ...] = (0, 1)
    warning = "different uses of a sharded tensor"

    def __call__(self, job):
        def loss_of(x, _):
            def keep(module, args, y):
                means.append(y.detach().mean())

            means = []
            with contextlib.ExitStack() as hooks:
                if job.rank in self.ranks:
                    hooks.enter_context(job.nets[0].blocks[0].qkv.register_forward_hook(keep))
                loss = error(model(x), x)
            means = sum(means)
            job.log.append(float(means))
            return loss

        model = job.wrap(lambda: Net(reentrant=False))
        job.train(model, loss_of)


def hook_after_the_call(job):
    model = job.wrap(lambda: Net(reentrant=False))
    for step in range(3):
        x = job.batch()
        loss = error(model(x), x)
        with job.nets[0].blocks[0].qkv.register_forward_hook(lambda _, x, y: y + 0.5):
            job.backward(job.gathered(loss, step == 2), model)
        job.step(model)


class Conditioned(Net):
    """Its checkpoints read a large tensor with a graph, which each call assigns again."""

    def __init__(self):
        super().__init__(reentrant=False)
        self.table = nn.Parameter(torch.randn(1, 50, WIDTH))
        self.key = nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        self.context = self.table[:, : x.shape[1]].tanh()
        return super().forward(x)

    def run_block(self, block, x):
        def layer(x):
            return block(x) * self.key(self.context).tanh()

        return checkpoint(layer, x, use_reentrant=False)


def context_of_a_later_call(job):
    model = job.wrap(Conditioned)
    with threshold(0), mock.patch("seqsync.torch._split.state.present.LARGE_BYTES", 1000):
        job.train(model, lambda x, _: error(model(x), x) + error(model(x.flip(1)), x), steps=2)


class Caching(Block):
    def forward(self, x, cache, stores):
        q, k, v = self.qkv(x).unflatten(-1, (3, 2, -1)).permute(2, 0, 3, 1, 4)
        if stores:
            cache.key, cache.value = k, v
        else:
            k, v = torch.cat([k, cache.key], 2), torch.cat([v, cache.value], 2)
        return x + self.out(F.scaled_dot_product_attention(q, k, v).transpose(1, 2).flatten(2))


class Animator(Net):
    def __init__(self, has_checkpoints, has_units):
        super().__init__(layers=0)
        self.has_checkpoints = has_checkpoints
        layers = nn.ModuleList(Caching() for _ in range(2))
        setattr(self, "blocks" if has_units else "layers", layers)

    def forward(self, x, caches, stores):
        x = self.first(x)
        for block, cache in zip(getattr(self, "layers", self.blocks), caches, strict=True):
            if self.has_checkpoints:
                x = checkpoint(block, x, cache, stores, use_reentrant=False)
            else:
                x = block(x, cache, stores)
        return self.last(x)


@dataclasses.dataclass
class KeysOfTheFirstCall:
    """The output of the first call is unused, so its gradient comes only through the K/V."""

    has_checkpoints: bool
    has_units: bool  # the wrapper shards each layer by itself

    def __call__(self, job):
        def loss_of(x, _):
            caches = [types.SimpleNamespace() for _ in range(2)]
            model(x.flip(1), caches, True)
            return error(model(x, caches, False), x)

        model = job.wrap(lambda: Animator(self.has_checkpoints, self.has_units))
        with threshold(0):
            job.train(model, loss_of, steps=2)


class BalanceLoss(torch.autograd.Function):
    """Adds the gradient of `loss`, with a scale that the script sets after the call."""

    scale = None

    @staticmethod
    def forward(ctx, x, loss):
        return x.clone()

    @staticmethod
    def backward(ctx, grad):
        return grad, grad.new_ones(()) * BalanceLoss.scale


class Routed(Net):
    def run_block(self, block, x):
        def layer(x):
            return (block(x) * self.routes[self.stage].pop()).tanh()

        x = checkpoint(layer, x, use_reentrant=False)
        return BalanceLoss.apply(x, x.square().mean()) if block is self.blocks[0] else x


def state_that_only_the_backward_pass_has(job):
    """A replay drops its first graphs before the script has made them ready for that pass."""

    def loss_of(x, step):
        spare = [0.9] * step  # with which a recomputation gets further
        net.routes = {"record": [*spare, 1.0, 1.1], "replay": [1.0, 1.1 + job.rank]}
        net.stage = "record"
        BalanceLoss.scale = None
        loss = job.gathered(error(model(x), x), step != 3)
        net.stage = "replay"
        BalanceLoss.scale = 0.1 + job.rank
        return loss

    model = job.wrap(Routed)
    net = job.nets[0]
    job.train(model, loss_of, steps=4)
