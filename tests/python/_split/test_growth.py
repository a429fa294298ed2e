"""Containers on a model give the plain run's results at any size, and only new entries are sent."""

import concurrent.futures
import contextlib
import dataclasses
import functools
import heapq
import json
import queue
import sys
import threading
import warnings
from collections import OrderedDict, defaultdict, deque
from unittest import mock

import numpy as np
import pytest
import torch
from support.split.jobs import Job, Net, compare, compare_on_gpus, error, expecting, run
from support.split.states import train
from support.split.variable import set_variable
from support.versions import needs
from torch.utils._pytree import tree_leaves

import seqsync
from seqsync.torch._split.state.large import lending
from seqsync.torch._split.state.large.chunks import Chunk

pytestmark = pytest.mark.slow

LOSSES = []


@dataclasses.dataclass
class Sample:
    weight: float
    uses: int = 0


class Rows(list):
    def last(self):
        return self[-1]


class Tokenizer:
    def __init__(self, size, rank):
        self.pad_token_id = rank
        self.vocabulary = {f"token {i}": i + rank for i in range(size)}
        self.special = set(range(rank, size))


def numbers(job, size):
    return [(i % 7 + job.rank) / 10 for i in range(size)]


def tensors(job, size):
    return list(torch.tensor(numbers(job, size), device=job.device).unbind())


class Logging(Net):
    def forward(self, x):
        y = super().forward(x + self.tokenizer.pad_token_id)
        self.history["size"].append(y.detach().norm())
        self.recent += [x.shape[1]]
        self.seen.add(-x.shape[1])
        self.by_length[-x.shape[1]] = y.abs().mean()
        LOSSES.append(y.mean().item())
        return y


def logging_model(job, size):
    model = job.wrap(Logging)
    net = job.nets[-1]
    net.tokenizer = Tokenizer(size, job.rank)
    net.samples = tuple(map(Sample, numbers(job, size)))
    net.arrays = [{"x": np.zeros(2)} for _ in range(size)]
    net.history = {"size": tensors(job, size)}
    net.recent = deque(range(size), maxlen=size)
    net.seen = set(range(size))
    net.by_length = dict.fromkeys(range(size))
    LOSSES[:] = numbers(job, size)
    slopes = numbers(job, size)
    net.blocks[1].register_full_backward_hook(lambda *x: slopes.append(x[2][0].norm().item()))
    return model, net, slopes


def appended(job, size):
    model, net, slopes = logging_model(job, size)

    def loss_of(x, _):
        y = model(x)
        for each in net.history["size"], net.recent, LOSSES, slopes:
            job.log += [len(each), float(each[0]), float(each[-1])]
        job.log += [sum(net.seen), sum(net.by_length)]
        return error(y, x) + net.by_length[-x.shape[1]]

    train(job, model, loss_of)


def train_with_gain(job, gain_of, first_step=0, after_call=lambda net: None, **attributes):
    """Trains a model that multiplies its input by `gain_of(model)`, from `first_step` on."""

    class Scaled(Net):
        def forward(self, x):
            return super().forward(x * gain_of(self) if self.step >= first_step else x)

    model = job.wrap(Scaled)
    net = job.nets[0]
    vars(net).update(attributes)

    def loss_of(x, step):
        net.step = step
        y = model(x)
        after_call(net)
        return error(y, x)

    train(job, model, loss_of)
    return net


def read_in_part(job, size):
    """The script goes on before the replay."""

    def gain_of(net):
        net.history["loss"].append(net.history["loss"][0] + 1)
        gain = torch.stack(net.history["loss"][-3:]).mean() + net.schedule[net.step]
        gain += net.tokenizer.vocabulary["token 0"] + (0 in net.tokenizer.special)
        net.samples[-1].uses += 1
        net.bank[0].mul_(0.5)
        net.counts["calls"] += 1
        return (gain + net.samples[-1].weight + net.bank[0] + len(net.counts) % 3) / 4

    def after_call(net):
        job.log += [net.samples[-1].uses, net.bank[0].item(), net.counts["calls"]]
        net.history["loss"][-2] = net.history["loss"][-1] + 0.1
        net.samples[-1].weight += 0.1

    train_with_gain(
        job,
        gain_of,
        after_call=after_call,
        history={"loss": tensors(job, size)},
        schedule=tuple(numbers(job, size)),
        tokenizer=Tokenizer(size, job.rank),
        samples=list(map(Sample, numbers(job, size))),
        bank=tensors(job, size),
        counts=defaultdict(int, dict.fromkeys(range(size), 1)),
    )


