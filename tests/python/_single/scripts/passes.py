"""Backward passes of every kind: with checkpoints, hooks, dropout and second derivatives."""

import contextvars
import functools
import random
import threading

import common
import torch
import torch.nn.functional as F
from common import DEVICE, gradients, note
from torch import nn
from torch.utils import checkpoint as checkpoints

TOKENS = common.TOKENS + 1


def randn(*shape):
    return torch.randn(*shape).to(DEVICE)


def inputs():
    return randn(2, TOKENS, 8), randn(2, 4)


class Swish(torch.autograd.Function):
    """Its backward method is not linear, so a shard's share of a gradient would not do."""

    @staticmethod
    def forward(ctx, x, gain):
        ctx.save_for_backward(x, gain)
        return gain * x * x.sigmoid()

    @staticmethod
    def backward(ctx, grad):
        x, gain = ctx.saved_tensors
        grad = grad.clamp(-1e-5, 1e-5)
        s = x.sigmoid()
        return grad * gain * s * (1 + x * (1 - s)), (grad * x * s).sum((0, 1))


swish = Swish.apply  # Libraries keep such aliases.


class Block(nn.Module):
    def __init__(self, features):
        super().__init__()
        self.features = features
        self.norm, self.qkv, self.out = nn.LayerNorm(16), nn.Linear(16, 48), nn.Linear(16, 16)
        self.up, self.down, self.gate = nn.Linear(16, 32), nn.Linear(32, 16), nn.Linear(8, 16)
        self.gain = nn.Parameter(torch.ones(32))
        self.calls = 0

    def forward(self, x, condition):
        if "no attention" not in self.features:
            q, k, v = self.qkv(self.norm(x)).unflatten(-1, (3, 2, 8)).permute(2, 0, 3, 1, 4)
            heads = F.scaled_dot_product_attention(q, k, v, is_causal=True)
            x = x + self.gate(condition)[:, None] * self.out(heads.transpose(1, 2).flatten(2))
        h = self.up(x)
        h = swish(h, self.gain) if "function" in self.features else F.gelu(h)
        if "dropout" in self.features:
            h = F.dropout(h, 0.2) * (1 + 0.1 * torch.rand(32, device=h.device) + random.random())
        if "pooled" in self.features:  # A whole value leaves the split, and comes back.
            condition = (condition + x.mean(1)[:, :8].cpu().tanh().to(x.device)).sin()
        x = x + self.down(h)
        self.calls += 1  # A recomputation that stops early does not come here.
        return x, condition


class OwnCheckpoint(torch.autograd.Function):
    """A trainer's own checkpoint, which keeps its inputs on the host."""

    @staticmethod
    def forward(ctx, function, *inputs):
        ctx.function = function
        ctx.inputs = [x.detach().to("cpu", copy=True) for x in inputs]
        return function(*inputs)

    @staticmethod
    def backward(ctx, *grads):
        inputs = [x.to(DEVICE).requires_grad_() for x in ctx.inputs]
        with torch.enable_grad():
            outputs = ctx.function(*inputs)
        torch.autograd.backward(outputs, grads)
        return None, *(x.grad for x in inputs)


def saving_products():
    return checkpoints.create_selective_checkpoint_contexts([torch.ops.aten.addmm.default])


def directly(function, *inputs):
    return function(*inputs)


def offloading(function, *inputs):
    with torch.autograd.graph.save_on_cpu():
        return function(*inputs)


non_reentrant = functools.partial(checkpoints.checkpoint, use_reentrant=False)
reentrant = functools.partial(checkpoints.checkpoint, use_reentrant=True)
CHECKPOINTS = {
    "no_checkpoint": directly,
    "non_reentrant": non_reentrant,
    "reentrant": reentrant,
    "selective": functools.partial(non_reentrant, context_fn=saving_products),
    "nested": functools.partial(non_reentrant, non_reentrant),
    "nested_reentrant": functools.partial(reentrant, reentrant),
    "mixed": functools.partial(reentrant, non_reentrant),
    "offloaded": offloading,
    "offloaded_inputs": functools.partial(offloading, non_reentrant),
    "unknown": OwnCheckpoint.apply,
}


