"""Plain loops, which change their model or its surroundings in some way."""

import code
import contextlib
import dataclasses
import functools
import os
import socket
import sqlite3
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from os import system

import common
import torch
from common import DEVICE, Block, Denoiser, clip, train
from safetensors import safe_open
from torch import nn

SCHEDULE = {"strength": 1.0}


# These take turns.


class Scheduled(Block):
    def forward(self, x):
        import common as helpers  # as a function may import the script's files

        return super().forward(x) * SCHEDULE["strength"] * helpers.STEPS / 4


def variables():
    return train(Denoiser(Scheduled), lambda step: SCHEDULE.update(strength=1 - step / 9))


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


class ScaledByEnvironment(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x * float(os.environ.get("GAIN", 1))

    @staticmethod
    def backward(ctx, grad):
        return grad * float(os.environ.get("GAIN", 1))


class WithFunction(Block):
    def forward(self, x):
        return ScaledByEnvironment.apply(super().forward(x))


def environment():
    import seqsync.torch

    seqsync.torch.register_rule(ScaledByEnvironment, "... -> ...")
    return train(Denoiser(WithFunction), lambda step: os.environ.update(GAIN=str(1 + step / 8)))


def scaled_output(_module, _inputs, output, factor):
    return output * factor


def replaced_partial():
    model = Denoiser()
    handles = []

    def change(step):
        if step in (0, 2):
            while handles:
                handles.pop().remove()
            hook = functools.partial(scaled_output, factor=1 + step)
            handles.append(model.blocks[0].register_forward_hook(hook))

    return train(model, change)


def patched_library():
    """Only the operands show this change."""
    original = nn.LayerNorm.forward

    def change(step):
        nn.LayerNorm.forward = (lambda self, x: 2 * original(self, x)) if step == 1 else original

    return train(Denoiser(), change)


class Machine:
    """The search for state does not enter an object that has threads."""

    def __init__(self):
        self.pool = ThreadPoolExecutor(1)
        self.gain = nn.Parameter(torch.ones(16, device=DEVICE), requires_grad=False)


class WithHiddenWeight(Block):
    machine = None

    def forward(self, x):
        return super().forward(x) * self.machine.gain


def hidden_weight():
    """It changes by less than the tolerance for other operands."""
    model = Denoiser(WithHiddenWeight)
    WithHiddenWeight.machine = machine = Machine()
    return train(model, lambda step: machine.gain.data.add_(5e-5 * (step == 2)))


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
        self.swapper = Machine()

    def forward(self, x):
        self.calls += 1
        x = self.first(x)
        with torch.no_grad():
            hidden = x
            for block in self.blocks:
                self.swapper.pool.submit(move, block, DEVICE).result()
                hidden = block(hidden)
                self.swapper.pool.submit(move, block, "cpu").result()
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
    def load(self, path):
        """It names a native class that has no module."""
        return safe_open(path, "pt")

    def forward(self, x, condition, generator):
        class Local:
            draw = functools.partial(torch.randn, 8)

        noise = Local.draw(generator=generator).to(x.device)
        return super().forward(x * condition.gain + noise)


def own_arguments():
    model = Noisy()
    nn.utils.parametrizations.weight_norm(model.last)
    generator = torch.Generator().manual_seed(1)
    return train(model, call=lambda x: model(x, Condition(x.mean()), generator))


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


def append(text):
    with open("effects.txt", "a") as file:
        print(text, file=file)


class Registered(Block):
    def __init_subclass__(cls):
        append("subclass")


class Scratch:
    def __setstate__(self, _):
        append("loaded")

    def __del__(self):
        append("freed")


def implicit_methods():
    class Leaf(Registered):
        pass

    model = Denoiser(Leaf)
    model.scratch = Scratch()
    results = train(model)
    del model.scratch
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
    replaced = model.last.bias  # as an optimizer keeps it

    def change(step):
        if step == 2:
            model.last.bias = nn.Parameter(torch.ones_like(replaced))

    return train(model, change)


class ScaledBySetting(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, grad):
        return grad * (2 if torch.backends.cudnn.benchmark else 1)


class WithSetting(Block):
    def forward(self, x):
        return ScaledBySetting.apply(super().forward(x))


def settings_in_backward():
    import seqsync.torch

    seqsync.torch.register_rule(ScaledBySetting, "... -> ...")
    torch.backends.cudnn.benchmark = True
    results = train(Denoiser(WithSetting))
    torch.backends.cudnn.benchmark = False
    return results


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


def local_class():
    """Its method reads a variable that each turn must lend."""
    gain = [1.0]

    class Local(Block):
        def forward(self, x):
            return super().forward(x) * gain[0]

    return train(Denoiser(Local), lambda step: gain.insert(0, 1 + step / 8))


def own_vae():
    """Its class travels by value, with the check that seqsync has put before `encode`."""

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


class Debugged(Block):
    def forward(self, x):
        if x.ndim == sqlite3.PARSE_DECLTYPES:
            sqlite3.connect("never.db")
        return super().forward(x)


def uncalled_library():
    return train(Denoiser(Debugged))


# These run whole.


def temporary_hook():
    """The second call would need a new copy, while the first still needs the present one."""
    model = Denoiser()

    def call(x):
        with model.blocks[0].register_forward_hook(functools.partial(scaled_output, factor=2)):
            output = model(x)
        return output - model(x)

    return train(model, call=call)


class ScaledByAttribute(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, grad):
        return grad * scaled_output.gain


class WithAlias(Block):
    scale = ScaledByAttribute.apply

    def forward(self, x):
        return self.scale(super().forward(x))


def alias_of_a_function():
    """No turn lends the attribute of a function, so only the gradients show its change."""
    return train(Denoiser(WithAlias), lambda step: setattr(scaled_output, "gain", 1 + step // 3))


class WithDefault(Block):
    def forward(self, x, *, scale=ScaledByAttribute.apply):
        return scale(super().forward(x))


def alias_as_default():
    return train(Denoiser(WithDefault), lambda step: setattr(scaled_output, "gain", 1 + step // 3))


def module_argument():
    model = Denoiser()
    return train(model, call=lambda x: model(x, nn.Identity()))


class Reporting(Block):
    def forward(self, x):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
            connection.sendto(b".", "listener")
        return super().forward(x)


def network():
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind("listener")
        model = Denoiser(Reporting, depth=1)
        with torch.no_grad():
            outputs = [model(clip()) for _ in range(2)]
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(b"end", "listener")
        messages = len(list(iter(lambda: listener.recv(8), b"end")))
    return {"outputs": torch.cat(outputs), "messages": torch.tensor(messages)}


class Recording(Block):
    def forward(self, x):
        with contextlib.closing(sqlite3.connect("calls.db", isolation_level=None)) as database:
            database.execute("insert into calls values (1)")
        return super().forward(x)


def native_write():
    with contextlib.closing(sqlite3.connect("calls.db", isolation_level=None)) as database:
        database.execute("create table calls (number)")
        results = train(Denoiser(Recording, depth=1))
        (rows,) = database.execute("select count(*) from calls").fetchone()
    os.remove("calls.db")
    return results | {"rows": torch.tensor(rows)}


class WithEffect(Block):
    def forward(self, x):
        self.effect()
        return super().forward(x)


def with_effect(effect, **attributes):
    """The lines of effects.txt show how often `effect` has run."""
    model = Denoiser(WithEffect, depth=1)
    vars(model.blocks[0]).update(attributes, effect=effect.__get__(model.blocks[0]))
    return train(model)


def imported_ctypes():
    def effect(_):
        import ctypes

        ctypes.CDLL(None).system(b"echo ctypes >>effects.txt")

    return with_effect(effect)


def alias_of_system():
    return with_effect(lambda _: system("echo system >>effects.txt"))


def open_database():
    """On a GPU, autograd's thread recomputes the checkpoint."""
    database = sqlite3.connect("calls.db", isolation_level=None, check_same_thread=False)
    with contextlib.closing(database):
        database.execute("create table calls (number)")
        insert = "insert into calls values (1)"
        results = with_effect(lambda self: self.database.execute(insert), database=database)
        (rows,) = database.execute("select count(*) from calls").fetchone()
    os.remove("calls.db")
    return results | {"rows": torch.tensor(rows)}


def append_natively():
    """Returns a function that no patch sees."""
    return functools.partial(system, "echo native >>effects.txt")


def native_in_list():
    return with_effect(lambda self: self.commands[0][0](), commands=[(append_natively(),)])


def native_as_default():
    return with_effect(lambda _, run=system: run("echo default >>effects.txt"))


def native_beside_type():
    def is_partial(x):
        return type(x) is functools.partial

    def effect(self):
        if is_partial(self.command):
            self.command()

    return with_effect(effect, command=append_natively())


def file_in_backward():
    model = Denoiser()
    model.blocks[1].register_full_backward_hook(lambda *_: append("backward"))
    return train(model)


def derivative():
    x = clip().requires_grad_()
    return {"gradient": torch.autograd.grad(Denoiser()(x).square().mean(), x)[0]}


def compiled_model():
    model = Denoiser()
    with torch.no_grad():
        return {"output": torch.compile(model, backend="eager")(clip())}


def data_parallel():
    distributed = torch.distributed
    distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
    model = Denoiser().cpu()
    wrapped = nn.parallel.DistributedDataParallel(model)
    results = train(model, call=lambda x: wrapped(x.cpu()).to(DEVICE))
    distributed.destroy_process_group()
    return results


# This one gets an error.


class Amplified(Block):
    def forward(self, x):
        return super().forward(x) * float(os.environ["AMPLITUDE"])


def changed_before_repeat():
    os.environ["AMPLITUDE"] = "1"
    loss = Denoiser(Amplified)(clip()).square().mean()
    os.environ["AMPLITUDE"] = "2"
    loss.backward(retain_graph=True)
    loss.backward()
    return {}


if __name__ == "__main__":
    common.main(globals())
