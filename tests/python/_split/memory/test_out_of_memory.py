"""A script that handles an out-of-memory error goes on as in the plain run.

A raised error stands in for a full GPU.
"""

import copy
import gc
import threading
import weakref

import pytest
import torch
from support.split.jobs import Job, Net, compare, error
from support.split.out_of_memory import (
    TOO_LONG,
    Limited,
    batch_of,
    retry_with_half,
    skip_on_all_ranks,
)
from support.split.variable import set_variable
from torch.cuda import OutOfMemoryError

import seqsync
from seqsync.torch._core.consistency.handshakes import Handshakes

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("workers", [2, pytest.param(4, marks=pytest.mark.prerelease)])
def test_only_the_owner_of_the_batch_raises(launch, workers):
    launch(compare, 2, [("DDP", retry_with_half), ("DDP", skip_on_all_ranks)], workers=workers)


def _fail_in_backward():
    def fail(*_):
        raise OutOfMemoryError("CUDA out of memory.")

    set_variable(2)
    job = Job("DDP")
    model = job.wrap()
    with job.nets[0].last.register_full_backward_hook(fail), pytest.raises(OutOfMemoryError):
        error(model(batch_of(job, job.rank == 0)), 1).backward()
    if job.rank == 1:
        with pytest.raises(seqsync.UnsupportedError, match="this rank has lost its batch too"):
            model(job.batch())


def test_a_rank_does_not_train_on_after_another_batch_has_cost_it_its_own(launch):
    launch(_fail_in_backward)


def _attempts():
    def attempt(is_too_long):
        job = Job("DDP")
        model = job.wrap(Limited)
        weights.append(weakref.ref(job.nets[0].first.weight))
        job.train(model, lambda *_: error(model(batch_of(job, is_too_long)), 1), steps=1)
        average = weakref.ref(copy.deepcopy(job.nets[0]))
        assert average() is None

    set_variable(2)
    gc.disable()
    weights = []
    for is_too_long in (True, False, True):
        try:
            attempt(is_too_long)
        except OutOfMemoryError:
            assert is_too_long
        torch.cuda.empty_cache()
        assert [x() is None for x in weights] == [True] * len(weights)


def test_a_dropped_model_or_copy_is_freed(launch):
    launch(_attempts)


def _dropped_during_poll():
    is_polling, has_collected = threading.Event(), threading.Event()

    def slow_poll(_):
        is_polling.set()
        has_collected.wait(0.3)  # which runs out if the collection waits for this poll

    set_variable(2)
    gc.disable()
    job = Job("DDP")
    model = job.wrap(Net)
    job.backward(error(model(job.batch(TOO_LONG)), 1), model)
    weight = weakref.ref(job.nets[0].first.weight)
    Handshakes.poll = slow_poll
    assert is_polling.wait(30)
    del job, model
    torch.cuda.empty_cache()
    has_collected.set()
    assert weight() is None


def test_a_model_is_freed_while_the_background_thread_polls_for_it(launch):
    launch(_dropped_during_poll)