class Model(nn.Module):
    def __init__(self, *features, checkpoint=directly):
        super().__init__()
        self.first, self.last, self.time = nn.Linear(8, 16), nn.Linear(16, 8), nn.Linear(4, 8)
        self.blocks = nn.ModuleList(Block(features) for _ in range(2))
        self.checkpoint = checkpoint
        self.to(DEVICE)

    def forward(self, x, time):
        x, condition = self.first(x), self.time(time)
        for block in self.blocks:
            x, condition = self.checkpoint(block, x, condition)
        return self.last(x), condition


def step(*features, checkpoint):
    model = Model(*features, checkpoint=checkpoint)
    x, time = inputs()
    y, condition = model(x.requires_grad_(), time)
    (y.square().mean() + condition.mean()).backward()
    return gradients(model) | {"y": y, "x": x.grad, "calls": torch.tensor(model.blocks[0].calls)}


def inference():
    model = Model("pooled")
    with torch.no_grad():
        first, _ = model(*inputs())
    with torch.inference_mode():
        second, condition = model(*inputs())
    return {"first": first, "second": second, "condition": condition}


def several_passes(checkpoint):
    """It has an unused call, two calls before one pass, a kept graph and a pass for one weight."""
    model = Model("pooled", checkpoint=checkpoint)
    unused, _ = model(*inputs())
    loss = model(*inputs())[0].square().mean() + model(*inputs())[1].sum()
    (some,) = torch.autograd.grad(loss, model.blocks[1].up.weight, retain_graph=True)
    loss.backward(retain_graph=True, inputs=[model.first.weight])
    loss.backward()
    return gradients(model) | {"unused": unused, "some": some}


def grad_of_hidden_state():
    """A guided sampler asks for the gradients of its input and of a sharded tensor."""
    model = Model(checkpoint=non_reentrant)
    hidden = []
    model.blocks[0].register_forward_hook(lambda _module, _inputs, y: hidden.append(y[0]))
    x, time = inputs()
    y, _ = model(x.requires_grad_(), time)
    of_input, of_hidden = torch.autograd.grad(y, [x, hidden[0]], randn(*y.shape))
    assert not gradients(model)
    return {"input": of_input, "hidden": of_hidden}


def gradient_penalty():
    """PyTorch's fused attention has no second derivative."""
    model = Model("no attention", "pooled")
    x, time = inputs()
    y, condition = model(x.requires_grad_(), time)
    (slope,) = torch.autograd.grad(y.square().sum() + condition.sum(), x, create_graph=True)
    slope.square().mean().backward()
    return gradients(model) | {"slope": slope, "x": x.grad}


def hessian_times_vector():
    model = Model("no attention")
    weights = [model.first.weight, model.blocks[1].up.weight]
    grads = torch.autograd.grad(model(*inputs())[0].square().mean(), weights, create_graph=True)
    products = torch.autograd.grad(grads, weights, [randn(*x.shape) for x in weights])
    return dict(zip("ab", products, strict=True))


def variables_of_the_thread():
    """On a GPU, autograd's own thread runs the hooks, and does not see these values."""
    model = Model("no attention")
    local = threading.local()
    local.gain = 2
    variable = contextvars.ContextVar("gain", default=1)
    variable.set(3)

    def scale(grad):
        return grad * getattr(local, "gain", 1) * variable.get()

    model.first.weight.register_hook(scale)
    model.blocks[1].up.register_forward_hook(lambda *x: x[2].register_hook(scale) and None)
    model(*inputs())[0].square().mean().backward()
    return gradients(model)


def transforms_of_a_hidden_state():
    model = Model("no attention")
    seen = []
    model.blocks[1].up.register_forward_hook(lambda *x: seen.append(x[2]))
    model(*inputs())
    (hidden,) = seen
    slope = torch.func.grad(lambda x: x.sin().sum())(hidden)
    slope.square().mean().backward()
    stored = nn.Parameter(torch.zeros(0, device=DEVICE))
    stored.data = hidden.detach()
    return gradients(model) | {"slope": slope, "stored": stored}


class Given(common.Denoiser):
    """Runs `function(model, x)` after its first layer."""

    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(self, self.first(x))


