"""Plain loops, which change their model or its surroundings in some way.

This script also runs the cases of passes.py and surroundings.py, which saves their processes.
"""

import code
import contextlib
import dataclasses
import os
import sqlite3
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import common
import passes
import surroundings
import torch
from common import DEVICE, Block, Denoiser, clip, train
from torch import nn
from torch.utils.checkpoint import checkpoint

SCHEDULE = {"strength": 1.0}


class Scheduled(Block):
    def forward(self, x):
        return super().forward(x) * SCHEDULE["strength"] * float(os.environ.get("GAIN", 1))


def variables():
    def change(step):
        SCHEDULE.update(strength=1 - step / 9)
        os.environ["GAIN"] = str(1 + step / 8)

    return train(Denoiser(Scheduled), change)


class Lora(nn.Module):
    def __init__(self, layer, network):
        super().__init__()
        self.down = nn.Linear(layer.in_features, 2, bias=False)
        self.up = nn.Linear(2, layer.out_features, bias=False)
        self.network = weakref.ref(network)
        self.original, layer.forward = layer.forward, self.forward

    def forward(self, x):
        return self.original(x) + self.network().multiplier * self.up(self.down(x))


def late_lora():
    """It lies beside the model, and reads its multiplier through a weak reference."""
    model = Denoiser()
    network = nn.ModuleList()

    def change(step):
        network.multiplier = 1 + step
        if step == 2:
            model.requires_grad_(False)
            network.extend(Lora(block.qkv, network).to(DEVICE) for block in model.blocks)

    return train(model, change, weights=lambda: [*model.parameters(), *network.parameters()])


def patched_library():
    original = nn.LayerNorm.forward

    def change(step):
        nn.LayerNorm.forward = (lambda self, x: 2 * original(self, x)) if step == 1 else original

    return train(Denoiser(), change)


def weight_outside_the_model():
    """Only a hook knows it, as it does a steering vector."""
    model = Denoiser()
    vector = nn.Parameter(torch.randn(16).to(DEVICE))
    model.blocks[0].register_forward_hook(lambda _module, _inputs, output: output + vector)
    return train(model, weights=lambda: [*model.parameters(), vector])


def swapped_average():
    """Another call with other weights comes between a call and its backward pass."""
    model = Denoiser()

    def call(x):
        output = model(x)
        own = [p.data.clone() for p in model.parameters()]
        for p in model.parameters():
            p.data.mul_(0.5)
        with torch.no_grad():
            target = model(x)
        for p, values in zip(model.parameters(), own, strict=True):
            p.data.copy_(values)
        return output - target

    return train(model, call=call)


class Swapping(Denoiser):
    """Keeps its frozen blocks in host memory, and has a thread fetch each."""

    def __init__(self):
        super().__init__()
        self.blocks.requires_grad_(False).cpu()
        self.pool = ThreadPoolExecutor(1)

    def forward(self, x):
        self.calls += 1
        x = self.first(x)
        with torch.no_grad():
            hidden = x
            for block in self.blocks:
                self.pool.submit(move, block, DEVICE).result()
                hidden = block(hidden)
                self.pool.submit(move, block, "cpu").result()
        return self.last(x + hidden)


def move(block, device):
    for p in block.parameters():
        p.data = p.data.to(device)


def block_swapping():
    return train(Swapping())


@dataclasses.dataclass
class Condition:
    gain: torch.Tensor


class Noisy(Denoiser):
    def forward(self, x, condition, generator, activation):
        noise = torch.randn(8, generator=generator).to(x.device)
        return activation(super().forward(x * condition.gain + noise))


def own_arguments():
    model = Noisy()
    nn.utils.parametrizations.weight_norm(model.last)
    generator = torch.Generator().manual_seed(1)
    return train(model, call=lambda x: model(x, Condition(x.mean()), generator, nn.Tanh()))


class WithTable(Denoiser):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(4, 8, sparse=True).to(DEVICE)

    def forward(self, x):
        return super().forward(x + self.table(torch.arange(x.shape[1], device=DEVICE)[None] % 3))


def sparse_gradients():
    return train(WithTable())


def weight_hooks():
    """Each weight steps as soon as it has its gradient."""
    model = Denoiser()

    def step(p):
        p.data -= 0.1 * p.grad
        p.grad = None

    for p in model.parameters():
        p.register_post_accumulate_grad_hook(step)
    return train(model)


def other_thread():
    results = {}
    thread = threading.Thread(target=lambda: results.update(train(Denoiser())))
    thread.start()
    thread.join()
    return results


def compiled_layers():
    model = Denoiser()
    model.blocks[0].compile(backend="aot_eager", dynamic=True)
    model.blocks[1] = torch.compile(model.blocks[1], backend="aot_eager", dynamic=True)
    return train(model)


def notebook():
    """Each cell runs in `__main__`, and a later one defines the model's function anew."""
    console = code.InteractiveInterpreter(globals())
    cells = {
        0: "def activation(x): return x.tanh()",
        2: "def activation(x): return x.sin()",
    }
    console.runsource("class Cell(Block): forward = lambda s, x: activation(Block.forward(s, x))\n")
    model = Denoiser(globals()["Cell"])
    return train(model, lambda step: console.runsource(cells.get(step, "pass") + "\n"))


class WithHeads(Denoiser):
    def __init__(self):
        super().__init__()
        self.heads = nn.ModuleList(nn.Linear(8, 8).to(DEVICE) for _ in range(2))
        self.active = self.heads[0]

    def forward(self, x):
        return self.active(super().forward(x))


