"""Models that read and write more than their arguments. Each function takes a `Job`."""

import concurrent.futures
import copy
import random
import threading
import types

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

from support.split.jobs import WIDTH, Net, count, error, expecting

SETTINGS = {"gain": 1.0}
LOCAL = threading.local()
calls = 0


def train(job, model, loss_of):
    """The third step is a replay."""
    job.train(model, lambda x, step: job.gathered(loss_of(x, step), step == 2), steps=4)


class Stateful(Net):
    def __init__(self):
        super().__init__(reentrant=False)
        self.norm = nn.BatchNorm1d(WIDTH)
        self.calls = 0
        self.sizes = []
        self.register_buffer("codebook", torch.zeros(300, 300))

    def forward(self, x):
        self.calls += 1
        self.codebook.data.add_(x.detach().mean())
        y = super().forward(self.norm(self.gain * x.mT).mT + self.codebook[0, 0])
        self.extra = y.abs().mean()
        self.sizes.append(y.detach().norm())
        return y


def attributes(job):
    """A value of each rank that changes again before backward, statistics, and a kept loss."""
    model = job.wrap(Stateful)
    net = job.nets[0]

    def loss_of(x, step):
        net.gain = 1.0 + job.rank + step
        net.blocks[0].strength = 0.5 + job.rank
        y = model(x)
        net.gain = 0.0
        job.log += [net.calls, len(net.sizes), net.sizes[-1].item()]
        return y.square().mean() + net.extra

    train(job, model, loss_of)


def oldest_entry_is_evicted(job):
    """Undoing another rank's turn must put an evicted entry back at the front."""

    class Evicting(Net):
        def forward(self, x):
            oldest = next(iter(self.gains))
            return super().forward(x * self.gains.pop(oldest))

    model = job.wrap(Evicting)
    gains = job.nets[0].gains = {i: 1 + 0.1 * i for i in range(8)}

    def loss_of(x, _):
        y = model(x)
        job.log += list(gains)
        return error(y, x)

    train(job, model, loss_of)


def state_deep_in_the_model(job):
    """As the step caches of diffusers, which lie behind a registry, a hook and a manager."""

    class Remembering(Net):
        def forward(self, x):
            cache = self.hooks
            while cache.inner:
                cache = cache.inner["cond"]
            y = super().forward(x + cache.mean)
            cache.mean = y.detach().mean()
            return y

    model = job.wrap(Remembering)
    cache = innermost = types.SimpleNamespace(inner={}, mean=0.1 * job.rank)
    for _ in range(10):
        cache = types.SimpleNamespace(inner={"cond": cache})
    job.nets[0].hooks = cache
    train(job, model, lambda x, _: error(model(x), x))
    job.log.append(innermost.mean.item())


def attribute_with_a_graph(job):
    class Conditioned(Net):
        def forward(self, x):
            return super().forward(x + self.blocks[0].context["condition"])

    model = job.wrap(Conditioned)
    encoder = job.wrap(lambda: nn.Linear(WIDTH, WIDTH), wrapper="DDP")

    def loss_of(x, _):
        job.nets[0].blocks[0].context = {"condition": encoder(x[:, 0])}
        return error(model(x), x)

    job.train(model, loss_of, (encoder,))


class Variable(Net):
    offset = 0.0

    def forward(self, x):
        global calls
        calls += 1
        return super().forward(x * SETTINGS["gain"] + Variable.offset) * LOCAL.factor


def global_variables(job):
    global calls
    calls = 0
    model = job.wrap(Variable)

    def loss_of(x, step):
        SETTINGS["gain"] = 0.5 + x[0, 0].sigmoid()
        Variable.offset = 0.1 * job.rank
        LOCAL.factor = 1 + 0.1 * job.rank * step
        loss = error(model(x), x)
        job.log.append(calls)
        return loss

    train(job, model, loss_of)


def features_from_a_hook(job):
    """As in REPA. The hook is gone by the time of the later turns."""
    model = job.wrap()

    def loss_of(x, _):
        taken = []
        with job.nets[0].blocks[0].register_forward_hook(lambda *args: taken.append(args[2])):
            y = model(x)
        job.log.append(len(taken))
        return error(y, x) + error(taken[0], x)

    train(job, model, loss_of)


