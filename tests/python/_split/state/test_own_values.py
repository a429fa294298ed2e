"""A weight or a tensor that differs between the ranks, however little, is sent or refused."""

import copy
import dataclasses
import functools
import types

import pytest
import torch
import torch.distributed as dist
from support.gpus import join
from support.split.jobs import WIDTH, Job, Net, cases, compare, error, expecting
from support.split.mistakes import HIDDEN, error_of, hidden
from support.split.offered_calls import splitting, validate
from support.split.short import threshold
from support.split.variable import set_variable
from support.tiny_models import text, tiny
from torch import nn

import seqsync.torch

pytestmark = pytest.mark.slow
thorough = pytest.mark.thorough

ROWS = 300  # so that a summary of sums stands for a table


def swap_rows(x):
    x[[1, 2]] = x[[2, 1]]


def negate_a_column(x):
    x[:, 3].neg_()


def move_an_element(x):
    x[1, 1].mul_(1.00001)


CHANGES = swap_rows, negate_a_column, move_an_element


def table(job, change=None):
    x = torch.randn(ROWS, WIDTH, generator=torch.Generator().manual_seed(0)).to(job.device)
    if change and job.rank:
        change(x)
    return x


def train(job, model, steps=2):
    job.train(model, lambda x, _: error(model(x), x), steps=steps)


# Sent values


class WithTable(Net):
    def __init__(self):
        super().__init__()
        self.table = nn.Parameter(torch.randn(ROWS, WIDTH), requires_grad=False)

    def forward(self, x):
        return super().forward(x) + self.table[: x.shape[1]]


def changed_weights(job, name="table"):
    model = job.wrap(WithTable)
    for change in CHANGES:
        if job.rank:
            change(job.nets[0].get_parameter(name).data)
        train(job, model, steps=1)


def changed_trainable_weights(job):
    changed_weights(job, "blocks.1.qkv.weight")


def sharpness_aware(job):
    model = job.wrap()
    for _ in range(2):
        x = job.batch()
        with model.no_sync():
            error(model(x), x).backward()
        moves = [p.grad.clone() for p in model.parameters()]
        torch._foreach_add_([p.data for p in model.parameters()], moves)
        model.zero_grad()
        job.backward(job.gathered(error(model(x), x)), model)
        torch._foreach_sub_([p.data for p in model.parameters()], moves)
        job.step(model)


@dataclasses.dataclass(slots=True, frozen=True)
class Slotted:
    table: torch.Tensor
    gain: float


def values_in_no_attribute(job):
    model = job.wrap()
    (net,) = job.nets
    slotted = Slotted(table(job, swap_rows), 1 + 0.01 * job.rank)
    weight = nn.Parameter(table(job, negate_a_column), requires_grad=False)
    own = table(job, swap_rows)

    def with_default(_module, _args, y, default=own):
        return y + default[: y.shape[1]]

    def with_argument(argument, _module, _args, y):
        return y * argument[: y.shape[1]]

    def with_closure(_module, _args, y):
        return y * slotted.gain + slotted.table[: y.shape[1]] + weight[: y.shape[1]]

    net.first.register_forward_hook(with_default)
    net.blocks[0].register_forward_hook(
        functools.partial(with_argument, table(job, negate_a_column))
    )
    net.blocks[1].register_forward_hook(with_closure)
    train(job, model)


def objects_of_rank_0(job):
    """Its first hook moves the others, and its own attributes lead to the model's modules."""

    def scale(factor, _module, _args, y):
        return y * factor

    model = job.wrap()
    (net,) = job.nets
    if job.rank == 0:
        net.first.register_forward_hook(lambda *_: None)
        net.sampler = types.SimpleNamespace(blocks=net.blocks)
    for factor in 0.5, 1.5:
        net.first.register_forward_hook(
            functools.partial(scale, torch.full((WIDTH,), factor).to(job.device))
        )
    train(job, model)


SENT = changed_weights, changed_trainable_weights, sharpness_aware, values_in_no_attribute
SENT += (objects_of_rank_0,)


@pytest.mark.oldest
def test_each_turn_gets_the_values_of_its_owner(launch):
    lines, _ = launch(compare, 2, cases("DDP", *SENT))[0]
    assert any("sends trainable weights such as blocks.1.qkv.weight" in x for x in lines)
    assert not any("its own turns" in x for x in lines)


def copied_from_the_host(job):
    """No operator gets this weight itself."""

    class Copying(WithTable):
        def forward(self, x):
            return Net.forward(self, x) + self.table.to(x.device)[: x.shape[1]]

    model = job.wrap(Copying)
    weight = job.nets[0].table
    weight.data = weight.data.cpu()
    train(job, model)
    weight.data[1, 1] += 0.01 * job.rank
    train(job, model)


def on_gpus(folder, loops):
    join(folder)
    compare(2, cases("DDP", *loops), "cuda")


@thorough
def test_the_same_on_gpus(gpus, tmp_path):
    gpus(on_gpus, tmp_path, [*SENT, copied_from_the_host])


# Refused values


class Reading(Net):
    def forward(self, x):
        return super().forward(x) + hidden()["table"][: x.shape[1]]


def hidden_table(job, change, wrap=lambda x: x, step=0):
    """It is used under autocast, in which a kernel's results may differ by 3 %."""
    model = job.wrap(Reading)
    HIDDEN["table"] = wrap(table(job))
    for number in range(step + 1):
        if number == step and job.rank:
            change(HIDDEN["table"].data)
        with torch.autocast(job.device.type, torch.bfloat16):
            loss = error(model(job.batch(ROWS)), 1)
        yield model, loss