def read_whole(job, size, first_step=0):
    def gain_of(net):
        net.window.append(0.5 * net.step)
        oldest = next(iter(net.cache))
        net.cache.move_to_end(oldest)
        gain = torch.stack(net.bank).mean() + net.window.pop(0) + ([0] + net.floats)[-1]
        return (gain + oldest + net.rows.last() + torch.tensor(net.schedule).mean()) / 4

    net = train_with_gain(
        job,
        gain_of,
        first_step,
        bank=tensors(job, size),
        window=numbers(job, size),
        floats=numbers(job, size),
        schedule=tuple(numbers(job, size)),
        rows=Rows(numbers(job, size)),
        cache=OrderedDict.fromkeys(range(job.rank, size)),
    )
    job.log += [*net.window, *net.cache]


def read_late(job, size):
    read_whole(job, size, first_step=2)


def changed_in_c(job, size):
    def gain_of(net):
        return heapq.heappushpop(net.heap, 1.0)

    job.log += train_with_gain(job, gain_of, heap=sorted(numbers(job, size))).heap


def read_in_c(job, size):
    class Indexing(Net):
        def forward(self, x):
            y = super().forward(x)
            self.seen.add(-x.shape[1])
            self.history["new"].append(y.detach().mean())
            gain = torch.stack(self.history["new"]).sum() + min(set(self.seen)) / 40
            return y * gain + y[..., self.columns].mean() + y.new_tensor(self.floats).mean()

    model = job.wrap(Indexing)
    net = job.nets[0]
    net.history = {"old": numbers(job, size), "new": []}
    net.columns = [i % 5 + job.rank for i in range(size)]
    net.floats = numbers(job, size)

    def loss_of(x, _):
        net.seen = set(range(size))
        return error(model(x), x)

    train(job, model, loss_of)


def copy_of_a_set(job, size):
    def gain_of(net):
        net.seen.add(-1)
        return len(set(net.seen)) % 5 + min(set(net.seen))

    train_with_gain(job, gain_of, after_call=lambda net: net.seen.remove(-1), seen=set(range(size)))


def keeps_its_class(job, size):
    def gain_of(net):
        leaves = tree_leaves([net.floats, net.bank, net.table, net.schedule])
        kinds = list(map(type, (net.floats, net.bank[0], net.table, net.schedule)))
        return len(leaves) % 7 / 7 + (kinds == [list, torch.Tensor, dict, tuple])

    floats = numbers(job, size)
    others = {"table": dict(enumerate(floats)), "schedule": tuple(floats)}
    train_with_gain(job, gain_of, floats=floats, bank=tensors(job, size), **others)


def entries_change_in_place(job, size):
    """The call writes to another entry in each step, and the script between the calls."""

    def gain_of(net):
        net.ring[net.step].add_(net.ring[net.step - 1])
        net.shadow[1].data.mul_(0.5 if net.step else 1)
        net.records[net.step]["lengths"].append(net.first.bias.detach().sum())
        net.arrays[net.step] += 1
        return (net.ring[net.step] + net.shadow[1] + net.arrays[0][0] + net.ring[-2]) / 4

    def after_call(net):
        net.ring[-2].data += 0.1
        net.arrays[0] *= 0.5

    net = train_with_gain(
        job,
        gain_of,
        after_call=after_call,
        ring=tensors(job, size),
        shadow=tensors(job, size),
        records=[{"lengths": []} for _ in range(size)],
        arrays=[np.full(2, x) for x in numbers(job, size)],
    )
    job.log += [*map(float, net.ring + net.shadow), *(x.sum() for x in net.arrays)]
    job.log += [float(sum(x["lengths"])) for x in net.records]


