"""State that is no attribute, a file, a stream or a cache changes as in the plain run."""

import collections
import csv
import dataclasses
import functools
import io
import itertools
import logging
import random
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.distributed as dist
from support.gpus import join
from support.split.jobs import PROBES, Job, Net, cases, compare, error, expecting
from support.split.offered_calls import validate
from support.split.short import threshold
from support.split.variable import set_variable

import seqsync

pytestmark = pytest.mark.slow
thorough = pytest.mark.thorough


def train(job, model, steps=2):
    """The second step is a replay."""
    job.train(model, lambda x, step: job.gathered(error(model(x), x), step == 1), steps=steps)


def compare_all_lengths(*loops):
    with threshold("0"):
        return compare(2, cases("DDP", *loops))


# Objects


@dataclasses.dataclass(slots=True)
class Statistics:
    calls: int = 0
    lengths: list = dataclasses.field(default_factory=list)


class Ramp(collections.abc.Iterator):
    def __init__(self):
        self.position = 0

    def __next__(self):
        self.position += 1
        return self.position / 10


def saved_objects(job):
    statistics, ramp, table = Statistics(), Ramp(), collections.UserDict(calls=0)
    total = torch.zeros(())

    class Counting(Net):
        def forward(self, x, total=total):
            self.statistics.calls += 1
            self.statistics.lengths.append(x.shape[1])
            table["calls"] += 1
            total += 1
            return super().forward(x) * next(ramp)

        def configure_optimizer(self):
            return next(self.unused)

    model = job.wrap(Counting)
    (net,) = job.nets
    net.statistics, net.unused = statistics, itertools.count()
    train(job, model)
    if job.rank == 0:
        validate(job, net, tokens=64)
    dist.barrier()
    job.log += [statistics.calls, *statistics.lengths, ramp.position, table["calls"], total.item()]


def numbers():
    yield from itertools.count(1)


# Each makes an object, and has a function that advances it.
UNSAVED = {
    "count": (itertools.count, next),
    "cycle": (lambda: itertools.cycle([1, 2, 3, 4, 5]), next),
    "generator": (numbers, next),
    "method": (lambda: iter(range(99)).__next__, lambda x: x()),
    "partial": (lambda: functools.partial(next, numbers()), lambda x: x()),
    "dict": (lambda: {"gains": iter(range(99))}, lambda x: next(x["gains"])),
    "file": (lambda: io.StringIO("123456789"), lambda x: int(x.read(1))),
    "bytes": (bytearray, lambda x: x.append(0) or len(x)),
}


@dataclasses.dataclass
class Advancing:
    kind: str
    warning = "whose state no turn can put back"
    whole = True

    def __call__(self, job):
        make, advance = UNSAVED[self.kind]

        class Reading(Net):
            def forward(self, x):
                return super().forward(x) * advance(getattr(self, "source"))  # noqa: B009

        model = job.wrap(Reading)
        (net,) = job.nets
        net.source = make()
        train(job, model)
        if job.rank == 0:
            validate(job, net, tokens=64)
        dist.barrier()
        job.log.append(advance(net.source))


@pytest.mark.oldest
def test_slots_are_saved_and_a_call_with_an_iterator_takes_no_turn(launch):
    lines, _ = launch(compare_all_lengths, saved_objects, Advancing("count"))[0]
    assert [x for x in lines if "its own turns" in x and "it uses source, whose state" in x]
    assert not [x for x in lines if "Counting its own turns" in x]


@thorough
def test_all_kinds_of_iterators(launch):
    launch(compare_all_lengths, *map(Advancing, UNSAVED))


# Files


def to_logger(file):
    logger = logging.Logger("samples")
    logger.addHandler(logging.StreamHandler(file))
    return logger.warning


def to_loguru(file):
    from loguru import logger

    logger.remove()
    logger.add(file.name, format="{message}", rotation="1 MB")
    return logger.info


def with_wrapper(file):
    wrapper = tempfile.NamedTemporaryFile("w", buffering=1)
    PROBES["path"] = Path(wrapper.name)
    return lambda row: wrapper.write(f"{row}\n")