class Recorder:
    def __init__(self):
        self.features = {}
        self.slopes = []

    def forward_hook(self, module, args, output):
        self.features[module] = output
        self.mean = output.mean().item()

    def backward_hook(self, module, inputs, outputs):
        self.slopes.append(outputs[0].norm().item())


def hooks_of_an_object(job):
    model = job.wrap()
    recorder = Recorder()
    block = job.nets[0].blocks[1]
    block.register_forward_hook(recorder.forward_hook)
    block.register_full_backward_hook(recorder.backward_hook)

    def loss_of(x, _):
        y = model(x)
        job.log += [recorder.mean, *recorder.slopes]
        return error(y, x) + error(recorder.features[block], 1)

    train(job, model, loss_of)


@expecting(warning="the ranks make different uses of a sharded tensor")
def hook_on_rank_0(job):
    model = job.wrap()
    if job.rank == 0:
        sizes = job.log
        job.nets[0].blocks[0].register_forward_hook(lambda *x: sizes.append(x[2].norm().item()))
    train(job, model, lambda x, _: error(model(x), x))


def arguments_are_changed(job):
    class Filling(Net):
        def forward(self, x, notes, seen):
            y = super().forward(x)
            notes["size"] = y.abs().mean()
            notes["inner"].tokens.append(x.shape[1])
            seen += x.shape[1]
            return y

    model = job.wrap(Filling)
    inner = types.SimpleNamespace(tokens=[])
    seen = torch.zeros((), device=job.device)

    def loss_of(x, _):
        y = model(x, notes := {"inner": inner}, seen=seen)
        job.log += [seen.item(), *inner.tokens]
        return error(y, x) + notes["size"]

    train(job, model, loss_of)


def unusual_arguments(job):
    """A generator, a function with a closure, a module, a weight and the rank's device."""

    class Taking(Net):
        def forward(self, x, generator, scale, encoder, bias, device):
            noise = torch.randn(x.shape, generator=generator).to(device)
            return super().forward(scale(encoder(x.to(device)) + noise + bias))

    model = job.wrap(Taking)
    encoder = nn.Linear(WIDTH, WIDTH).requires_grad_(False).to(job.device)
    nn.init.eye_(encoder.weight)
    nn.init.zeros_(encoder.bias)
    generator = torch.Generator().manual_seed(job.rank)
    device = "cpu" if job.device.index is None else job.device.index

    def loss_of(x, _):
        factor = 1 + job.rank
        y = model(x.cpu(), generator, lambda y: factor * y, encoder, job.nets[0].last.bias, device)
        return error(y, x)

    train(job, model, loss_of)
    job.log.append(torch.rand((), generator=generator).item())


def argument_cannot_be_sent(job):
    """The layers take the turns."""

    class Locking(Net):
        def forward(self, x, lock):
            return super().forward(x)

    model = job.wrap(Locking)
    own = threading.Lock() if job.rank == 0 else (x for x in "a generator")
    job.train(model, lambda x, step: error(model(x, own if step + job.rank == 1 else None), x))


def generators_of_the_model(job):
    shared = torch.Generator().manual_seed(0)

    class Noisy(Net):
        def forward(self, x):
            noise = torch.randn(x.shape, generator=shared).to(x.device)
            return super().forward(x + noise * self.own.random() * self.of_numpy.random())

    model = job.wrap(Noisy)
    job.nets[0].own = random.Random(job.rank)
    job.nets[0].of_numpy = np.random.default_rng(job.rank)
    train(job, model, lambda x, _: error(model(x), x))


class AddsGradient(torch.autograd.Function):
    """The balance loss of DeepSeek's experts."""

    @staticmethod
    def forward(ctx, x, loss):
        return x.clone()

    @staticmethod
    def backward(ctx, grad):
        return grad, grad.new_ones(())


def gradients_of_the_model_itself(job):
    """Neither an added gradient nor a clipped one is proportional to the loss."""

    class Balanced(Net):
        def forward(self, x):
            y = super().forward(x)
            return AddsGradient.apply(y, y.abs().mean())

    model = job.wrap(Balanced)
    job.nets[0].last.bias.register_hook(lambda grad: grad.clamp(-0.02, 0.02))
    train(job, model, lambda x, _: error(model(x), x))


def hook_on_the_node_of_a_weight(job):
    model = job.wrap()
    node = torch.autograd.graph.get_gradient_edge(job.nets[0].last.bias).node
    node.register_prehook(lambda grads: job.log.append(grads[0].norm().item()))
    train(job, model, lambda x, _: error(model(x), x))


