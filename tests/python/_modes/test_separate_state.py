"""With `per_rank_batches="separate"`, state gives DDP's numbers, or a message names its place."""

import collections
import contextlib
import enum
import importlib.util
import sys
import threading
import warnings

import numpy as np
import pytest
import torch
import torch.distributed as dist
from support.groups import gloo
from support.models.lora_beside import with_lora
from support.models.separate_batches import (
    BOTH,
    FIRST,
    Encoder,
    average,
    compare,
    force,
    separate,
    train,
)
from support.parity import assert_same_gradients
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import seqsync
from seqsync.errors import UnsupportedError
from seqsync.torch import explain, parallelize, rank, verify
from seqsync.torch._modes.separate import unsent
from seqsync.torch._split.state.reach import Reach

LOSSES = []
COUNTS = {"tokens": 0}
Pair = collections.namedtuple("Pair", "gain shift")


class Task(enum.Enum):
    IMAGE = 1
    VIDEO = 2


class Runs(nn.Module):
    """Calls `function(self, hidden)` in its forward pass."""

    calls = 0

    def __init__(self, function=lambda _, hidden: hidden):
        super().__init__()
        self.layer = nn.Linear(16, 16)
        self.function = function

    def forward(self, x):
        return self.function(self, self.layer(x))


def warns(text):
    return pytest.warns(seqsync.SeqsyncWarning, match=text)


@contextlib.contextmanager
def no_warning():
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*(separate|unsplit)", seqsync.SeqsyncWarning)
        yield


def values_are_read(model, reference):
    for value, read in [
        (np.bool_(rank()), float),
        (np.str_("ab"[rank()]), ord),
        (list(Task)[rank()], lambda task: task.value),
        ({rank() + 1}, sum),
        (collections.deque([rank() + 1]), sum),
        (collections.OrderedDict(gain=rank() + 1), lambda table: table["gain"]),
        (Pair(rank() + 1, 0), lambda pair: pair.gain),
    ]:
        model.function = reference.function = lambda self, y, f=read: y * (1 + f(self.value))
        model.value = reference.value = value
        compare(model, reference, train)


def leaves_losses(self, y):
    self.losses["balance"].append(y.square().mean())
    self.latest.append(y.shape[1])
    self.seen.add(y.shape[1])
    return y


def values_are_written(model, reference):
    for net in (model, reference):
        net.function = leaves_losses
        net.losses = collections.defaultdict(list)
        net.latest = collections.deque(maxlen=2)
        net.seen = set()

    def step(net):
        held = net.losses
        y = net(torch.randn(1, 40 + 9 * rank(), 16))
        loss = y.mean() + sum(held.pop("balance"))
        loss.backward()
        return loss, torch.tensor([*net.latest, *net.seen])

    for _ in range(3):
        compare(model, reference, step)


def lora_has_its_strength():
    for is_registered in (False, True):
        model, lora = with_lora(reentrant=True)
        reference, expected = with_lora(reentrant=True)
        whole = nn.ModuleList([model, lora]) if is_registered else model
        parallelize(whole, per_rank_batches="separate")
        lora.strength = expected.strength = 1.0 - 3 * rank()
        x = torch.randn(1, 40 + 9 * rank(), 16, requires_grad=True)
        for _ in range(2):
            for net, trained in ((model, lora), (reference, expected)):
                trained.zero_grad()
                net(x).square().mean().backward()
                average(trained)
            assert_same_gradients(lora, expected)
        assert explain(whole).split_calls == 2


def state_is_sent(folder):
    gloo(folder)
    force(BOTH)
    with no_warning():
        model, reference = separate(Runs, transport=dist.group.WORLD)
        compare(model, reference, train)
        values_are_read(model, reference)
        values_are_written(model, reference)
        assert explain(model).split_calls == 2
        lora_has_its_strength()


@pytest.mark.prerelease
def test_scalars_containers_and_modules_beside_the_call_are_sent(ranks, tmp_path):
    ranks(state_is_sent, tmp_path)


def appends(_, y):
    LOSSES.append(y.square().mean())
    return y


def counts(_, y):
    COUNTS["tokens"] += y.shape[1]
    Runs.calls += 1
    return y


def state_is_named(folder):
    gloo(folder)
    force(BOTH)

    def step(net):
        y = net(torch.randn(1, 40 + 9 * rank(), 16))
        loss = y.mean() + sum(LOSSES)
        LOSSES.clear()
        loss.backward()
        return [loss]

    model, reference = separate(lambda: Runs(appends))
    compare(model, reference, step)
    with warns("runs unsplit.*global variable .*LOSSES"):
        compare(model, reference, step)

    model, reference = separate(Runs)
    train(model)
    model.function = counts
    with warns("has changed the global variable .*COUNTS"), warns("class attribute Runs.calls"):
        train(model)
    model.function = reference.function = appends
    with warns("has changed the global variable .*LOSSES"):
        step(model)
    compare(model, reference, step)  # it stays whole from now on

    model, _ = separate(Runs)
    train(model)
    model.options = {"gain": rank(), "function": lambda x: x}
    with warns("the ranks differ in the attribute options"):
        train(model)
    del model.options
    model.lengths = collections.defaultdict(lambda: 0)
    model.function = lambda self, y: y + self.lengths[y.shape[1]]
    with warns("has changed the attribute lengths"):
        train(model)
    del model.lengths
    kept = []
    model.function = lambda _, y: kept.append(y.square().mean()) or y
    with warns("has changed the closure of function"):
        train(model)