def too_large_to_send(job, size):
    """Only the first call can show that it changes such tensors."""

    def gain_of(net):
        net.bank.append(torch.ones(1))
        return net.bank[0].mul_(0.5).item() * 0 + 1

    with mock.patch.object(lending, "SENT_BYTES", 16):
        net = train_with_gain(job, gain_of, bank=[x + 1 for x in tensors(job, size)])
    job.log += map(float, net.bank)


def oldest_entries_leave(job, size):
    def gain_of(net):
        net.todo.discard(net.step)
        return min(net.todo) + len(net.sparse) % 3

    sparse = [torch.eye(2).to_sparse() for _ in range(200)]
    job.log += sorted(train_with_gain(job, gain_of, todo=set(range(size)), sparse=sparse).todo)


class Callback:
    def note(self):
        LOSSES.append(1)


def callback_on_rank_0(job, size):
    def gain_of(net):
        return 1 + len([callback.note() for callback in net.callbacks])

    LOSSES.clear()
    train_with_gain(job, gain_of, callbacks=[Callback()] if job.rank == 0 else [])
    job.log.append(len(LOSSES))


def entry_has_another_name(job, size):
    bank = tensors(job, size)
    train_with_gain(job, lambda net: net.gain, bank=bank, gain=bank[0].add_(1))


def only_on_rank_0(job, size):
    def gain_of(net):
        gain = getattr(net, "history", [1])[-1] + getattr(net, "table", {"a": [1]})["a"][-1]
        net.logs["train"].setdefault("loss", [0.5]).append(gain)
        return gain * net.logs["train"]["loss"][-2]

    attributes = {"logs": {"train": {}}}
    if job.rank == 0:
        attributes = {"history": numbers(job, size), "table": {"a": numbers(job, size)}}
        attributes["logs"] = {"train": {"loss": numbers(job, size)}}
    job.log += train_with_gain(job, gain_of, **attributes).logs["train"]["loss"]


def read_by_a_hook_of_rank_0(job, size):
    model = job.wrap()
    net = job.nets[0]
    net.last.history = tensors(job, size)
    taken = numbers(job, size)
    take = taken.append
    if job.rank == 0:
        net.last.register_forward_hook(lambda layer, *_: take(layer.history[-1].item()))
    train(job, model, lambda x, _: error(model(x), x))
    job.log += taken


def read_in_a_checkpoint(job, size):
    model = job.wrap(lambda: Net(reentrant=False))
    gains = numbers(job, size)
    job.nets[0].first.register_forward_hook(lambda *_: gains.append(gains[-1] + 0.1))
    job.nets[0].blocks[0].qkv.register_forward_hook(lambda *x: x[2] * max(gains) * gains[-2])
    train(job, model, lambda x, _: error(model(x), x))
    job.log += gains


def read_by_compiled_code(job, size):
    @torch.compile(backend="eager", fullgraph=True)
    def gain_of(net):
        net.is_used = True
        return net.first.bias.detach() + net.gains[3]

    torch.compiler.reset()
    with logger(None):  # so assignments are watched
        train_with_gain(job, gain_of, gains=numbers(job, size))


@contextlib.contextmanager
def logger(net):
    """Yields a function that has another thread work on `net` once, and what that has drained."""
    requests = queue.Queue()
    drained = []

    def work():
        while requests.get():
            net.should_stop = True
            while net.records:
                drained.append(net.records.pop(0))
            net.inbox.append(len(json.dumps(net.inbox)))
            requests.task_done()

    def run_once():
        requests.put(True)
        requests.join()

    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    try:
        yield run_once, drained
    finally:
        requests.put(False)
        thread.join()


def written_by_a_thread(job, size, call_appends=False):
    """The thread works during the first pass of each step, which only one rank owns."""
    model = job.wrap()
    net = job.nets[0]
    net.records = numbers(job, size)
    net.inbox = numbers(job, size)
    is_due = threading.Event()

    def hook(_, args, output):
        if is_due.is_set():
            is_due.clear()
            run_once()

    def append(_, args, output):
        net.records.append(output.shape[1])

    if call_appends:
        net.first.register_forward_hook(append)

    def loss_of(x, _):
        net.should_stop = False
        is_due.set()
        y = model(x)
        job.log += [net.should_stop, *net.records]
        return error(y, x)

    with logger(net) as (run_once, drained), net.first.register_forward_hook(hook):
        train(job, model, loss_of)
    job.log += [*drained, *net.inbox]


