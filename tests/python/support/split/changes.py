"""What a script for one GPU changes in its model and in its process. See one_gpu.py.

A *source* keeps a number. Given a layer, it returns a function that reads the number, and one that
writes it. A *site* is the place at which the model reads it.

An *edit* changes the model's structure or its weights. It is a generator that makes one change each
time that it is resumed. The script closes it at its end.

A *store* keeps any value, and a *use* is the step of the model that reads and writes it.

A *surrounding* is a block in which a patch, a mode or a setting holds.
"""

import collections
import contextlib
import contextvars
import copy
import dataclasses
import functools
import io
import itertools
import operator
import os
import sys
import threading
import types
import weakref
from unittest import mock

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.autograd.graph import save_on_cpu, saved_tensors_hooks
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.utils import parametrize
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

from seqsync.torch._sharded.tensor import is_split
from support.split import jobs
from support.split.jobs import WIDTH, count

FURTHER_MODULES = []  # that the script trains, although they are not parts of the model
GAIN = 1.0
SETTINGS = {"schedule": [{"gain": 1.0}]}


@dataclasses.dataclass
class Options:
    gain: float = 1.0

    def read(self):
        return self.gain


class Block(jobs.Block):
    """`F.layer_norm` and `F.sigmoid` are Python functions, which call others by name."""

    most_whole = 0  # tokens

    def forward(self, x):
        heads = self.qkv(F.layer_norm(x, [WIDTH])).unflatten(-1, (3, 2, -1))
        count("whole layers", x.shape[1] > self.most_whole and not is_split(heads))
        y = F.scaled_dot_product_attention(*heads.permute(2, 0, 3, 1, 4))
        y = self.out(y.transpose(1, 2).flatten(2)).tanh() * F.sigmoid(x)
        return x + self.strength * F.dropout(y, 0.1, self.training)


class Layer(Block):
    def __init__(self):
        super().__init__()
        self.steps = []
        self.surroundings = []

    def forward(self, x):
        with inside(self.surroundings):
            return functools.reduce(lambda y, step: step(y), self.steps, super().forward(x))


@contextlib.contextmanager
def inside(surroundings):
    with contextlib.ExitStack() as stack:
        for surrounding in surroundings:
            stack.enter_context(surrounding())
        yield


# Sources


def global_variable(_):
    return lambda: GAIN, lambda x: globals().update(GAIN=x)


def global_container(_):
    return lambda: SETTINGS["schedule"][0]["gain"], lambda x: SETTINGS["schedule"][0].update(gain=x)


def variable_of_a_file(_):
    """As after `import config`."""
    config = sys.modules[__name__]
    return lambda: config.FILE_GAIN, functools.partial(setattr, config, "FILE_GAIN")


def attribute(layer):
    return lambda: layer.gain, functools.partial(setattr, layer, "gain")


def attribute_by_name(layer):
    name = "named_gain"
    return lambda: getattr(layer, name), functools.partial(setattr, layer, name)


def class_attribute(layer):
    kind = type(layer)
    return lambda: layer.common_gain, functools.partial(setattr, kind, "common_gain")


def attribute_of_a_weight(layer):
    weight = layer.qkv.bias
    return lambda: weight.gain, functools.partial(setattr, weight, "gain")


def options(layer):
    layer.options = Options()
    return lambda: layer.options.gain, functools.partial(setattr, layer.options, "gain")


def replaced_options(layer):
    def write(x):
        layer.settings = types.SimpleNamespace(gain=x)

    return lambda: layer.settings.gain, write


def slots(_):
    held = dataclasses.make_dataclass("Slotted", ["gain"], slots=True)(1.0)
    return lambda: held.gain, functools.partial(setattr, held, "gain")


def closure(_):
    gain = 1.0

    def write(x):
        nonlocal gain
        gain = x

    return lambda: gain, write


def replaced_closure(layer):
    def write(x):
        layer.schedule = lambda: x

    return lambda: layer.schedule(), write


def replaced_partial(layer):
    def write(x):
        layer.product = functools.partial(operator.mul, x)

    return lambda: layer.product(1.0), write


def keyword_of_a_partial(_):
    read = functools.partial(lambda gain: gain, gain=1.0)
    return read, lambda x: read.keywords.update(gain=x)