def appending(file):
    def append(row, name=file.name):
        with open(name, "a") as opened:
            print(row, file=opened)

    return append


# Each gets an open file, and returns a function that writes a row.
WRITERS = {
    "print": lambda file: lambda row: print(row, file=file, flush=True),
    "lines": lambda file: lambda row: file.writelines(f"{x}\n" for x in [row]),
    "logger": to_logger,
    "loguru": to_loguru,
    "wrapper": with_wrapper,
    "csv": lambda file: lambda row, writer=csv.writer(file): writer.writerow([row]),  # noqa: B008
    "method": lambda file: lambda row, write=file.write: write(f"{row}\n"),
    "appending": appending,
}


@dataclasses.dataclass
class Writing:
    """With `gathers`, the first turn ends at a collective after it has written its row."""

    kind: str
    gathers: bool = False
    warning = "whose state no turn can put back|writes a file|all_reduce"

    @property
    def whole(self):
        return self.gathers or self.kind in ("csv", "method", "appending")

    def __call__(self, job):
        gathers = self.gathers

        class Logging(Net):
            def forward(self, x):
                y = super().forward(x)
                self.write(y.square().mean().item())
                if gathers:
                    dist.all_reduce(torch.ones(1))
                return y

        model = job.wrap(Logging)
        with tempfile.TemporaryDirectory() as folder, open(f"{folder}/rows", "w") as file:
            PROBES["path"] = Path(file.name)
            job.nets[0].write = WRITERS[self.kind](file)
            train(job, model)
            file.flush()
            rows = PROBES.pop("path").read_text().split()
            del job.nets[0].write
        assert len(rows) == 2
        job.log += map(float, rows)


@expecting(whole=True, warning="the descriptor of an open file")
def saving_arrays(job):
    """NumPy writes to the file's descriptor. The model does not name its function."""
    model = job.wrap()
    with tempfile.TemporaryFile(buffering=0) as file:
        dump = functools.partial(np.save, file)
        job.nets[0].first.register_forward_pre_hook(lambda _, args: dump(np.array(args[0].shape)))
        train(job, model)
        file.seek(0)
        job.log += [np.load(file)[1] for _ in range(2)]
        assert not file.read()


def writing_in_a_backward_hook(job):
    model = job.wrap()
    file = io.StringIO()
    job.nets[0].last.register_full_backward_pre_hook(
        lambda _, grads: print(grads[0].shape[1], file=file)
    )
    train(job, model)
    job.log += map(float, file.getvalue().split())


@pytest.mark.oldest
def test_a_file_gets_the_rows_of_its_rank_once(launch):
    launch(compare_all_lengths, Writing("print"), Writing("csv"), writing_in_a_backward_hook)


@thorough
def test_all_kinds_of_writers(launch):
    others = [Writing(kind) for kind in WRITERS if kind not in ("print", "csv")]
    launch(compare_all_lengths, *others, Writing("print", gathers=True), saving_arrays)


# Random numbers of another thread


def draws_beside_each_pass(job, load, in_model=lambda: 1):
    """The plain run has one pass in each step, and so the first of the loader's numbers."""
    drawn = []
    asked, answered = threading.Semaphore(0), threading.Semaphore(0)
    globals()["WAITS"] = asked, answered

    def serve():
        while asked.acquire(timeout=60) and globals()["WAITS"]:
            drawn.append(load())
            answered.release()

    class Waiting(Net):
        def forward(self, x):
            asked, answered = globals()["WAITS"]
            asked.release()
            answered.acquire(timeout=60)
            return super().forward(x) * in_model()

    model = job.wrap(Waiting)
    job.nets[0].eval()  # Dropout would draw too.
    job.nets[0].training = True
    with ThreadPoolExecutor(1) as pool:
        serving = pool.submit(serve)
        train(job, model)
        globals()["WAITS"] = None
        asked.release()
        serving.result()
    job.log += itertools.chain(*drawn[:2])
    assert len(set(itertools.chain(*drawn))) == sum(map(len, drawn))
    torch.manual_seed(0)
    random.seed(0)
    np.random.seed(0)