def thread_on_rank_0(job, size):
    """Only that rank knows that a thread uses the lists. The call does not."""
    model = job.wrap()
    net = job.nets[0]
    net.records = numbers(job, size)
    net.inbox = numbers(job, size)
    with logger(net) if job.rank == 0 else contextlib.nullcontext((int, [])) as (run_once, drained):
        is_due = threading.Event()

        def hook(*_):
            if is_due.is_set():
                is_due.clear()
                run_once()

        net.first.register_forward_hook(hook)
        train(job, model, lambda x, _: is_due.set() or error(model(x), x))
    job.log += [*drained, *net.inbox]


def read_by_a_thread_too(job, size):
    """A constant list is no obstacle. A dict that differs is one, and the layers take the turns."""
    attributes = {"records": [0.5] * 3, "inbox": {"gain": 1 + job.rank * (size > 100)}}
    with logger(None):
        train_with_gain(job, lambda net: net.records[0] * net.inbox["gain"], **attributes)


def drained_by_a_thread(job, size):
    """The model's own code then runs once on each rank, and its layers take the turns."""
    written_by_a_thread(job, size, call_appends=True)


def beside_a_busy_thread(job, size):
    """Nothing tells which containers the thread of a pool uses, so they are searched."""
    model = job.wrap()
    net = job.nets[0]
    net.notes = {"table": dict.fromkeys(range(size)), "queue": deque(range(size))}
    has_ended = threading.Event()

    def work():
        while not has_ended.is_set():
            for table in net.notes["table"], vars(net.last):
                if table.pop("note", None) is None:
                    table["note"] = [1]
            net.notes["queue"].rotate()

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        future = pool.submit(work)
        try:
            train(job, model, lambda x, _: error(model(x), x))
        finally:
            has_ended.set()
            sys.setswitchinterval(interval)
        future.result()


def with_sizes(loop, sizes, job):
    warnings.filterwarnings("ignore", ".* entries, and saving")  # true beside a tiny model
    loop(job, sizes[job.rank])


def cases(wrapper, sizes, *loops):
    return [(wrapper, functools.partial(with_sizes, loop, sizes)) for loop in loops]


USUAL = appended, read_in_part, read_late, written_by_a_thread
OTHERS = (
    *(read_whole, read_in_c, copy_of_a_set, changed_in_c, entry_has_another_name, only_on_rank_0),
    *(read_by_a_hook_of_rank_0, read_in_a_checkpoint, keeps_its_class, drained_by_a_thread),
    *(entries_change_in_place, too_large_to_send, oldest_entries_leave, callback_on_rank_0),
    *(thread_on_rank_0, read_by_a_thread_too),
)


@pytest.mark.thorough
def test_containers_that_are_large_on_one_rank(launch):
    launch(
        compare,
        2,
        cases("DDP", (200, 9), read_in_part, written_by_a_thread, keeps_its_class, only_on_rank_0),
    )


@pytest.mark.prerelease
@pytest.mark.parametrize("sizes", [(6, 9), (127, 254)], ids=["small", "growing"])
def test_containers_of_any_size(launch, sizes):
    launch(compare, 2, cases("DDP", sizes, *OTHERS, *USUAL))


@pytest.mark.thorough
def test_a_short_batch_beside_a_turn(launch, monkeypatch):
    monkeypatch.setenv("SEQSYNC_SPLIT_ABOVE", "40")
    loops = cases("DDP", (300, 200), appended, read_in_part)
    launch(compare, 2, [(wrapper, expecting(whole=True)(loop)) for wrapper, loop in loops])


@pytest.mark.prerelease
def test_very_large_containers(launch):
    launch(compare, 2, cases("DDP", (7_000, 5_000), appended, read_in_part))


@pytest.mark.prerelease
@needs("torch", "2.6", "FSDP2 on CPUs")
def test_fsdp(launch):
    launch(compare, 2, cases("FSDP2", (300, 200), read_in_part, read_late))