def attribute_of_a_function(_):
    def read():
        return read.gain

    return read, functools.partial(setattr, read, "gain")


def environment(_):
    return lambda: float(os.environ["DRAWN_GAIN"]), lambda x: os.environ.update(DRAWN_GAIN=str(x))


def variable_of_a_library(_):
    return lambda: F.drawn_gain, functools.partial(setattr, F, "drawn_gain")


def weak_reference(_):
    weak = weakref.ref(held := Options())
    return lambda: weak().gain, functools.partial(setattr, held, "gain")


def weak_proxy(_):
    proxy = weakref.proxy(held := Options())
    return lambda: proxy.gain, functools.partial(setattr, held, "gain")


def weak_method(_):
    weak = weakref.WeakMethod((held := Options()).read)
    return lambda: weak()(), functools.partial(setattr, held, "gain")


def weak_dictionary(layer):
    gains = weakref.WeakKeyDictionary()
    return lambda: gains[layer], functools.partial(gains.__setitem__, layer)


def buffer(layer):
    layer.register_buffer("gains", torch.ones((), device=layer.qkv.weight.device))
    return lambda: layer.gains.clone(), lambda x: layer.gains.data.fill_(x)


def array(_):
    gains = np.ones(3)
    return lambda: float(gains[1]), gains.fill


def thread_local(_):
    local = threading.local()
    return lambda: getattr(local, "gain", 1.0), functools.partial(setattr, local, "gain")


def context_variable(_):
    variable = contextvars.ContextVar("gain", default=1.0)
    return lambda: variable.get(), variable.set


SOURCES = (
    *(global_variable, global_container, variable_of_a_file, variable_of_a_library, environment),
    *(attribute, attribute_by_name, class_attribute, attribute_of_a_weight, buffer, array),
    *(options, replaced_options, slots, closure, replaced_closure, replaced_partial),
    *(keyword_of_a_partial, attribute_of_a_function, thread_local, context_variable),
    *(weak_reference, weak_proxy, weak_method, weak_dictionary),
)


# Sites


def in_the_model(net, read):
    net.steps.append(lambda x: x * read())


def in_a_layer(net, read):
    net.blocks[0].steps.append(lambda x: x * read())


def in_a_hook(net, read):
    net.blocks[0].register_forward_hook(lambda _module, _args, y: y * read())


def in_a_gradient_hook(net, read):
    def watch(x):
        if x.requires_grad:
            x.register_hook(lambda grad: grad * read())
        return x

    net.steps.append(watch)


def in_a_function(net, read):
    class Scale(torch.autograd.Function):
        @staticmethod
        def forward(ctx, x):
            ctx.gain = read()
            return x * ctx.gain

        @staticmethod
        def backward(ctx, grad):
            return grad * ctx.gain

    net.blocks[0].steps.append(lambda x: Scale.apply(x))


def in_the_backward_of_a_function(net, read):
    class ScaleGradient(torch.autograd.Function):
        @staticmethod
        def forward(ctx, x):
            return x.clone()

        @staticmethod
        def backward(ctx, grad):
            return grad * read()

    net.steps.append(ScaleGradient.apply)


class Times(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, gain):
        ctx.gain = gain
        return x * gain

    @staticmethod
    def backward(ctx, grad):
        return grad * ctx.gain, None


def as_argument_of_a_function(net, read):
    net.blocks[0].steps.append(lambda x: Times.apply(x, read()))


SITES = (
    *(in_the_model, in_a_layer, in_a_hook, in_a_gradient_hook),
    *(in_a_function, in_the_backward_of_a_function, as_argument_of_a_function),
)


# Edits of the structure


def toggling(begin):
    """Enters and leaves the contexts that `begin` returns for a number, which grows each time."""
    for gain in itertools.count(1.25, 0.25):
        with begin(gain):
            yield
        yield


def forward_hook(net):
    register = net.blocks[1].register_forward_hook
    return toggling(lambda gain: register(lambda _module, _args, y: y / gain))


def replaced_hook(net):
    """The model always has as many hooks, with the same code."""
    for gain in itertools.count(1.25, 0.25):
        with net.last.register_forward_pre_hook(lambda _, args, gain=gain: args[0] / gain):
            yield


