"""Models that run a backward pass inside `forward`, as in test-time training."""

import pytest
import torch
from support.parity import assert_close, assert_same_gradients, pair
from support.split import jobs
from support.split.jobs import WIDTH
from support.split.variable import set_variable
from torch import nn
from torch.autograd import functional, grad
from torch.autograd.graph import get_gradient_edge
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import seqsync


class Learner(nn.Module):
    def __init__(self, program):
        super().__init__()
        self.first, self.last = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        self.blocks = nn.ModuleList(jobs.Block() for _ in range(2))
        self.memory = nn.Parameter(torch.randn(WIDTH, WIDTH) / 4)
        self.register_buffer("momentum", torch.zeros(WIDTH, WIDTH))
        self.fast = None
        self.differentiate = grad
        self.program = program

    def forward(self, x, time):
        x = self.program(self, self.first(x), time)
        for block in self.blocks:
            x = block(x)
        return self.last(x)


def error(x, fast):
    return F.mse_loss((x @ fast).tanh(), x)


def imported(m, x, _):
    fast = m.memory.clone()
    return x @ (fast - 5 * grad(error(x, fast), fast, create_graph=True)[0])


def alias_in_two_steps(m, x, _):
    fast = 2 * m.memory
    for _ in range(2):
        fast = fast - m.differentiate(error(x, fast), [fast], create_graph=True)[0]
    return x @ fast


def beside_a_sharded_input(m, x, _):
    fast = m.memory.clone()
    slope, dx = grad(error(x, fast), (fast, x), create_graph=True)
    return (x - 50 * dx) @ (fast - 5 * slope)


def of_the_weight(m, x, _):
    return x @ (m.memory - 5 * grad(error(x, m.memory), m.memory, create_graph=True)[0])


def of_an_argument(m, x, time):
    (slope,) = grad(error(x * time, m.memory), time, create_graph=True)
    return x * slope


def functionals(m, x, _):
    fast = m.memory.clone()
    _, slope = functional.vjp(lambda w: error(x, w), fast, create_graph=True)
    rows = functional.jacobian(lambda w: error(x, w), fast, create_graph=True)
    _, curvature = functional.hvp(lambda w: error(x, w), fast, slope.detach())
    return x @ (fast - slope - rows - curvature)


def batched_without_shards(m, x, _):
    scale = m.memory[0] * 2
    y = x * scale
    (rows,) = grad(scale.sin(), scale, torch.eye(WIDTH), is_grads_batched=True)
    return y @ rows


def edges(m, x, _):
    fast, leaf = m.memory.clone(), x.detach().requires_grad_()
    inputs = [get_gradient_edge(each) for each in (fast, m.memory, x, leaf)]
    slope, same, dx, dleaf = grad(error(x + leaf, fast), inputs, create_graph=True)
    return (x - 20 * dx - 10 * dleaf) @ (fast - slope - same)


def backward_to_inputs(m, x, _):
    fast = m.memory.clone()
    error(x, fast).backward(inputs=[fast, x], retain_graph=True)
    return (x - 50 * x.grad) @ (fast - 5 * fast.grad.clone())


def backward_to_a_copy(m, x, _):
    fast = m.memory.detach().clone().requires_grad_()
    error(x.detach(), fast).backward()
    return x @ (m.memory - 5 * fast.grad)


def stored(m, x, _):
    fast = m.memory + (0 if m.fast is None else m.fast)
    (slope,) = grad(error(x, fast), fast, create_graph=True)
    m.momentum = 0.5 * m.momentum + slope.detach()
    m.fast = -3 * m.momentum
    return x @ (fast - slope)


def stored_leaf(m, x, _):
    fast = m.memory.detach().clone().requires_grad_() if m.fast is None else m.fast
    (slope,) = grad(error(x, fast), fast, create_graph=True)
    m.fast = (fast - 5 * slope).detach().requires_grad_()
    return x @ (m.memory + fast - slope)


def stored_leaf_in_use(m, x, _):
    fast = m.memory.detach().clone().requires_grad_() if m.fast is None else m.fast
    (slope,) = grad(error(x, fast), fast, retain_graph=True)
    outer = 0 if fast.grad is None else fast.grad
    m.fast = (fast - 5 * slope - outer).detach().requires_grad_()
    return x @ (m.memory + m.fast)


def in_a_checkpoint(m, x, _):
    return checkpoint(imported, m, x, None, use_reentrant=False)


def backward_to_the_weight(m, x, _):
    error(x.detach(), m.memory).backward()
    return x @ (m.memory - m.memory.grad.clone())


def backward_to_an_attribute(m, x, _):
    if m.fast is None:
        m.fast = m.memory.detach().clone().requires_grad_()
    error(x.detach(), m.fast).backward()
    return x @ (m.memory - m.fast.grad.clone())


SPLIT = (
    *(imported, alias_in_two_steps, beside_a_sharded_input, of_the_weight, of_an_argument),
    *(functionals, batched_without_shards, edges, backward_to_inputs, backward_to_a_copy),
    *(stored, stored_leaf, in_a_checkpoint),
)
ACCUMULATING = backward_to_the_weight, backward_to_an_attribute, stored_leaf_in_use


def parallelized(programs):
    for program in programs:
        torch.manual_seed(0)
        model, reference = pair(Learner(program))
        for step in range(2):
            x = torch.randn(1, 64, WIDTH) * torch.linspace(0.2, 2, 64)[:, None]
            time, results = torch.rand(WIDTH).requires_grad_(), []
            for each in (model, reference):
                torch.manual_seed(step)
                results.append(each(x, time))
                results[-1].square().mean().backward()
            try:
                assert_close(*results)
                assert_same_gradients(model, reference)
            except AssertionError as failure:
                raise AssertionError(program.__name__) from failure


@pytest.mark.oldest
def test_every_spelling_gets_the_gradient_of_one_process(ranks):
    ranks(parallelized, SPLIT + ACCUMULATING)


def training(program):
    def loop(job):
        model = job.wrap(lambda: Learner(program))
        job.train(model, lambda x, _: jobs.error(model(x, (x[0, 0] + 1).requires_grad_()), x))

    loop.__name__ = program.__name__
    if program in ACCUMULATING:
        return jobs.expecting(whole=True, warning="adds to the gradients|stores a leaf")(loop)
    return loop


@pytest.mark.parametrize(
    ("wrapper", "programs"),
    [
        pytest.param("DDP", [imported, stored_leaf], id="DDP", marks=pytest.mark.oldest),
        pytest.param("DDP", SPLIT + ACCUMULATING, id="all", marks=pytest.mark.thorough),
        pytest.param("FSDP2", [of_the_weight, stored], id="FSDP2", marks=pytest.mark.thorough),
    ],
)
def test_so_it_does_in_turns(launch, wrapper, programs):
    launch(jobs.compare, 2, jobs.cases(wrapper, *map(training, programs)))


def with_sharded_weights():
    set_variable(2)
    with pytest.raises(seqsync.Error) as raised:
        training(backward_to_the_weight)(jobs.Job("FSDP2"))
    return str(raised.value)


@pytest.mark.thorough
def test_a_turn_that_cannot_begin_again_refuses_to_accumulate(launch):
    for text in launch(with_sharded_weights):
        assert "would do so in each turn; use torch.autograd.grad" in text, text