@pytest.mark.thorough
def test_gpus(gpus, tmp_path):
    loops = read_in_part, read_by_a_hook_of_rank_0, entries_change_in_place
    gpus(compare_on_gpus, tmp_path, 2, cases("DDP", (300, 200), *loops))


@pytest.mark.prerelease
def test_compiled_code(launch):
    launch(compare, 2, cases("DDP", (300, 200), read_by_compiled_code))


@pytest.mark.prerelease
def test_a_busy_thread_breaks_no_search(launch):
    launch(compare, 2, cases("DDP", (40, 50), beside_a_busy_thread))


def entries_pickled_in_a_step():
    """Returns how many entries this rank pickles or unpickles in the third step."""
    set_variable(2)
    job = Job("DDP")
    model = job.wrap()
    net = job.nets[0]
    net.history = {"loss": numbers(job, 5000), "norm": tensors(job, 300)}
    net.samples = list(map(Sample, numbers(job, 1000)))
    net.logs = defaultdict(list, {"train": numbers(job, 300)} if job.rank == 0 else {})

    def loss_of(x, step):
        net.history["loss"].append(step + job.rank / 2)
        net.history["norm"].append(x.norm())
        if job.rank == 0:
            net.logs["train"].append(step)
        net.samples.append(Sample(step + job.rank / 2))
        return error(model(x), x)

    job.train(model, loss_of, steps=2)
    with mock.patch.object(Chunk, "__init__", autospec=True, side_effect=Chunk.__init__) as new:
        job.train(model, loss_of, steps=1)
    return sum(len(items) for (*_, items), _ in new.call_args_list)


def test_only_the_tail_of_a_history_is_sent(launch):
    assert launch(entries_pickled_in_a_step) == [7, 7]


def read_by_its_name(job, size, first_step=0):
    """No code names this attribute, and the call changes one of its entries."""

    def gain_of(net):
        sample = getattr(net, "".join(["sam", "ples"]))[-1]
        sample.uses += 1
        return sample.weight + sample.uses / 4

    samples = list(map(Sample, numbers(job, size)))

    def after_call(net):
        job.log.append(samples[-1].uses)
        samples[-1].weight += job.rank / 2

    train_with_gain(job, gain_of, first_step, after_call, samples=samples)


def read_by_its_name_late(job, size):
    read_by_its_name(job, size, first_step=2)


@pytest.mark.thorough
def test_an_attribute_that_no_code_names_may_be_read_at_any_step(launch):
    launch(compare, 2, cases("DDP", (300, 200), read_by_its_name, read_by_its_name_late))


CHUNKS_OF_1000 = 3 + 14 + 8


def looks_inside_entries():
    set_variable(2)
    job = Job("DDP")
    model = job.wrap()
    job.nets[0].manifest = Tokenizer(1, 0)
    job.nets[0].manifest.rows = [{"seconds": x} for x in numbers(job, 1000)]
    counts = []
    for _ in range(2):
        original = Chunk.changed_containers
        with mock.patch.object(Chunk, original.__name__, autospec=True, side_effect=original) as x:
            job.train(model, lambda x, _: error(model(x), x), steps=1)
        counts.append(x.call_count)
    assert "rows" not in vars(Tokenizer)
    return counts


def test_later_calls_look_inside_an_unread_attribute_only_once(launch):
    for first, second in launch(looks_inside_entries):
        assert first > 4 * second == 4 * CHUNKS_OF_1000


def warnings_with_a_long_history():
    set_variable(2)

    def loop(job):
        train_with_gain(job, lambda net: 1, gains=[1.0] * 200, history=numbers(job, 500_000))

    return run(loop, "DDP").warnings


@pytest.mark.prerelease
def test_one_warning_names_a_container_that_takes_most_of_a_step(launch):
    for (text,) in launch(warnings_with_a_long_history):
        assert text.startswith("history has 500,000 entries")


def gradient_into_a_history():
    set_variable(2)
    job = Job("DDP")
    history = list(torch.ones(200, requires_grad=True).unbind())
    with pytest.raises(seqsync.Error, match=r"depends on an entry of history, which needs a grad"):
        train_with_gain(job, lambda net: net.history[-1], history=history)


@pytest.mark.thorough
def test_a_gradient_into_a_large_container_is_refused(launch):
    launch(gradient_into_a_history)