def backward_hook(net):
    register = net.last.register_full_backward_hook
    scaled = lambda grads, gain: tuple(x if x is None else x * gain for x in grads)  # noqa: E731
    return toggling(lambda gain: register(lambda _module, grads, _: scaled(grads, gain)))


def hook_of_a_weight(net):
    return toggling(lambda gain: net.last.bias.register_hook(lambda grad: grad * gain))


def hook_of_all_modules(_):
    def hook(module, _args, y):
        return y.sin() if isinstance(module, Layer) else None

    return toggling(lambda _: nn.modules.module.register_module_forward_hook(hook))


class Lora(nn.Module):
    def __init__(self, layer, network):
        super().__init__()
        self.down = nn.Linear(layer.in_features, 2, bias=False)
        self.up = nn.Linear(2, layer.out_features, bias=False)
        self.original = layer.forward
        self.network = weakref.ref(network)

    def forward(self, x):
        return self.original(x) + self.network().gain * self.up(self.down(x))


def lora_beside_the_model(net):
    """As in ai-toolkit, it replaces `forward`, and has a weak reference to its multiplier."""
    network = Options()
    for layer in net.blocks[0].qkv, net.last:
        lora = Lora(layer, network).to(net.device)
        layer.forward = lora.forward
        FURTHER_MODULES.append(lora)
    for network.gain in itertools.cycle([1.0, 0.0, 2.0]):
        yield


class WithLora(nn.Module):
    def __init__(self, base):
        super().__init__()
        self.base = base.requires_grad_(False)
        self.lora = nn.Sequential(nn.Linear(WIDTH, 2), nn.Linear(2, WIDTH))
        self.is_active = True

    def forward(self, x):
        return self.base(x) + self.lora(x) if self.is_active else self.base(x)


def lora_in_the_model(net):
    """As in PEFT."""
    layer = net.blocks[0].out = WithLora(net.blocks[0].out).to(net.device)
    for layer.is_active in itertools.cycle([True, False]):
        yield


def replaced_module(net):
    while True:
        net.blocks[1].out = nn.Linear(WIDTH, WIDTH).to(net.device)
        yield


def replaced_activation(net):
    for net.activation in itertools.cycle([nn.Tanh(), nn.LeakyReLU(0.5), nn.LeakyReLU(0.1)]):
        yield


def replaced_function(net):
    for function in itertools.cycle([torch.sin, torch.tanh, F.silu, F.softsign]):
        net.function = function
        yield


def further_layer(net):
    while True:
        net.blocks.append(Layer().to(net.device))
        yield
        del net.blocks[-1]
        yield


def reordered_layers(net):
    while True:
        net.blocks[0], net.blocks[1] = net.blocks[1], net.blocks[0]
        yield


def other_class(net):
    class Halved(Layer):
        def forward(self, x):
            return super().forward(x) / 2

    for net.blocks[1].__class__ in itertools.cycle([Halved, Layer]):
        yield


class Bounded(nn.Module):
    def forward(self, weight):
        return (3 * weight).tanh()


def parametrization(net):
    layer = net.blocks[1].qkv
    while True:
        parametrize.register_parametrization(layer, "weight", Bounded())
        yield
        parametrize.remove_parametrizations(layer, "weight", leave_parametrized=False)
        yield


def patching(owner, name):
    def patch(gain):
        original = getattr(owner, name)
        return mock.patch.object(owner, name, lambda *args, **kw: original(*args, **kw) / gain)

    return toggling(patch)


def patched_class_of_a_library(_):
    return patching(nn.Linear, "forward")


def patched_function_of_a_library(_):
    return patching(F, "dropout")


def patched_class_of_the_script(_):
    return patching(Block, "forward")


def patched_instance(net):
    return patching(net.blocks[1], "forward")


def toggled_checkpoints(net):
    kinds = False if net.reentrant is None else None, net.reentrant
    for net.reentrant in itertools.cycle(kinds):
        yield


def eval_mode(net):
    for is_training in itertools.cycle([False, True]):
        net.train(is_training)
        yield


def freezing(net):
    for is_trainable in itertools.cycle([False, True]):
        net.blocks[0].qkv.requires_grad_(is_trainable)
        net.last.weight.requires_grad_(is_trainable)
        yield


# Edits of the weights