def step_of(function):
    model = Given(function)
    model(common.clip()).square().mean().backward()
    return gradients(model)


def history_in_a_closure():
    def function(model, x):
        first, second = (block.out for block in model.blocks)
        captured = model.blocks[0].norm(x.detach()).tanh()
        return checkpoints.checkpoint(lambda h: second(first(h) + captured), x, use_reentrant=True)

    return step_of(function)


def grad_in_a_checkpoint():
    def function(model, x):
        def forces(h):
            energy = model.blocks[0].out(h).tanh().sum()
            return model.last(torch.autograd.grad(energy, h, create_graph=True)[0])

        return checkpoints.checkpoint(forces, x, use_reentrant=False)

    return step_of(function)


def write_under_vmap():
    return step_of(lambda _, x: x + torch.vmap(lambda y: (2 * y).relu_())(randn(16)))


def tensor_hooks():
    model = Model()
    seen = {}

    def clip(grad):
        seen["norm"] = grad.norm()
        return grad.clamp(-1e-5, 1e-5)

    def on_output(_module, _inputs, y):
        y.retain_grad()
        y.register_hook(clip)
        y.register_hook(lambda grad: 100 * grad).remove()
        seen["y"] = y

    model.blocks[0].out.register_forward_hook(on_output)
    model.first.weight.register_hook(lambda grad: seen.update(weight=grad.clone()))
    y, _ = model(*inputs())
    (y.square().mean() + seen["y"].square().mean()).backward()  # The loss reads a kept tensor.
    return gradients(model) | seen | {"retained": seen["y"].grad}


def module_hooks():
    model = Model(checkpoint=non_reentrant)
    seen = {}

    def after(_module, of_inputs, of_outputs):
        seen["sum"] = of_outputs[0].sum(1)
        return (of_inputs[0].clamp(-1e-5, 1e-5),)

    first, second = model.blocks
    first.up.register_forward_pre_hook(lambda _module, x: (x[0].roll(1, 1),))
    first.down.register_full_backward_pre_hook(lambda _module, grads: (grads[0].flip(1),))
    second.up.register_full_backward_hook(after)
    model(*inputs())[0].square().mean().backward()
    return gradients(model) | seen


def with_layer(function):
    """Returns a model in which `function` follows the first block's attention."""
    model = Model()
    model.blocks[0].out.register_forward_hook(lambda _module, _inputs, y: function(y))
    return model


def trained(model):
    y, _ = model(*inputs())
    y.square().mean().backward()
    return gradients(model) | {"y": y}


def output_that_the_model_uses():
    """Its gradient also comes from the model's later layers."""

    class WithLoss(Model):
        def forward(self, *inputs):
            y, _ = super().forward(*inputs)
            first = y[:, 0]
            return y, first, y.square().mean() + first.sin().sum()

    model = WithLoss()
    y, first, loss = model(*inputs())
    y.retain_grad()
    y.register_hook(lambda grad: 0.1 * grad)
    (of_first,) = torch.autograd.grad(loss + first.mean(), first, retain_graph=True)
    (loss + y.mean()).backward()
    return gradients(model) | {"y": y.grad, "first": of_first}


def unused_input():
    unused = []
    y, _ = with_layer(lambda y: unused.append(y.sin()))(*inputs())
    (grad,) = torch.autograd.grad(y.sum(), unused, materialize_grads=True)
    return {"grad": grad}


def conjugate_table():
    """A large table and its conjugate have the same memory."""
    table = torch.polar(torch.ones(2, TOKENS, 8, 8), torch.randn(2, TOKENS, 8, 8)).to(DEVICE)

    def rotate(y):
        pairs = torch.view_as_complex(y.unflatten(-1, (8, 2)))[..., None]
        return torch.view_as_real(((pairs * table).square() * table.conj()).mean(-1)).flatten(2)

    return trained(with_layer(functools.partial(non_reentrant, rotate)))


def comparisons():
    """A router of experts compares and prints sharded tensors."""

    def route(y):
        experts = y.argmax(-1, keepdim=True)
        print(f"{experts[:, :, 0]}")
        return y * (experts == 3) + 2 * y * (experts != 3)

    return trained(with_layer(route))


