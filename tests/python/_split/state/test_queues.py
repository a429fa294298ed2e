"""Only the owner keeps what a turn puts into a queue, unless another thread may use that."""

import queue
import sys
import threading
import types
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch.utils.data import DataLoader
from turns.support import launch as launch
from turns.support import set_variable

import seqsync
from _split.support import Job, Net, error
from _split.test_offers import compare_all_lengths
from seqsync.torch._split.state import queues

pytestmark = pytest.mark.slow
thorough = pytest.mark.thorough


class MemoryBank(Net):
    """Uses its queue only when that has `size` items."""

    def __init__(self, bank, size):
        super().__init__()
        self.bank = bank
        self.size = size

    def forward(self, x):
        y = super().forward(x)
        oldest = self.bank.get() if self.bank.qsize() == self.size else 0
        self.bank.put(y.detach().mean(1))
        return y + oldest


def model_with_a_bank(wrapper):
    set_variable(2)
    job = Job(wrapper)
    model = job.wrap(lambda: MemoryBank(queue.Queue(), 10))
    job.train(model, lambda x, _: error(model(x), x), steps=10)
    with pytest.raises(seqsync.Error, match=r"different values .*test_queues.py:\d+.*deque"):
        job.train(model, lambda x, _: error(model(x), x), steps=1)


@thorough
@pytest.mark.parametrize("wrapper", ["DDP", "FSDP2"])
def test_the_first_result_that_depends_on_a_queue_is_refused(launch, wrapper):
    launch(model_with_a_bank, wrapper)


class Scheduled(Net):
    """Shortens its queue in each call from the third on."""

    def __init__(self):
        super().__init__()
        self.calls = 0
        self.gains = queue.Queue()
        for gain in range(1, 30):
            self.gains.put(gain / 10)

    def forward(self, x):
        self.calls += 1
        return super().forward(x) * (self.gains.get() if self.calls > 2 else 1)


def simple_bank():
    return MemoryBank(queue.SimpleQueue(), 4)


def model_with_an_unrestored_queue(make):
    set_variable(2)
    job = Job("DDP")
    model = job.wrap(make)
    with pytest.raises(seqsync.Error, match=r"a repeat .* other values .*test_queues.py:\d+"):
        job.train(model, lambda x, _: error(model(x), x), steps=5)


@thorough
@pytest.mark.parametrize("make", [simple_bank, Scheduled])
def test_a_repeated_pass_checks_a_queue_that_is_not_restored(launch, make):
    launch(model_with_an_unrestored_queue, make)


class Reporting(Net):
    def __init__(self):
        super().__init__()
        self.records = queue.Queue(2)

    def forward(self, x):
        y = super().forward(x)
        self.records.put_nowait(y.detach())
        y.register_hook(lambda grad: self.records.put_nowait(grad.norm()))
        return y * 2


def model_that_fills_a_queue(job):
    model = job.wrap(Reporting)
    records = job.nets[0].records
    for step in DataLoader(range(4), batch_size=None, num_workers=1):  # which has a thread
        x = job.batch()
        job.backward(job.gathered(error(model(x), x), is_due=step > 1), model)
        job.step(model)
        for _ in range(2):
            job.log.append(records.get_nowait().norm().item())
            records.task_done()
        assert records.empty() and not records.unfinished_tasks


@thorough
def test_a_queue_gets_only_the_items_of_its_rank(launch):
    launch(compare_all_lengths, [(x, model_that_fills_a_queue) for x in ("DDP", "FSDP2")])


class Pooling(Net):
    def __init__(self):
        super().__init__()
        self.pool = queue.Queue()

    def forward(self, x):
        scratch = torch.empty(70_000) if self.pool.empty() else self.pool.get()
        y = super().forward(x) * scratch.fill_(2).mean()
        self.pool.put(scratch)
        return y


def model_with_a_pool_of_buffers(job):
    model = job.wrap(Pooling)
    job.train(model, lambda x, _: error(model(x), x), steps=5)
    job.log.append(job.nets[0].pool.qsize())


class LatePool(Net):
    def __init__(self):
        super().__init__()
        self.pool = queue.Queue()
        self.lock = None

    def forward(self, x):
        if self.lock is None:
            self.lock = threading.Lock()
            self.pool.put(torch.ones(1))
        gain = self.pool.get_nowait()
        self.pool.put(gain)
        return super().forward(x) * gain


def model_that_fills_its_pool_once(job):
    model = job.wrap(LatePool)
    job.train(model, lambda x, _: error(model(x), x))
    job.log.append(job.nets[0].pool.qsize())


class Prefetching(Net):
    """Has a thread prepare a value for the next call."""

    def __init__(self):
        super().__init__()
        self.workers = ThreadPoolExecutor(1)
        self.ready = queue.Queue()
        self.ready.put(2.0)

    def forward(self, x):
        gain = self.ready.get(timeout=10)
        y = super().forward(x) * gain
        self.workers.submit(self.ready.put, gain)
        return y


def model_with_a_queue_for_its_thread(job):
    model = job.wrap(Prefetching)
    job.train(model, lambda x, _: error(model(x), x), steps=5)
    job.nets[0].workers.shutdown()
    job.log.append(job.nets[0].ready.qsize())


class Asking(Net):
    """Starts a thread in its first call, and exchanges items with it."""

    def __init__(self):
        super().__init__()
        self.questions = queue.Queue()
        self.answers = queue.Queue()
        self.thread = None

    def answer(self):
        for question in iter(self.questions.get, None):
            self.answers.put(question / 2)

    def forward(self, x):
        if self.thread is None:
            self.thread = threading.Thread(target=self.answer, daemon=True)
            self.thread.start()
            self.questions.put(3)
        y = super().forward(x) * self.answers.get(timeout=10)
        self.questions.put(3)
        return y


def model_that_starts_a_thread(job):
    model = job.wrap(Asking)
    job.train(model, lambda x, _: error(model(x), x))
    net = job.nets[0]
    net.questions.put(None)
    net.thread.join()
    job.log.append(net.answers.qsize())


@thorough
def test_a_model_with_a_harmless_queue_is_split(launch):
    cases = [(wrapper, model_with_a_pool_of_buffers) for wrapper in ("DDP", "FSDP2")]
    cases += [("DDP", model_with_a_queue_for_its_thread), ("DDP", model_that_starts_a_thread)]
    launch(compare_all_lengths, [*cases, ("DDP", model_that_fills_its_pool_once)])


def thread_of_a_local_package():
    def prefetch():
        done.wait(60)

    prefetch.__module__ = "datasets.prefetch"
    sys.modules[prefetch.__module__] = types.SimpleNamespace(__file__=__file__)
    done = threading.Event()
    assert queues.can_be_saved(queue.Queue())
    threading.Thread(target=prefetch).start()
    assert not queues.can_be_saved(queue.Queue())
    done.set()


@thorough
def test_a_local_package_with_the_name_of_a_library_may_share_a_queue(launch):
    launch(thread_of_a_local_package)