def write_through_data(net):
    while True:
        net.last.weight.data.mul_(0.8)
        net.blocks[0].qkv.bias.data[5] += 1
        yield


def new_data(net):
    while True:
        net.first.weight.data = net.first.weight.data.flip(0)
        yield


def new_parameter(net):
    while True:
        net.first.bias = nn.Parameter(torch.randn_like(net.first.bias))
        yield


def tied_weights(net):
    while True:
        net.first.weight = net.last.weight
        yield
        net.first.weight = nn.Parameter(net.last.weight.detach().clone())
        yield


def loaded_checkpoint(net):
    torch.save(net.state_dict(), file := io.BytesIO())
    while True:
        yield
        net.load_state_dict(torch.load(io.BytesIO(file.getvalue())), strict=False)


def moved_and_back(net):
    device = net.device
    while True:
        net.cpu().double().float().to(device)
        yield


def copy_of(net):
    """Returns a frozen copy, without the loss that the last call has left in the model."""
    vars(net).pop("balance", None)
    copied = copy.deepcopy(net).requires_grad_(False)
    # Removing a parametrization changes the layer's class, which the copy must therefore not share.
    for layer in filter(parametrize.is_parametrized, copied.modules()):
        kind = type(layer)
        layer.__class__ = type(kind.__name__, kind.__bases__, dict(vars(kind)))
    return copied


OF_STRUCTURE = (
    *(forward_hook, replaced_hook, backward_hook, hook_of_a_weight, hook_of_all_modules),
    *(lora_beside_the_model, lora_in_the_model, replaced_module, replaced_activation),
    *(replaced_function, further_layer, reordered_layers, other_class, parametrization),
    *(patched_class_of_a_library, patched_function_of_a_library, patched_class_of_the_script),
    *(patched_instance, toggled_checkpoints, eval_mode, freezing),
)
OF_WEIGHTS = (
    *(write_through_data, new_data, new_parameter, tied_weights, loaded_checkpoint),
    moved_and_back,
)


# Stores. Each returns a function that reads its value, which is None at first, and one that writes.


def in_slots():
    held = dataclasses.make_dataclass("Slotted", ["value"], slots=True)(None)
    return lambda: held.value, functools.partial(setattr, held, "value")


def in_a_class():
    kind = type("Shared", (), {"value": None})
    return lambda: kind.value, functools.partial(setattr, kind, "value")


def in_a_closure():
    value = None

    def write(x):
        nonlocal value
        value = x

    return lambda: value, write


def in_a_cache():
    cached = functools.cache(lambda: [None])
    return lambda: cached()[0], lambda x: cached().insert(0, x)


def in_a_default():
    def history(values=collections.deque([None], 2)):  # noqa: B006
        return values

    return lambda: history()[-1], lambda x: history().append(x)


def in_a_generator():
    def keep(value=None):
        while True:
            sent = yield value
            value = value if sent is None else sent

    next(keeper := keep())
    return lambda: next(keeper), keeper.send


STORES = in_slots, in_a_class, in_a_closure, in_a_cache, in_a_default, in_a_generator


# Uses. Each takes the functions of a store and the model's device, and returns a step. A step saves
# the same tensors in each call, since a checkpoint may repeat it.


def counter(read, write, _):
    def step(x):
        write((read() or 0) + 1)
        return x + read() % 5 / 10

    return step


def iterator(read, write, _):
    write(itertools.cycle([0.1, -0.2, 0.3, 0.0, -0.1]))
    return lambda x: x + next(read())


def own_stream(read, write, device):
    write(torch.Generator().manual_seed(5))
    return lambda x: x + torch.rand(x.shape, generator=read(), dtype=torch.float32).to(device)


def statistic(read, write, _):
    """As a step cache does, it reads a number from the activations."""

    def step(x):
        earlier = read() or 0
        write(x.detach().float().abs().mean().item())
        return x + earlier / 4

    return step


def running_mean(read, write, device):
    write(torch.zeros(WIDTH, device=device))

    def step(x):
        read().lerp_(x.detach().float().mean((0, 1)), 0.5)
        return x - read()

    return step


