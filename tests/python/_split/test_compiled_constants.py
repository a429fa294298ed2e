"""The ranks compare the numbers in their graphs, although the graphs' texts may differ."""

import inspect
import math
import os

import pytest
import torch
import torch.distributed as dist
from support.gpus import join
from support.split.jobs import WIDTH, Job, compare, error
from support.split.mistakes import HIDDEN, hidden
from support.split.variable import set_variable
from support.versions import needs
from torch import nn
from torch.utils.checkpoint import checkpoint

import seqsync.torch

flex = pytest.importorskip("torch.nn.attention.flex_attention", reason="needs torch 2.5")

pytestmark = [pytest.mark.slow, needs("torch", "2.12", "capturing sharded tensors")]


class Layer(nn.Module):
    def __init__(self, body):
        super().__init__()
        self.linear = nn.Linear(WIDTH, WIDTH)
        self.register_buffer("table", torch.linspace(1, 2, 8))
        self.body = body
        self.gain = 1.5
        self.index = 2

    def forward(self, x, mask):
        return x + self.body(self, self.linear(x), mask)


class Stack(nn.Module):
    def __init__(self, body):
        super().__init__()
        self.layers = nn.ModuleList([Layer(body)])

    def forward(self, x):
        for layer in self.layers:
            x = layer(x, torch.ones(x.shape[1], device=x.device))
        return x


def compiled(job, body, backend="eager", has_symbols=False):
    torch.compiler.reset()
    net = Stack(body)
    if backend:
        net.layers[0].compile(backend=backend)
    if has_symbols and job.rank == 1:
        call_whole(net, job)
    return net


def call_whole(net, job):
    """Dynamo then takes symbols for the sizes and the attributes, on this rank alone."""
    (layer,) = net.layers
    layer.to(job.device)
    for tokens, layer.gain, layer.index in (20, 1.25, 3), (24, 1.5, 2):
        x = torch.ones(1, tokens, WIDTH, device=job.device)
        layer(x, torch.ones(tokens, device=job.device))


# Each body reads a value of its rank in its last line.


def number(layer, x, mask):
    return x * (1 + dist.get_rank())


def after_a_graph_break(layer, x, mask):
    torch._dynamo.graph_break()
    return x * (1 + dist.get_rank())


def option(layer, x, mask):
    return nn.functional.gelu(x, approximate=("none", "tanh")[dist.get_rank()])


def choice_of_operator(layer, x, mask):
    return x.tanh() if dist.get_rank() else x.sin()


def further_operator(layer, x, mask):
    return x.tanh() if dist.get_rank() else x


def plain_tensor(layer, x, mask):
    return x * torch.tensor([1.0 + dist.get_rank()], device=x.device)


def write_to_a_view(layer, x, mask):
    gains = torch.ones(WIDTH, device=x.device)
    return (gains[:4].fill_(dist.get_rank()), x * gains)[1]


def formula_of_a_size(layer, x, mask):
    return x / math.sqrt(x.shape[1] + dist.get_rank())


def in_a_checkpoint(layer, x, mask):
    return checkpoint(lambda y: y.sin() * (1 + dist.get_rank()), x, use_reentrant=False)


