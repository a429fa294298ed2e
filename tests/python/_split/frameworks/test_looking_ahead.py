"""Under Trainer, micro-batches that fit skip their meeting, and a long one still gets its turn.

A route is written as in Note [Looking ahead]: `m` for a meeting, `T` for a turn, `.` for neither.
"""

import functools
import importlib
import itertools
import math
import os
import signal

import pytest
import torch
import torch.distributed as dist
from support.gpus import join
from support.split.auto import routes_of_calls
from support.split.drivers import train_on
from support.split.jobs import PROBES, Net, compare, count, counted, error, expecting
from support.split.pairs import Dense, noting_timers
from support.split.restarts import Service, is_split_rank_0
from support.split.short import LanguageModel

from seqsync._holds import gate
from seqsync.torch._split.prediction.demand import Demand

pytestmark = pytest.mark.slow
thorough = pytest.mark.thorough

LONG, SHORT = 200, 20
ACCUMULATION = 4
POSITIONS = [0, 0, None, 1, 2, 3, None]  # of the long batch in each step
ROUTES = ["m...", "mTm.", "m.Tm", "m..T", "m..."]  # after the first two steps


@pytest.fixture(autouse=True)
def _import_once():
    importlib.import_module("transformers.trainer")


def lengths_of(rank):
    """After the first step, the long batch is on rank 0 in even steps, and otherwise on rank 1."""
    for step, position in enumerate(POSITIONS):
        for i in range(ACCUMULATION):
            is_long = i == position and (rank == step % 2 or step == 0)
            yield LONG if is_long else SHORT + rank + i


def usual_loss(model, x, _number):
    return error(model(x), x)


def train(job, loss_of=usual_loss, make=Net, batch=None, **options):
    """`loss_of` also gets the number of the micro-batch."""
    torch.manual_seed(0)
    net = make().to(job.device)
    job.watch(net)
    batches = [(batch or job.batch)(tokens) for tokens in lengths_of(job.rank)]
    numbers = iter(range(2 * len(batches)))

    def loss(model, x):
        return loss_of(model, x, next(numbers))

    with routes_of_calls() as routes:
        train_on(job, net, batches, loss, gradient_accumulation_steps=ACCUMULATION, **options)
    last = "".join(routes[-ACCUMULATION * len(ROUTES) :])
    PROBES["routes"] = [last[i : i + ACCUMULATION] for i in range(0, len(last), ACCUMULATION)]


def routes_in(value, *losses, device="cpu", **options):
    loops = (functools.partial(train, loss_of=x, **options) for x in losses)
    warning = (
        "larger inputs than the trainer's batch|comes between|other ranks do not make the call"
    )
    marks = {"whole": True, "warning": warning}
    _, runs = compare(value, [("Trainer", expecting(**marks)(x)) for x in loops], device)
    return [(probes["routes"], warnings, probes) for probes, _, warnings in runs]


def with_a_collective(model, x, _number):
    tokens = torch.tensor(float(x.shape[1]))
    dist.all_reduce(tokens)
    return error(model(x), x) / tokens * x.shape[1]


def trimming(model, x, number):
    return error(model(x[:, : -1 - number % 3]), 1)


def always_doubled(model, x, _number):
    return error(model(x.repeat(1, 2, 1)), 1)


def enlarged_late(model, x, number):
    is_enlarged = number >= 2 * ACCUMULATION + 1 and x.shape[1] < LONG
    return error(model(x.repeat(1, 9, 1) if is_enlarged else x), 1)


@pytest.mark.thorough
def test_a_long_batch_at_each_position(launch):
    losses = usual_loss, trimming, with_a_collective, always_doubled, enlarged_late
    for usual, trimmed, with_collective, doubled, late in launch(routes_in, 2, *losses):
        assert usual[:2] == trimmed[:2] == (ROUTES, [])
        assert doubled[:2] == with_collective[:2] == ([x.replace(".", "m") for x in ROUTES], [])
        assert late[0] == ["m...", *["TTTT"] * 4]
        assert len(late[1]) == 1


def with_extra_calls(model, x, number, has_gradients):
    """In each later step, the ranks call the model again in other micro-batches, if at all."""
    step, position = divmod(number, ACCUMULATION)
    whole_calls = counted("long whole calls")
    loss = error(model(x), x)
    count("long and whole", counted("long whole calls") - whole_calls)
    if step == 0 or position == (step + 2 * dist.get_rank()) % (ACCUMULATION + 1):
        with torch.set_grad_enabled(has_gradients):
            extra = error(model(x[:, :SHORT].flip(1)), 1)
        return loss + extra
    return loss


