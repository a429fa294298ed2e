"""A script's own loop with accumulation: extra micro-batches, and the cost of its meetings."""

import functools
import itertools
from types import SimpleNamespace
from unittest import mock

import pytest
from support.split.auto import routes_of_calls
from support.split.jobs import PROBES, Job, Net, compare, error, expecting
from support.split.short import LONG
from support.split.variable import set_variable

from seqsync.torch._split.decision import fitting
from seqsync.torch._split.model.meetings import Meetings
from seqsync.torch._split.model.watched import MARK
from seqsync.torch._split.prediction import room
from seqsync.torch._split.reporting import training as training_module

pytestmark = pytest.mark.slow

# The lengths of each rank's micro-batches, in each step
STEPS = [
    ([LONG, 20], [LONG, 20]),
    ([20, 20, 25], [20, 30]),
    ([LONG], [LONG, 20, 20]),
    ([20, LONG], [LONG, 20]),
]


def accumulate(job, model, lengths, calls=1):
    for i, tokens in enumerate(lengths):
        with job.no_sync(model, i + 1 < len(lengths)):
            job.backward(sum(error(model(job.batch(tokens)), 1) for _ in range(calls)), model)
    job.step(model)


def with_extra_micro_batches(calls, job):
    model = job.wrap()
    original = Meetings.have_all_come
    waits = PROBES["waits"] = []

    def have_all_come(meetings):
        waits[-1].append(original(meetings))
        return waits[-1][-1]

    with mock.patch.object(Meetings, "have_all_come", have_all_come):
        for lengths in STEPS:
            waits.append([])
            accumulate(job, model, lengths[job.rank], calls)


def _waits_by_step(calls):
    marks = expecting(whole=True, warning="other ranks do not make the call|comes between")
    loop = marks(functools.partial(with_extra_micro_batches, calls))
    _, ((probes, _, _),) = compare(2, [("DDP", loop)])
    return probes["waits"]


@pytest.mark.cases(thorough=["2"])
@pytest.mark.parametrize("calls", [1, 2])
def test_an_extra_micro_batch_waits_for_no_rank(launch, calls):
    common = [[True] * calls * min(map(len, lengths)) for lengths in STEPS]
    assert launch(_waits_by_step, calls) == [common] * 2


def _waits_after_a_measurement():
    """The ranks have different numbers of micro-batches, and their first call begins again."""
    fitting._TIGHT = 1e30
    set_variable("auto")
    job = Job("DDP")
    with routes_of_calls() as routes:
        accumulate(job, job.wrap(), [LONG] * (2 - job.rank))
    return routes


def test_a_call_that_begins_again_is_no_extra_micro_batch(launch):
    assert launch(_waits_after_a_measurement) == [["T"], ["T"]]


def _operators_of_a_loop(repeats):
    class Looping(Net):
        def forward(self, x):
            for _ in range(repeats):
                x = super().forward(x)
            return x

    job = Job("DDP")
    model = job.wrap(Looping)
    accumulate(job, model, [LONG])
    return vars(model.module)[MARK].short_calls.limits(model.module, True).operators


def _operators_of_two_loops():
    set_variable("auto")
    return _operators_of_a_loop(1), _operators_of_a_loop(5)


def test_a_turn_counts_the_operators_of_a_loop(launch):
    once, five_times = launch(_operators_of_two_loops)[0]
    assert five_times > 4 * once > 40


def _lines_about_waits(seconds_of_wait, free_bytes):
    """On this clock, a micro-batch takes 10 s, and each meeting so many."""
    lines = set_variable("auto")
    room.free_bytes = lambda _: free_bytes
    now = 0
    training_module.time = SimpleNamespace(monotonic_ns=lambda: now * 10**9)
    training_module.training.reset()
    original = Meetings.have_all_come

    def have_all_come(meetings):
        nonlocal now
        now += seconds_of_wait
        return original(meetings)

    def work(*_):
        nonlocal now
        now += 10

    Meetings.have_all_come = have_all_come
    job = Job("DDP")
    model = job.wrap()
    model.register_forward_hook(work)
    for lengths in itertools.repeat([LONG] * 3, 8):
        accumulate(job, model, lengths)
    return sum("costs over a tenth of the time" in line for line in lines)


@pytest.mark.cases(thorough=["4-65536-0"])
@pytest.mark.parametrize(
    "seconds_of_wait, free_bytes, lines", [(4, 1 << 30, 1), (1, 1 << 30, 0), (4, 1 << 16, 0)]
)
def test_one_line_says_if_needless_meetings_cost_a_tenth(
    launch, seconds_of_wait, free_bytes, lines
):
    assert launch(_lines_about_waits, seconds_of_wait, free_bytes) == [lines, 0]