class OwnGradient(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.sin()

    @staticmethod
    def backward(ctx, grad):
        return grad * (1 + dist.get_rank())


def in_a_backward_pass(layer, x, mask):
    return OwnGradient.apply(x)


def attend(x, score_mod):
    q = x.detach()[:, None]  # CPUs have no backward pass
    return x * flex.flex_attention(q, q, q, score_mod)[:, 0]


def in_a_score_mod(layer, x, mask):
    return attend(x, lambda score, *_: score * (1 + dist.get_rank()))


@torch.compiler.assume_constant_result
def own_table():
    return torch.full([WIDTH], 1.0 + dist.get_rank())


def constant_tensor(layer, x, mask):
    return x * own_table()


def last_line(function):
    lines, first = inspect.getsourcelines(function)
    return f"{__file__}:{first + len(lines) - 1},"


def assert_refused(body, backend="eager", has_symbols=False, device="cpu"):
    job = Job("DDP", device)
    model = job.wrap(lambda: compiled(job, body, backend, has_symbols))
    with pytest.raises(seqsync.UnsupportedError, match="the ranks give different values") as caught:
        error(model(job.batch(40)), 1).backward()
    if body is not constant_tensor:  # the graph gets it as a whole, as it gets its arguments
        source = OwnGradient.backward if body is in_a_backward_pass else body
        assert last_line(source) in str(caught.value)


def refuse(body, options, tile_tokens=None):
    if tile_tokens:
        os.environ["SEQSYNC_TILE_TOKENS"] = str(tile_tokens)
    set_variable(2)
    assert_refused(body, **options)


OTHER_BODIES = (
    *(
        after_a_graph_break,
        option,
        choice_of_operator,
        further_operator,
        plain_tensor,
        write_to_a_view,
    ),
    *(formula_of_a_size, in_a_checkpoint, in_a_backward_pass, in_a_score_mod, constant_tensor),
)


def test_a_number_of_each_rank_is_refused(launch):
    launch(refuse, number, {})


def test_it_is_refused_in_tiles(launch):
    launch(refuse, number, {"backend": None}, 8)


@pytest.mark.prerelease
def test_it_is_refused_in_flex_attention_without_a_compiler(launch):
    launch(refuse, in_a_score_mod, {"backend": None})


@pytest.mark.cases(prerelease=["after_a_graph_break", "in_a_score_mod"])
@pytest.mark.thorough
@pytest.mark.parametrize("body", OTHER_BODIES)
def test_any_constant_of_each_rank_is_refused(launch, body):
    launch(refuse, body, {})


@pytest.mark.cases(prerelease=["choice_of_operator", "formula_of_a_size"])
@pytest.mark.thorough
@pytest.mark.parametrize("body", [choice_of_operator, formula_of_a_size, in_a_checkpoint])
def test_it_is_refused_where_one_rank_has_symbols(launch, body):
    launch(refuse, body, {"has_symbols": True})


def change_before_a_replay():
    set_variable(2)
    job = Job("DDP")
    model = job.wrap(lambda: compiled(job, lambda _, x, mask: x * read_hidden_gain()))
    HIDDEN["gain"] = 1.0
    loss = job.gathered(error(model(job.batch(40)), 1))
    HIDDEN["gain"] = 1.001
    with pytest.raises(seqsync.UnsupportedError, match="a repeat .* other values to mul at"):
        loss.backward()


@torch.compiler.disable
def read_hidden_gain():
    return hidden()["gain"]


@pytest.mark.prerelease
def test_a_number_that_changes_before_a_replay_is_refused(launch):
    launch(change_before_a_replay)


# These are right, although the ranks' graphs differ.


def with_sizes_and_attributes(layer, x, mask):
    tokens = mask.shape[0]
    positions = torch.arange(tokens, device=x.device)[:, None] / max(tokens, 1.5)
    heads = x.view(*x.shape[:-1], 2, -1) * tokens**-0.5 * layer.gain
    return heads.reshape(x.shape) * layer.table[layer.index] + positions[: tokens // 2 * 2 + 1]


class Scale(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, gain):
        ctx.gain = gain / x.shape[1]
        return x * ctx.gain

    @staticmethod
    def backward(ctx, grad):
        return grad * ctx.gain, None


def with_bodies(layer, x, mask):
    x = checkpoint(with_sizes_and_attributes, layer, x, mask, use_reentrant=False)
    return x + Scale.apply(x, layer.gain)


def with_a_score_mod(layer, x, mask):
    tokens = x.shape[1]
    return attend(x, lambda score, b, h, i, j: score + (i - j) / tokens)


def with_a_condition(layer, x, mask):
    gains = torch.cond(x.shape[1] > 8, lambda y: y.sin() * 2, lambda y: y.cos(), (layer.table,))
    return x * gains[0] * 3


def with_a_statistic_of_one_rank(layer, x, mask):
    if dist.get_rank() == 0:
        layer.norm = layer.linear.weight.detach().norm() * layer.table[0]
    return x.tanh()


def with_devices(layer, x, mask):
    index = x.device.index
    gains = torch.ones(WIDTH, device=index) + torch.ones(WIDTH).to(index)
    return x.to(f"cuda:{index}") * gains.cuda(index) * torch.tensor(2.0, device=x.device)


def loop_of(body):
    def loop(job):
        model = job.wrap(lambda: compiled(job, body, has_symbols=True))
        # The collective causes a replay, in which rank 0 has symbols for the first time.
        job.train(model, lambda x, _: job.gathered(error(model(x), 1)), steps=2)

    loop.__name__ = body.__name__
    return loop


def compare_body(body):
    lines, _ = compare(2, [("DDP", loop_of(body))])
    assert dist.get_rank() or any("splits Stack" in line for line in lines)


@pytest.mark.prerelease
def test_a_rank_may_have_symbols_where_another_has_numbers(launch):
    launch(compare_body, with_sizes_and_attributes)


@pytest.mark.cases(prerelease=["with_bodies", "with_a_score_mod", "with_a_statistic_of_one_rank"])
@pytest.mark.thorough
@pytest.mark.parametrize(
    "body", [with_bodies, with_a_score_mod, with_a_condition, with_a_statistic_of_one_rank]
)
def test_other_right_graphs_may_differ(launch, body):
    launch(compare_body, body)


def on_gpus(folder):
    join(folder)
    compare(2, [("DDP", loop_of(x)) for x in (with_devices, with_sizes_and_attributes)], "cuda")
    assert_refused(plain_tensor, device="cuda")


@pytest.mark.prerelease
@pytest.mark.gpu(at_least=2)
def test_a_graph_may_name_the_gpu_of_its_rank(gpus, tmp_path):
    gpus(on_gpus, tmp_path)