def _with_extra_calls(folder=None):
    if folder:
        join(folder)
    losses = (functools.partial(with_extra_calls, has_gradients=x) for x in (False, True))
    with noting_timers() as timers:
        runs = routes_in(2, *losses, make=Dense, device="cuda" if folder else "cpu")
    return timers, [probes["long and whole"] for _, _, probes in runs]


@pytest.mark.thorough
def test_extra_calls_cost_no_turn_and_wait_for_no_timer(launch):
    assert launch(_with_extra_calls) == [([], [0, 0])] * 2


@thorough
def test_extra_calls_on_gpus(gpus, tmp_path):
    assert gpus(_with_extra_calls, tmp_path) == [([], [0, 0])] * 2


class TakesTheBatch(Net):
    def forward(self, batch):
        return super().forward(batch["x"])


def as_one_argument(model, x, _number):
    return error(model({"x": x}), x)


def _with_auto():
    of_whole = Demand.bytes_of_whole

    def bytes_of_whole(demand, tokens, *others):
        return of_whole(demand, tokens, *others) if tokens < LONG else math.inf

    Demand.bytes_of_whole = bytes_of_whole
    return routes_in("auto", as_one_argument, make=TakesTheBatch)[0][:2]


@pytest.mark.thorough
def test_auto_splits_the_batch_that_does_not_fit(launch):
    assert launch(_with_auto) == [(ROUTES, [])] * 2


def _with_crashes(folder):
    store = dist.FileStore(str(folder / "barriers"))
    barriers = itertools.count()

    def barrier():
        """It is no collective, with which the ranks would meet at every call."""
        number = next(barriers)
        store.set(f"{number} {dist.get_rank()}", "")
        store.wait([f"{number} {rank}" for rank in range(dist.get_world_size())])

    with Service(folder) as service:

        def loss_of(model, x, number):
            barrier()  # or the other rank could still be planning the previous call
            if number in (9, 17, 21) and is_split_rank_0():  # each of which skips its meeting
                service.restart(number % 8 // 4, signal.SIGKILL)
            barrier()
            return error(model(x), x)

        ((routes, _, _),) = routes_in(2, loss_of)
        return routes, gate._restarts


@thorough
def test_a_daemon_crashes_among_skipped_calls(launch, tmp_path):
    assert launch(_with_crashes, tmp_path) == [(ROUTES, 3)] * 2


def _with_a_signal():
    numbers, handled = [], []

    def handler(*_):
        dist.barrier()
        handled.append(numbers[-1])

    def loss_of(model, x, number):
        numbers.append(number)
        if number == 4 * ACCUMULATION + 1 and "SEQSYNC_SPLIT" in os.environ:
            signal.raise_signal(signal.SIGUSR1)
        return error(model(x), x)

    signal.signal(signal.SIGUSR1, handler)
    ((routes, _, _),) = routes_in(2, loss_of)
    return routes, handled


@thorough
@pytest.mark.parametrize("workers", [2, 4])
def test_a_handler_waits_for_the_average(launch, workers):
    routes, handled = zip(*launch(_with_a_signal, workers=workers), strict=True)
    assert routes[::2] == (ROUTES, ["m..."] * len(ROUTES))[: workers // 2]
    assert handled == ([5 * ACCUMULATION - 1],) * workers


class Predictor(LanguageModel):
    def forward(self, x):
        return super().forward(x)


def _with_large_logits(folder):
    join(folder)

    def loss_of(model, ids, _number):
        PROBES["steps"] = [PROBES.setdefault("logits", [])]
        return model(ids)[0]

    def batch(tokens):
        return torch.randint(4096, (1, tokens), device="cuda")

    ((routes, _, probes),) = routes_in(2, loss_of, device="cuda", make=Predictor, batch=batch)
    return routes, probes["logits"][-ACCUMULATION:]


@thorough
def test_a_skipped_call_defers_its_logits(gpus, tmp_path):
    for routes, kinds in gpus(_with_large_logits, tmp_path):
        assert routes[-1] == "m..."
        assert "Tensor" not in kinds


def _with_a_second_start():
    """Trainer loads its batches again, amid a step whose later meetings were to be skipped."""

    def loss_of(model, x, number):
        if number == 2 * ACCUMULATION + 1:
            raise torch.OutOfMemoryError("CUDA out of memory.")
        return error(model(x), x)

    options = {"auto_find_batch_size": True, "per_device_train_batch_size": 4}
    return routes_in(2, loss_of, **options)[0][0]


@thorough
def test_auto_find_batch_size(launch):
    assert launch(_with_a_second_start) == [ROUTES] * 2