def checkpoints_draw_again(job):
    """As in litgpt, the backward pass takes new numbers from the stream."""

    class Forgetful(Net):
        def run_block(self, block, x):
            options = {"use_reentrant": False, "preserve_rng_state": False}
            return torch.utils.checkpoint.checkpoint(block, x, **options)

    model = job.wrap(Forgetful)
    train(job, model, lambda x, _: error(model(x), torch.randn_like(x)))


def pipeline(job):
    """One module holds the encoders, takes frames and a text, and draws its own noise."""

    class Pipeline(nn.Module):
        def __init__(self):
            super().__init__()
            self.vae = nn.Conv2d(3, WIDTH, 2, 2).requires_grad_(False)
            self.text = nn.Embedding(256, WIDTH).requires_grad_(False)
            self.net = Net()

        def forward(self, data):
            with torch.no_grad():
                frames = torch.tensor(np.stack(data["video"]), device=job.device) / 255
                x = self.vae(frames).permute(0, 2, 3, 1).reshape(1, -1, WIDTH)
                ids = torch.tensor(list(data["prompt"].encode()), device=job.device)
                text = self.text(ids).mean(0) * (random.random() > 0.3)
            noise = torch.randn_like(x)
            return error(self.net(x.lerp(noise, np.random.rand()) + text), noise - x)

    model = job.wrap(Pipeline)
    video = [np.full((3, 8, 8), 40 * i + job.rank, np.float32) for i in range(3 + job.rank)]
    train(job, model, lambda *_: model({"video": video, "prompt": f"clip {job.rank}"}))


# Frozen models and block swapping


class Lora(nn.Module):
    def __init__(self, layer):
        super().__init__()
        self.down = nn.Linear(WIDTH, 2)
        self.up = nn.Linear(2, layer.out_features)
        self.multiplier = 1.0
        self.original = layer.forward
        layer.forward = self.forward

    def forward(self, x):
        return self.original(x) + self.multiplier * self.up(self.down(x))


def lora_beside(job, expert=lambda step: 0, make=Net, replays=False):
    torch.manual_seed(0)
    experts = [make().to(job.device).state_dict() for _ in range(2)]
    base = make().to(job.device).requires_grad_(False).eval()
    base.load_state_dict(experts[expert(0)])
    base = job.accelerator().prepare_model(base, evaluation_mode=True)
    lora = nn.ModuleList(Lora(block.qkv) for block in base.blocks).to(job.device)
    job.optimizers[lora] = torch.optim.SGD(lora.parameters(), lr=0.1)
    job.watch(lora)
    for step in range(3):
        base.load_state_dict(copy.deepcopy(experts[expert(step)]), assign=make is Net)
        lora[0].multiplier = 1.0 + job.rank
        x = job.batch()
        loss = job.gathered(error(base(x), x), replays)
        job.optimizers[lora].zero_grad()
        job.backward(loss, base)
        if make is Swapping:
            base.swapper.wait_for_all()
        assert all(map(torch.equal, base.state_dict().values(), experts[expert(step)].values()))
        for p in lora.parameters():
            dist.all_reduce(p.grad.div_(dist.get_world_size()))
        job.optimizers[lora].step()


def two_experts(job):
    lora_beside(job, lambda step: int(step != 1 and job.rank == 1))


class Swapper:
    """The forward pass exchanges the first blocks for the last ones. Backward hooks undo that."""

    def __init__(self, blocks, swapped):
        self.blocks = blocks
        self.swapped = swapped
        self.moves = {}
        self.pool = concurrent.futures.ThreadPoolExecutor(1)
        self.away = set(range(len(blocks) - swapped, len(blocks)))
        for i, block in enumerate(blocks):
            block.out.register_forward_pre_hook(lambda *_, i=i: self.check(i))
            block.register_full_backward_hook(lambda *_, i=i: self.after_backward(i))

    def check(self, i):
        if i in self.away:
            raise RuntimeError(f"block {i} is used while it is swapped out")

    def exchange(self, leaving, coming):
        """The block that comes takes over the memory of the one that leaves."""
        self.check(leaving)
        for name in ("qkv", "out"):
            old, new = (getattr(self.blocks[i], name).weight for i in (leaving, coming))
            memory, old.data = old.data, old.data.clone()
            new.data = memory.copy_(new.data)
        self.away = self.away - {coming} | {leaving}

    def start(self, leaving, coming):
        self.moves[coming] = self.pool.submit(self.exchange, leaving, coming)

    def wait(self, i):
        if i in self.moves:
            self.moves.pop(i).result()

    def wait_for_all(self):
        for i in list(self.moves):
            self.wait(i)

    def after_forward(self, i):
        if i < self.swapped:
            self.start(i, len(self.blocks) - self.swapped + i)

    def after_backward(self, i):
        if i >= len(self.blocks) - self.swapped:
            self.start(i, i - len(self.blocks) + self.swapped)
        self.wait(i - 1)