def residual(read, write, _):
    """It keeps all tokens for the next call, which may have another length."""

    def step(x):
        earlier = read()
        write(x.detach() / 4)
        if earlier is None:
            return x
        return x + (earlier if earlier.shape == x.shape else earlier[:, -2:].mean(1, keepdim=True))

    return step


def table(read, write, device):
    """The first call of each length computes it, with a product at which a split can begin."""

    @functools.lru_cache(2)
    def of_length(tokens):
        angles = torch.arange(tokens, device=device).float()[None, :, None] / 100
        return F.linear(angles, torch.linspace(0, 1, WIDTH, device=device).float()[:, None]).sin()

    write(of_length)
    return lambda x: x + read()(x.shape[1])


def outer_weight(read, write, device):
    write(nn.Linear(WIDTH, WIDTH).to(device))
    FURTHER_MODULES.append(read())
    return lambda x: x + read()(x)


USES = counter, iterator, own_stream, statistic, running_mean, residual, table, outer_weight


def in_model(net, step):
    net.steps.append(step)


def in_layer(net, step):
    net.blocks[0].steps.append(step)


def in_hook(net, step):
    net.last.register_forward_pre_hook(lambda _, args: step(*args))


PLACES = in_model, in_layer, in_hook


# Surroundings. Each patch and mode counts its effects, which must be as many as in the plain run.


def scaled(y):
    count("effects")
    return y * 0.8


def scaling(owner, name):
    original = getattr(owner, name)
    return mock.patch.object(owner, name, lambda *args, **kw: scaled(original(*args, **kw)))


def patch_of_attention():
    return scaling(F, "scaled_dot_product_attention")


def patch_of_a_python_function():
    return scaling(F, "layer_norm")


def patch_of_a_method():
    return scaling(torch.Tensor, "tanh")


def patch_below_a_function():
    return scaling(torch, "layer_norm")


def method_below_a_function():
    return scaling(torch.Tensor, "sigmoid")


class ScalingFunctions(TorchFunctionMode):
    def __torch_function__(self, func, types, args=(), kwargs=None):
        y = func(*args, **kwargs or {})
        return scaled(y) if func in (F.linear, F.scaled_dot_product_attention) else y


class ScalingOperators(TorchDispatchMode):
    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        y = func(*args, **kwargs or {})
        return scaled(y) if func is torch.ops.aten.tanh.default else y


def function_mode():
    return ScalingFunctions()


def dispatch_mode():
    return ScalingOperators()


def saving_on_the_host():
    return save_on_cpu()


def saving_copies():
    return saved_tensors_hooks(lambda x: x.detach().clone(), lambda x: x)


def lossy_saving():
    def pack(x):
        is_activation = x.is_floating_point() and x.shape[-1:] == (WIDTH,)
        return x.detach() * 0.9 if is_activation else x.detach()

    return saved_tensors_hooks(pack, lambda x: x)


@contextlib.contextmanager
def setting(read, write, value):
    earlier = read()
    write(value)
    try:
        yield
    finally:
        write(earlier)


def determinism():
    read = torch.are_deterministic_algorithms_enabled
    return setting(read, torch.use_deterministic_algorithms, True)


def default_dtype():
    return setting(torch.get_default_dtype, torch.set_default_dtype, torch.float64)


def default_device():
    return torch.device("cpu")


def math_attention():
    return sdpa_kernel(SDPBackend.MATH)


def anomaly_detection():
    return torch.autograd.set_detect_anomaly(True)


# A call that begins under one of these runs whole. An operator then runs in the script alone.
AGAINST_CALLS = dispatch_mode, lossy_saving
AGAINST_OPERATORS = *AGAINST_CALLS, patch_below_a_function, method_below_a_function
SURROUNDINGS = (
    *(patch_of_attention, patch_of_a_python_function, patch_of_a_method, function_mode),
    *(saving_on_the_host, saving_copies, *AGAINST_OPERATORS),
    *(determinism, default_dtype, default_device, math_attention, anomaly_detection),
)


def extents_of(surrounding):
    """Returns what a script may put into this block."""
    if surrounding in (default_dtype, math_attention):
        # Other code would draw float64 inputs, or a checkpoint would repeat another kernel.
        return ("a layer", "the script") if surrounding is math_attention else ("a layer",)
    return "a layer", "some calls", *["the script"] * (surrounding not in AGAINST_CALLS)
