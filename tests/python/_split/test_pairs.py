"""Jobs with two habits have the plain weights and logs, split long batches, and wait for no timer.

support/split/pairs.py is their generator. SEQSYNC_TEST_SEEDS, such as 100-200, draws others.
"""

import importlib
import itertools

import pytest
import torch
import torch.distributed as dist
from support.gpus import join
from support.seeds import seeds_from
from support.split.drivers import train_on
from support.split.jobs import Net, compare, error, expecting
from support.split.offered_calls import splitting, validate
from support.split.pairs import HOOKS, PAIRS, Paired, compare_pairs, noting_timers

pytestmark = pytest.mark.slow
thorough = pytest.mark.thorough
prerelease = pytest.mark.prerelease


@pytest.fixture(autouse=True)
def _import_once():
    importlib.import_module("transformers.trainer")


FIXED = [
    Paired("DDP", ["optional branch", "layer drop"], accumulation=2, long_share=0.8),
    Paired("DDP", ["optional branch", "communication hook"], accumulation=2, long_share=0.8),
    Paired("DDP", ["call with gradients"], long_share=0.1),
    *(Paired("DDP", ["hook on one rank"], hook=hook, all_have_hook=True) for hook in HOOKS),
]


@pytest.mark.thorough
@pytest.mark.oldest
def test_unused_weights_extra_calls_and_hooks_that_log(launch):
    assert launch(compare_pairs, 2, FIXED)[0] >= len(FIXED)


@expecting(whole=True, warning="wait in DDP's join")
def joining_amid_a_step(job):
    """Rank 0 runs out of batches under `no_sync`. Later epochs and validations must still meet."""
    model = job.wrap()
    for _ in range(2):
        with model.join():
            for i in range(3 + job.rank):
                with job.no_sync(model, i % 2 == 0):
                    job.backward(error(model(job.batch()), 1), model)
                if i % 2:
                    job.step(model)
        model.zero_grad()
        with splitting():
            validate(job, model, tokens=1200)


def in_trainer_with_an_average_for_each_batch(job):
    def loss_of(model, x):
        is_extra = job.rank == 0 and next(numbers) == 5
        return error(model(x), x) + (error(model(x.flip(1)), x) if is_extra else 0)

    numbers = itertools.count()
    torch.manual_seed(0)
    net = Net()
    job.watch(net)
    options = {"gradient_accumulation_kwargs": {"sync_each_batch": True}}
    batches = [job.batch(tokens) for tokens in (200, *[20] * 7)]
    train_on(job, net, batches, loss_of, gradient_accumulation_steps=4, accelerator_config=options)


@thorough
def test_other_averages_wait_for_no_timer(launch):
    def main():
        with_extra_call = expecting(whole=True, warning="other ranks do not make the call")
        loops = joining_amid_a_step, with_extra_call(in_trainer_with_an_average_for_each_batch)
        with noting_timers() as timers:
            compare(2, list(zip(["DDP", "Trainer"], loops, strict=True)))
        return timers

    assert launch(main) == [[], []]


NORMS = []


def log_norm(grad):
    NORMS.append(grad.norm().item())


@expecting(warning="the ranks make different uses of a sharded tensor")
def monitor_of_rank_0(job):
    """Only rank 0 has the hook, and the attribute that it fills. All ranks have the variable."""

    def watch(layer, _args, y):
        layer.lengths.append(y.shape[1])
        y.register_hook(log_norm)

    model = job.wrap()
    layer = job.nets[0].blocks[0]
    NORMS.clear()
    if job.rank == 0:
        layer.lengths = []
        layer.register_forward_hook(watch)
    job.train(model, lambda x, _: error(model(x), x))
    job.log += [*NORMS, *getattr(layer, "lengths", ())]


def second_backward_pass(job):
    """DDP averages only the first pass. Opacus's ghost clipping then uses the rank's own."""
    model = job.wrap()
    for _ in range(3):
        x = job.batch()
        loss = error(model(x), x)
        loss.backward(retain_graph=True)
        model.zero_grad()
        loss.square().backward()
        for p in model.parameters():
            dist.all_reduce(p.grad.clamp_(-0.01, 0.01))
        job.step(model)


@pytest.mark.thorough
def test_a_monitor_with_its_own_variables_and_a_second_backward_pass(launch):
    launch(compare, 2, [("DDP", monitor_of_rank_0), ("DDP", second_backward_pass)])


def drawn(first, count):
    return list(map(Paired.draw, seeds_from(first, count)))


@pytest.mark.parametrize(
    "workers, value, first, count",
    [
        pytest.param(2, 2, 0, len(PAIRS), marks=thorough),
        pytest.param(2, "auto", 100, len(PAIRS), marks=prerelease),
        pytest.param(3, 3, 200, 14, marks=prerelease),
        pytest.param(4, 2, 214, 14, marks=prerelease),
    ],
)
def test_drawn_pairs(launch, workers, value, first, count):
    long_batches = launch(compare_pairs, value, drawn(first, count), workers=workers)
    assert long_batches[0] >= count


def compare_on_gpus(folder, scripts):
    join(folder)
    return compare_pairs(2, scripts, "cuda")


@pytest.mark.parametrize(
    "first, count", [pytest.param(306, 9, marks=thorough), pytest.param(315, 19, marks=prerelease)]
)
def test_drawn_pairs_on_gpus(gpus, tmp_path, first, count):
    assert gpus(compare_on_gpus, tmp_path, drawn(first, count))[0] >= count