class Swapping(Net):
    def __init__(self):
        super().__init__(layers=5, reentrant=False)
        self.swapper = Swapper(self.blocks, 2)

    def forward(self, x):
        count("passes")
        x = self.first(x).requires_grad_()
        for i, block in enumerate(self.blocks):
            self.swapper.wait(i)
            x = self.run_block(block, x)
            self.swapper.after_forward(i)
        return self.last(x)


def block_swapping(job):
    model = job.wrap(Swapping)
    train(job, model, lambda x, _: error(model(x), x))


def swapping_by_tensor_hook(job):
    weight_is_away = threading.Event()  # it belongs to this rank, as the place of a weight does

    class Hooked(Net):
        def forward(self, x):
            assert not weight_is_away.is_set(), "the first block is not on the GPU"
            weight_is_away.set()
            y = super().forward(x)
            y.register_hook(lambda _: weight_is_away.clear())
            return y

    model = job.wrap(Hooked)
    train(job, model, lambda x, _: error(model(x), x))


def swapping_by_attribute(job):
    class Marking(Net):
        is_away = False

        def forward(self, x):
            assert not self.is_away, "the first block is not on the GPU"
            self.is_away = True
            return super().forward(x)

    model = job.wrap(Marking)
    net = job.nets[0]
    net.blocks[1].register_full_backward_hook(lambda *_: setattr(net, "is_away", False))
    train(job, model, lambda x, _: error(model(x), x))


def experts_and_swapping(job, replays=False):
    lora_beside(job, lambda step: (0, job.rank % 2, int(job.rank < 1))[step], Swapping, replays)


def experts_and_swapping_in_a_replay(job):
    experts_and_swapping(job, replays=True)


class AttrDict(dict):
    """Many speech models keep their configuration in such a dict."""

    def __init__(self, **values):
        super().__init__(values)
        self.__dict__ = self


def containers_that_hold_themselves(job):
    class Configured(Net):
        def forward(self, x):
            self.small.calls += 1
            scale = self.small.scale * self.large.scale * self.ring[1][0]
            return super().forward(x) * scale / self.small["calls"]

    model = job.wrap(Configured)
    (net,) = job.nets
    net.small = AttrDict(scale=1 + job.rank / 2, calls=job.rank, rates=[8, 2])
    net.large = AttrDict(scale=1 - job.rank / 4, **{f"option{i}": i for i in range(200)})
    net.ring = [0.5]
    net.ring.append(net.ring)
    train(job, model, lambda x, _: error(model(x), x))
    job.log += [net.small.calls, net.small["calls"], vars(net.large) is net.large]


class Library:
    """Has a function for every name, even `__dict__`, as numba's handle of LLVM does."""

    __slots__ = ()

    def __getattr__(self, name):
        return abs


def proxy_without_a_dict(job):
    model = job.wrap(Net)
    (net,) = job.nets
    net.library = Library()
    train(job, model, lambda x, _: error(model(x), x))


FOR_ALL_WRAPPERS = (
    *(attributes, attribute_with_a_graph, global_variables, features_from_a_hook),
    *(arguments_are_changed, generators_of_the_model, checkpoints_draw_again, pipeline),
)
FOR_DDP = (
    *(hooks_of_an_object, hook_on_rank_0, unusual_arguments, argument_cannot_be_sent),
    *(gradients_of_the_model_itself, lora_beside, two_experts, block_swapping),
    *(swapping_by_tensor_hook, swapping_by_attribute, experts_and_swapping),
    *(experts_and_swapping_in_a_replay, oldest_entry_is_evicted, state_deep_in_the_model),
    *(hook_on_the_node_of_a_weight, containers_that_hold_themselves, proxy_without_a_dict),
)