@pytest.mark.prerelease
def test_state_that_is_not_sent_is_named(ranks, tmp_path):
    ranks(state_is_named, tmp_path)


@pytest.mark.parametrize(
    "folder, is_watched",
    [("my-packages/project", True), ("site-packages-old", True), ("lib/site-packages", False)],
)
def test_only_installed_code_is_not_watched(tmp_path, monkeypatch, request, folder, is_watched):
    file = tmp_path / folder / "noting.py"
    file.parent.mkdir(parents=True)
    file.write_text("SEEN = []\ndef note(_, y):\n    SEEN.append(len(y))\n")
    spec = importlib.util.spec_from_file_location("noting", file)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    monkeypatch.syspath_prepend(file.parent)
    monkeypatch.setitem(sys.modules, "noting", module)
    request.addfinalizer(unsent._namespaces.cache_clear)

    model = Runs(module.note)
    watch = unsent.UnsentWatch({"": model})
    model(torch.ones(1, 16))
    places = [write.place for write in watch.writes()]
    assert ("the global variable noting.SEEN" in places) == is_watched
    assert any(x is module.SEEN for x in Reach(model).objects.values()) == is_watched


def reduces(_, y):
    total = y.detach().sum().item() * torch.ones(())
    dist.all_reduce(total)
    return y + total


def reduces_in_a_thread(_, y):
    thread = threading.Thread(target=dist.barrier)
    thread.start()
    thread.join()
    return y


def later_obstacles(folder):
    gloo(folder)
    force(BOTH)
    model, reference = separate(Runs)
    train(model)
    model.function = reduces_in_a_thread
    train(model)
    model.function = reference.function = reduces
    with pytest.raises(UnsupportedError, match="Runs has begun to call a collective"):
        train(model)
    compare(model, reference, train)

    model, _ = separate(Encoder)
    wrapped = DistributedDataParallel(model)
    train(wrapped)
    model.reentrant = True
    with pytest.raises(UnsupportedError, match="Encoder has begun to use reentrant"):
        train(wrapped)


@pytest.mark.prerelease
def test_a_later_collective_or_reentrant_checkpoint_is_refused(ranks, tmp_path):
    ranks(later_obstacles, tmp_path)


def reduce_gradient(p):
    dist.all_reduce(p.grad.div_(2))


def hooks_that_reduce(folder):
    gloo(folder)
    force(FIRST)
    model, reference = separate(lambda: Encoder(reentrant=True), average_gradients=False)

    def averaged_by_hand(net):
        outputs = train(net)
        average(net)
        return outputs

    for _ in range(2):
        compare(model, reference, averaged_by_hand)
    assert explain(model).split_calls
    for p in model.parameters():  # such hooks may come at any time
        p.register_post_accumulate_grad_hook(reduce_gradient)
    with warns("the hook on layers.0.* may reduce gradients"):
        compare(model, reference, train)

    for is_on_node in (False, True):
        model, _ = separate(lambda: Encoder(reentrant=True), average_gradients=False)
        bias = model.layers[1].linear1.bias
        node = torch.autograd.graph.get_gradient_edge(bias).node
        register = node.register_hook if is_on_node else bias.register_post_accumulate_grad_hook
        register(lambda *_, p=bias: reduce_gradient(p))
        with pytest.raises(UnsupportedError, match="reduces gradients in hooks.*1.linear1.bias"):
            train(model)

    model, reference = separate(Encoder, average_gradients=False)
    model.layers[0].linear1.bias.register_post_accumulate_grad_hook(lambda _: None)
    wrapped = DistributedDataParallel(model)
    for _ in range(2):
        compare(wrapped, reference, train)
    assert explain(wrapped).split_calls


@pytest.mark.prerelease
def test_an_optimizer_that_reduces_in_hooks_gets_no_split_call(ranks, tmp_path):
    ranks(hooks_that_reduce, tmp_path)


def verified(folder):
    gloo(folder)

    def step(net):
        return net(torch.randn(1, 40, 16) + rank()).square().mean()

    model, reference = separate(Runs)
    assert "and 2 gradients" in verify(DistributedDataParallel(model), step)
    compare(model, reference, train)
    model, _ = separate(Runs, average_gradients=False)
    with warns("only the loss"):
        assert "the loss of Runs" in verify(model, step)

    model, _ = separate(lambda: nn.Sequential(Runs(), Runs(lambda _, y: y * (1 + rank())), Runs()))
    with pytest.raises(seqsync.Error, match=r"output differs is 1 \(Runs\)"):
        verify(model, step)
    model, _ = separate(lambda: Runs(reduces))
    with pytest.raises(seqsync.Error, match="nothing to compare"):
        verify(model, step)


@pytest.mark.prerelease
def test_verify_compares_split_calls_with_whole_ones(ranks, tmp_path):
    ranks(verified, tmp_path)


def first_calls(folder):
    gloo(folder)
    model, reference = separate(Runs)
    compare(DistributedDataParallel(model), reference, train)
    model, reference = separate(lambda: Runs(reduces))
    with warns("has compared nothing"):
        compare(model, reference, train)


@pytest.mark.prerelease
def test_the_variable_leaves_training_as_under_ddp(ranks, tmp_path):
    ranks(first_calls, tmp_path, env={"SEQSYNC_VERIFY": "1"})