def hook_on_node():
    def add_hook(y):
        y.grad_fn.register_prehook(lambda grads: (grads[0].clamp(-1e-5, 1e-5),))

    with common.noting_error():
        trained(with_layer(add_hook))
    return {}


def old_module_hook():
    model = Model()
    seen = {}
    model.first.register_backward_hook(lambda _module, _, grads: seen.update(norm=grads[0].norm()))
    return trained(model) | seen


def large_dropout():
    """The ranks draw other masks than the plain run, so it returns only their properties."""

    class Dropping(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = nn.ModuleList(
                nn.Sequential(nn.Linear(8, 2048), nn.Sigmoid()) for _ in range(2)
            )

        def forward(self, x):
            def branch(layer, x):
                return F.dropout(layer(x), 0.25)

            return [non_reentrant(branch, layer, x) for layer in self.layers]

    model = Dropping().to(DEVICE)
    x = randn(1, 2048, 8)
    outputs = model(x)
    sum(y.sum() for y in outputs).backward()
    first, second = (y.detach()[0].ne(0).float() for y in outputs)
    shares = [first.mean(), (first * second).mean(), (first[:1024] * first[1024:]).mean()]
    note("kept shares", [x.item() for x in shares])
    layer = model.layers[0]
    (expected,) = torch.autograd.grad((layer(x) * first / 0.75).sum(), layer[0].bias)
    torch.testing.assert_close(layer[0].bias.grad, expected, rtol=1e-4, atol=0)
    torch.manual_seed(1)
    return {}


def shared_memory():
    """Plain and sharded tensors share memory, and the script catches an operator's error."""
    model = Model()
    kept = {}
    buffer = torch.zeros(2, TOKENS, 16, device=DEVICE)

    def on_output(_module, _inputs, y):
        buffer[:, 1:] += y[:, :-1]
        try:
            y.view(7, 13)
        except RuntimeError:
            y[:, :5] = 1
        if DEVICE == "cpu":
            y.numpy()[:, -3:] = 2
        return y + buffer + kept.get("output", buffer)[..., :1]

    model.blocks[0].out.register_forward_hook(on_output)
    model.last.register_forward_hook(lambda _module, _inputs, y: kept.update(output=y))
    with torch.no_grad():
        model(*inputs())[0].mul_(3)
        return {"y": model(*inputs())[0], "buffer": buffer}


def write_to_weights(checkpoint):
    """PyTorch misses a write through `.data`, so its backward pass uses the new values."""
    model = Model(checkpoint=checkpoint)
    y, _ = model(*inputs())
    model.last.weight.data.mul_(2)
    model.blocks[1].up.weight.data[0].neg_()
    y.square().mean().backward()
    return gradients(model)


def new_data_of_a_weight():
    """The plain run's backward pass reads the new tensor, since a norm saves the weight itself."""
    model = Model()
    y, _ = model(*inputs())
    model.blocks[1].norm.weight.data = 2 * model.blocks[1].norm.weight.data
    with common.noting_error():
        y.square().mean().backward()
    return {}


def write_in_hook():
    """As in block swapping, the write comes in the middle of the backward pass."""
    model = Model()

    def write(_grad):
        model.blocks[0].down.weight.data.mul_(3)

    model.blocks[1].up.weight.register_hook(write)
    model(*inputs())[0].square().mean().backward()
    return gradients(model)


def write_to_input():
    """The helpers have saved shards of it, so the pass must refuse."""
    x, time = inputs()
    y, _ = Model()(x, time)
    x.data.mul_(2)
    with common.noting_error():
        y.square().mean().backward()
    return {}


def cases():
    found = {}
    for name, checkpoint in CHECKPOINTS.items():
        # The unknown one does not restore the random streams.
        features = ["pooled"] if name == "unknown" else ["pooled", "dropout"]
        found[name] = functools.partial(step, *features, checkpoint=checkpoint)
        found[f"function_{name}"] = functools.partial(step, "function", checkpoint=checkpoint)
        for function in several_passes, write_to_weights:
            found[f"{function.__name__}_{name}"] = functools.partial(function, checkpoint)
    return globals() | found