class Offloaded(WithTable):
    def forward(self, x):
        self.table.data = self.table.data.to(x.device)
        y = super().forward(x)
        self.table.data = self.table.data.cpu()
        return y


def offloaded_table(job):
    """After the first call, the ranks compare only a sample of it, which lacks this element."""
    model = job.wrap(Offloaded)
    weight = job.nets[0].table
    weight.data = weight.data.cpu()
    yield model, error(model(job.batch()), 1)
    weight.data[1, 1] += 0.001 * job.rank
    yield model, error(model(job.batch()), 1)


def hidden_head(job):
    """The heads have equal values, but each would get a part of the other's gradient."""

    class Choosing(WithHeads):
        def forward(self, x):
            return hidden()["head"](Net.forward(self, x))

    model = job.wrap(Choosing, find_unused_parameters=True)
    HIDDEN["head"] = job.nets[0].heads[job.rank]
    yield model, error(model(job.batch()), 1)


REFUSED = {
    "rows": functools.partial(hidden_table, change=swap_rows),
    "element": functools.partial(hidden_table, change=move_an_element),
    "later": functools.partial(hidden_table, change=move_an_element, step=2),
    "parameter": functools.partial(hidden_table, change=move_an_element, wrap=nn.Parameter),
    "head": hidden_head,
}


@pytest.mark.cases(in_ci=["element", "later", "parameter", "head"])
@pytest.mark.parametrize("name", REFUSED)
def test_a_value_that_the_search_misses_is_refused(launch, name):
    assert any("the ranks give different values to" in x for x in launch(error_of, REFUSED[name]))


def error_on_gpus(folder, mistake):
    join(folder)
    return error_of(mistake, "cuda")


@thorough
@pytest.mark.parametrize("mistake", [REFUSED["element"], offloaded_table], ids=["table", "weight"])
def test_it_is_refused_on_gpus(gpus, tmp_path, mistake):
    errors = gpus(error_on_gpus, tmp_path, mistake)
    assert any("the ranks give different values to" in x for x in errors)


def own_mlp_after_parallelize():
    """An MLP of transformers runs on plain shards, whose operators get no entries."""
    model = tiny()
    mlps = [layer.mlp for layer in model.model.layers]
    mlps[1].load_state_dict(mlps[0].state_dict())
    seqsync.torch.parallelize(model)
    choice = mlps[dist.get_rank()]
    model.model.norm.register_forward_hook(lambda _module, _args, y: choice(y))
    with pytest.raises(seqsync.Error, match="the ranks give different values to LlamaMLP"):
        model(**text(1, 40)).loss.backward()


def test_the_log_names_the_weights_after_parallelize_too(launch):
    launch(own_mlp_after_parallelize)


def change_of_a_sent_weight():
    set_variable(2)
    job = Job("DDP")
    model = job.wrap()
    job.nets[0].last.bias.data += job.rank
    loss = job.gathered(error(model(job.batch()), 1))
    job.nets[0].last.bias.data.clamp_(-0.1, 0.1)
    with pytest.raises(seqsync.Error) as raised:
        loss.backward()
    return str(raised.value)


def test_a_sent_weight_must_stay_until_the_backward_pass(launch):
    assert any("and it differs between the ranks" in x for x in launch(change_of_a_sent_weight))


# Each rank chooses another module


class WithHeads(Net):
    def __init__(self):
        super().__init__()
        head = nn.Linear(WIDTH, WIDTH)
        self.heads = nn.ModuleList([head, copy.deepcopy(head)])

    def forward(self, x):
        y = super().forward(x)
        if isinstance(self.active, list):
            return sum((head(y) for head in self.active), y)
        return y @ self.active if isinstance(self.active, nn.Parameter) else self.active(y)


CHOICES = {
    "list": lambda heads, rank: [heads[rank]],
    "longer list": lambda heads, rank: list(heads[: 1 + rank]),
    "submodule": lambda heads, rank: heads[rank],
    "method": lambda heads, rank: heads[rank].forward,
    "weight": lambda heads, rank: heads[rank].weight,
}


@dataclasses.dataclass
class Choosing:
    choice: str
    warning = "leads to another module or weight|differ in requires_grad"

    @property
    def whole(self):
        return self.choice == "weight"  # The ranks then have other names for their weights.

    def __call__(self, job):
        model = job.wrap(WithHeads, find_unused_parameters=True)
        (net,) = job.nets
        first = torch.cat([p.detach().flatten() for p in net.parameters()])
        weights = list(net.parameters())
        for step in range(3):
            net.active = CHOICES[self.choice](net.heads, job.rank if step else 0)
            train(job, model, steps=1)
        job.change_of_weights = lambda: torch.cat([p.detach().flatten() for p in weights]) - first


@expecting(whole=True, warning="leads to another module or weight|different weights in")
def choices_beside_training(job):
    """One rank validates with another head, and each has a teacher of its own beside the model."""
    model = job.wrap(WithHeads, find_unused_parameters=True)
    (net,) = job.nets
    net.active = [net.heads[0]]
    train(job, model)
    if job.rank == 0:
        net.active = [net.heads[1]]
        validate(job, net, tokens=64)
    dist.barrier()
    torch.manual_seed(job.rank)
    net.active = [nn.Linear(WIDTH, WIDTH).requires_grad_(False)]
    with splitting():
        train(job, model, steps=1)
    net.active[0].requires_grad_()
    train(job, model, steps=1)
    job.log.append(net.active[0].weight.grad.norm().item())


def compare_all_lengths(loops):
    with threshold("0"):
        return compare(2, cases("DDP", *loops))


@thorough
def test_ranks_that_choose_different_modules_get_the_plain_result(launch):
    launch(compare_all_lengths, [*map(Choosing, CHOICES), choices_beside_training])