def loader_with_imported_functions(job):
    functions = random.random, functools.partial(random.uniform, 1, 2), np.random.rand
    draws_beside_each_pass(job, lambda: [function() for function in functions])


def loader_beside_a_model_with_imported_functions(job):
    """They draw from different streams, since the plain run would otherwise have no fixed order."""
    uniform, rand = random.uniform, np.random.rand
    draws_beside_each_pass(job, lambda: [uniform(1, 2)], lambda: 1 + rand())


def loader_beside_a_model_that_draws_as_scipy_does(job):
    uniform = random.uniform
    draws_beside_each_pass(job, lambda: [uniform(1, 2)], lambda: 1 + np.random.mtrand._rand.rand())


@pytest.mark.oldest
def test_a_thread_draws_its_plain_numbers_through_imported_functions(launch):
    loops = loader_with_imported_functions, loader_beside_a_model_with_imported_functions
    launch(compare, 2, cases("DDP", *loops, loader_beside_a_model_that_draws_as_scipy_does))


def loader_on_the_gpu(job):
    def load():
        ones = torch.ones(9, device=job.device)
        noises = torch.randn_like(ones), torch.rand_like(ones), torch.normal(ones, 0.5)
        return [x.sum().item() for x in noises]

    draws_beside_each_pass(job, load)


def loader_with_seeds_on_the_gpu(job):
    seeds = itertools.count(10 * job.rank)

    def load():
        with torch.random.fork_rng([job.device]):
            torch.manual_seed(next(seeds))
            return [torch.randn(9, device=job.device).sum().item()]

    draws_beside_each_pass(job, load, lambda: 1 + torch.rand((), device=job.device))


def on_gpus(folder, *loops):
    join(folder)
    compare(2, cases("DDP", *loops), "cuda")


@thorough
def test_a_thread_draws_its_plain_numbers_on_the_gpu(gpus, tmp_path):
    gpus(on_gpus, tmp_path, loader_on_the_gpu, loader_with_seeds_on_the_gpu)


# The cache of autocast


@expecting(whole=True, warning="inside one torch.autocast block", tolerance=0.02)
def one_block_around_the_loop(job):
    """The loss would fall by a third if the weights learned."""
    model = job.wrap()
    job.nets[0].eval().training = True
    x = job.batch()
    with torch.autocast(job.device.type, torch.bfloat16):
        for _ in range(4):
            job.backward(error(model(x).float(), 1), model)
            job.step(model)
    assert job.log[-1] == pytest.approx(job.log[0], rel=0.01)


@expecting(tolerance=0.02)
def a_block_around_each_step(job):
    """The second model's call follows the first one's update, as in a GAN."""
    models = job.wrap(), job.wrap()
    for _ in range(2):
        with torch.autocast(job.device.type, torch.bfloat16):
            for model in models:
                job.backward(error(model(job.batch()) + model(job.batch()), 1), model)
                job.step(model)


@pytest.mark.oldest
def test_a_block_that_outlasts_an_update_keeps_its_casts(launch):
    loops = one_block_around_the_loop, a_block_around_each_step
    _, [(_, _, warnings), _] = launch(compare, 2, cases("DDP", *loops))[0]
    assert len(warnings) == 1


@thorough
def test_the_same_on_gpus(gpus, tmp_path):
    gpus(on_gpus, tmp_path, one_block_around_the_loop, a_block_around_each_step)


def update_without_an_optimizer():
    set_variable(2)
    job = Job("DDP")
    model = job.wrap()
    with torch.autocast("cpu", torch.bfloat16):
        error(model(job.batch()), 1).backward()
        with torch.no_grad():
            for p in model.parameters():
                p -= p.grad
        with pytest.raises(seqsync.Error, match="inside one torch.autocast block"):
            model(job.batch())


def test_an_update_without_an_optimizer_is_refused_in_such_a_block(launch):
    launch(update_without_an_optimizer)
