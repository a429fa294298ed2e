"""Exchanges of attention are logged, and the ranks compare their logs."""

import contextlib
import copy
import re
import threading
from unittest import mock

import pytest
import torch
from support.groups import gloo
from support.parity import assert_same_gradients
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import seqsync
from seqsync import _waits
from seqsync._session import Session
from seqsync.torch import parallelize, rank
from seqsync.torch._transport.communicator import Communicator

LAYERS = 6
BLOCKING = {
    "step_begin",
    "step_commit",
    "barrier_among",
    "broadcast",
    "all_reduce_among",
    "all_gather",
    "reduce_scatter",
    "all_to_all",
}


class Stack(nn.Module):
    """In the pass `when`, layer 3 makes the `mistake`. The backward pass repeats each layer."""

    def __init__(self, layers):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(16, 48, bias=False) for _ in range(layers))
        self.mistake = None
        self.when = None

    def forward(self, x):
        x = x + self.attend(self.layers[0](x))
        for number in range(1, len(self.layers)):
            if self.when == "forward":
                x = self.layer(x, number)
            else:
                x = checkpoint(self.layer, x, number, use_reentrant=True)
        return x.square().mean()

    def layer(self, x, number):
        is_due = number == 3 and torch.is_grad_enabled()
        mistake = self.mistake if is_due else None
        qkv = self.layers[number](x)
        if mistake == "skip":
            return x + qkv[..., :16]
        if mistake == "repeat":
            x = x + self.attend(qkv)
        if mistake == "shape":
            return x + self.attend(qkv, heads=2)
        if mistake == "dtype":
            return x + self.attend(qkv.half()).float()
        if mistake == "memory":
            raise torch.cuda.OutOfMemoryError("out of memory")
        return x + self.attend(qkv)

    def attend(self, qkv, heads=4):
        q, k, v = qkv.unflatten(-1, (3, heads, -1)).permute(2, 0, 3, 1, 4)
        return F.scaled_dot_product_attention(q, k, v).transpose(1, 2).flatten(2)


class Pair:
    """A parallelized model, and the same in one process."""

    def __init__(self, layers, device, **options):
        torch.manual_seed(0)
        self.reference = Stack(layers).to(device)
        self.model = parallelize(copy.deepcopy(self.reference), **options)
        self.x = torch.randn(1, 32, 16).to(device)

    def step(self, mistake=None, when=None):
        self.model.mistake = mistake if rank() == 1 else None
        self.model.when = when
        self.model.zero_grad()
        loss = self.model(self.x)
        assert when != "forward" or not mistake, "the script has got a loss"
        loss.backward()

    def check_gradients(self):
        self.reference.zero_grad()
        self.reference(self.x).backward()
        assert_same_gradients(self.model, self.reference)


@contextlib.contextmanager
def round_trips():
    names = []
    call = Session.call

    def noting(self, name, *arguments):
        if name in BLOCKING and not threading.current_thread().name.startswith("seqsync"):
            names.append(name)
        return call(self, name, *arguments)

    with mock.patch.object(Session, "call", noting):
        yield names


@contextlib.contextmanager
def launches():
    names = []
    start = Communicator.start

    def noting(self, name, *arguments):
        names.append(name)
        return start(self, name, *arguments)

    with mock.patch.object(Communicator, "start", noting):
        yield names


@mock.patch("seqsync.torch._core.averaging.gradients.BUCKET_BYTES", 200)
def counts(device, split):
    for when in ("forward", "backward"):
        totals = []
        for layers in (3, 7):
            pair = Pair(layers, device, transport="device", split=split)
            for _ in range(4):  # these plan, learn the order, and compare all weights
                pair.step(when=when)
            with round_trips() as trips, launches() as launched:
                pair.step(when=when)
            pair.check_gradients()
            totals.append(len(trips))
        # The comparison of the operands adds one to each pass.
        assert totals[0] == totals[1] <= 12 + 2, (when, totals)
        last_exchange = max(i for i, name in enumerate(launched) if name == "alltoall_base")
        assert launched[:last_exchange].count("allreduce") >= 2 + 3, "few buckets overlap"


@pytest.mark.cases(prerelease=["heads-1-2"])
@pytest.mark.oldest
@pytest.mark.parametrize(
    "split, nodes, workers",
    [("heads", 1, 2), pytest.param("keys", 2, 4, marks=pytest.mark.prerelease)],
)
def test_round_trips_do_not_grow_with_the_depth(ranks, split, nodes, workers):
    ranks(counts, "cpu", split, nodes=nodes, workers=workers)


def orderly_end():
    pair = Pair(2, "cpu", transport="device")
    pair.step()
    runtime = pair.model._seqsync.context.runtime
    log = runtime.group.transport._links.log
    runtime.jobs.current.session.close()
    log._close()
    with mock.patch.object(log, "_stop") as stop, mock.patch.object(log, "_store") as store:
        stop.wait.side_effect = [False, False, False, True]
        store.check.return_value = False
        log._run()
    store.check.assert_not_called()


def test_the_store_is_not_read_after_an_orderly_end(ranks):
    """It ends with rank 0, and PyTorch would print a stack trace on each rank that runs longer."""
    ranks(orderly_end)


@mock.patch("seqsync.torch._core.averaging.gradients.BUCKET_BYTES", 200)
def mistakes(device, transport, cases):
    """Each is an error on all ranks. All models use the same communicators, which stay usable."""
    for mistake, when in cases:
        pair = Pair(LAYERS, device, transport=transport)
        for _ in range(2):
            pair.step(when=when)
        pair.check_gradients()
        with pytest.raises(RuntimeError) as caught:
            pair.step(mistake, when)
        text = f"{mistake} in {when}: {caught.value}"
        if mistake == "memory":
            assert isinstance(caught.value, torch.cuda.OutOfMemoryError), text
            pair.step()
            pair.check_gradients()
        else:
            assert isinstance(caught.value, seqsync.Error), text
            assert "TIMEOUT" not in text and re.search(r"(rank |and |0[,-])1", text), text
        pair.model._seqsync.context.runtime.jobs.abort(caught.value)


FEW = [("skip", "forward"), ("shape", "backward"), ("memory", "forward")]
ALL = [
    (mistake, when)
    for mistake in ("skip", "repeat", "shape", "dtype")
    for when in ("forward", "backward")
]


@pytest.mark.prerelease
@pytest.mark.oldest
def test_a_rank_that_diverges_or_fails_frees_the_others(ranks):
    ranks(mistakes, "cpu", "device", FEW, workers=3)


@pytest.mark.prerelease
def test_every_divergence_is_an_error_over_gloo(ranks):
    ranks(mistakes, "cpu", "device", ALL)


def mistakes_with_a_store(folder, cases):
    """The ranks find out through the launcher's store that they wait for each other."""
    gloo(folder)
    with mock.patch.multiple(_waits, SHARE_SECONDS=0.2, POLL_SECONDS=0.2):
        mistakes("cpu", "daemon", cases)


@pytest.mark.prerelease
def test_every_divergence_is_an_error_through_the_daemon(ranks, tmp_path):
    ranks(mistakes_with_a_store, tmp_path, ALL)


@pytest.mark.slow
@pytest.mark.prerelease
def test_every_divergence_is_an_error_on_gpus(gpus):
    gpus(mistakes, "cuda", "auto", [*ALL, ("memory", "forward")])