@torch.no_grad()
def rearranged_weights():
    """Between the calls, only an alias, a storage or some strides change."""
    model = WithHeads()
    first, second = (block.out.weight for block in model.blocks)
    second.data = first.data
    outputs = [model(clip())]
    model.active = model.heads[1]
    outputs.append(model(clip()))
    second.data = second.data + 0.1
    outputs.append(model(clip()))
    first.data = first.data.t().contiguous().t()
    outputs.append(model(clip()))
    return {"outputs": torch.cat(outputs)}


def replaced_weight():
    model = Denoiser()

    def change(step):
        if step == 2:
            model.last.bias = nn.Parameter(torch.ones_like(model.last.bias))

    return train(model, change)


def cast_between_calls():
    model = Denoiser()
    dtypes = torch.float32, torch.float32, torch.float64, torch.float64

    def call(x):
        return model(x.to(model.last.weight.dtype)).float()

    results = train(model, lambda step: model.to(dtypes[step]), call)
    return {name: x.float() for name, x in results.items()}


class Adapter(nn.Linear):
    def hook(self, _module, _inputs, output):
        return output + self(output)


def swapped_adapters():
    """They lie beside the model, and exchange their blocks."""
    model = Denoiser()
    adapters = nn.ModuleList(Adapter(16, 16).to(DEVICE) for _ in model.blocks)
    handles = []

    def change(step):
        if step in (0, 2):
            while handles:
                handles.pop().remove()
            pairs = zip(model.blocks, adapters[::-1] if step else adapters, strict=True)
            handles.extend(block.register_forward_hook(x.hook) for block, x in pairs)

    return train(model, change, weights=lambda: [*model.parameters(), *adapters.parameters()])


def reordered_after_call():
    model = Denoiser()

    def call(x):
        output = model(x)
        if model.calls == 2:
            model.blocks[0], model.blocks[1] = model.blocks[1], model.blocks[0]
        return output

    return train(model, call=call)


def own_vae():
    class Vae(nn.Module):
        def __init__(self):
            super().__init__()
            layers = (nn.Sequential(nn.Conv3d(3, 3, 3, padding=1), nn.Tanh()) for _ in range(2))
            self.encoder = nn.Sequential(*layers)

        def encode(self, x, scale):
            return scale * self.encoder(x)

    vae = Vae().to(DEVICE).eval().requires_grad_(False)
    return {str(i): vae.encode(torch.randn(1, 3, 3 + i, 32, 64).to(DEVICE), i) for i in (1, 2)}


def global_hook():
    def hook(module, _inputs, output):
        return 2 * output if isinstance(module, Block) else None

    with nn.modules.module.register_module_forward_hook(hook):
        return train(Denoiser())


def temporary_hook():
    """Two calls with different hooks precede one backward pass."""
    model = Denoiser()

    def call(x):
        with model.blocks[0].register_forward_hook(lambda _module, _inputs, output: 2 * output):
            output = model(x)
        return output - model(x)

    return train(model, call=call)


def cached_forward(self, x):
    """As TeaCache does, it reuses the blocks' residual while their input changes little."""
    kind = type(self)
    x = self.first(x)
    if kind.previous is not None:
        kind.change += ((x - kind.previous).abs().mean() / kind.previous.abs().mean()).item()
    if kind.previous is None or kind.change > 0.1:
        kind.change = 0
        kind.residual = self.blocks[1](self.blocks[0](x)) - x
        self.calls += 1
    kind.previous = x
    return self.last(x + kind.residual)


@torch.no_grad()
def step_cache():
    """Its state is on the model's class, and stays sharded between the calls."""

    class Cached(Denoiser):
        pass

    model = Cached()
    Cached.forward, Cached.previous, Cached.change = cached_forward, None, 0
    x = clip()
    for _ in range(6):
        x = x - 0.1 * model(x)
    assert 1 < model.calls < 6, model.calls
    return {"x": x, "residual": Cached.residual, "calls": torch.tensor(model.calls)}


def append(text):
    with open("effects.txt", "a") as file:
        print(text, file=file)


def effects():
    """Each happens as often as in the plain run: in files, a database and the standard output."""
    database = sqlite3.connect(":memory:", check_same_thread=False)
    database.execute("create table calls (number)")

    def before_block(_module, _inputs):
        append("forward")
        print("forward")
        os.system("echo native >>effects.txt")
        database.execute("insert into calls values (1)")

    model = Denoiser()
    model.blocks[0].register_forward_pre_hook(before_block)
    model.blocks[1].register_full_backward_hook(lambda *_: append("backward"))
    with contextlib.closing(database):
        results = train(model)
        (rows,) = database.execute("select count(*) from calls").fetchone()
    return results | {"rows": torch.tensor(rows)}


def all_children():
    """It waits for every child process, as a script may that has forked its writers of videos."""
    model = Denoiser()
    results = train(model)
    for _ in range(2):
        if os.fork() == 0:
            os._exit(0)
    ended = 0
    with contextlib.suppress(ChildProcessError):
        while os.wait():
            ended += 1
    return results | {"ended": torch.tensor(ended), "later": model(clip())}


# These run whole.


def compiled_model():
    model = Denoiser()
    with torch.no_grad():
        return {"output": torch.compile(model, backend="eager")(clip())}


def checkpointed_model():
    model = Denoiser()
    return train(model, call=lambda x: checkpoint(model, x, use_reentrant=False))


def data_parallel():
    distributed = torch.distributed
    distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
    model = Denoiser().cpu()
    wrapped = nn.parallel.DistributedDataParallel(model)
    results = train(model, call=lambda x: wrapped(x.cpu()).to(DEVICE))
    distributed.destroy_process_group()
    return results


if __name__ == "__main__":
    common.warn_of_small_tensors()
    common.main(passes.cases() | vars(surroundings) | globals())
