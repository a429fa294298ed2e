"""Draws the events of a long job at late, random steps, and compares the job with its plain run.

SEQSYNC_TEST_STEPS sets the length, and SEQSYNC_TEST_SEEDS the seeds. With `-s`, each run prints its
resident memory and the CPU time of a step, for each quarter of its steps.
"""

import contextlib
import copy
import dataclasses
import mmap
import os
import pickle
import random
import signal
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from support.seeds import seeds_from
from support.split.auto import compare_in_drawn_memory
from support.split.jobs import PROBES, Net, compare, error
from support.split.out_of_memory import ALONE, TOO_LONG
from support.split.signals import arm, send_if_armed
from torch.cuda import OutOfMemoryError
from torch.utils.flop_counter import FlopCounterMode

pytestmark = pytest.mark.slow

FOR_ALL = "gather", "background save", "signal", "retain", "profile", "count", "validate", "history"
# Where a wrapper lacks an event, its plain run cannot have that event either.
EVENTS = {
    "DDP": (*FOR_ALL, "skip", "retry", "clamp", "copy", "accumulate"),
    "FSDP2": FOR_ALL,
    "ZeRO-2": (*FOR_ALL, "skip", "retry", "clamp"),
    "ZeRO-3": FOR_ALL,
}
DEADLINE = 120  # seconds


class Soaked(Net):
    def __init__(self):
        super().__init__(layers=1)
        self.history = {"loss": []}
        self.signals = 0

    def forward(self, x):
        hidden = self.first(x)
        if x.shape[1] >= TOO_LONG:
            raise OutOfMemoryError("CUDA out of memory.")
        send_if_armed()
        return self.last(self.blocks[0](hidden)), hidden


@dataclasses.dataclass
class Soak:
    """A loop. Each event comes once in every 500 steps, and none in the first third."""

    seed: int
    steps: int
    warning = ALONE
    tolerance = 1e-4  # rounding adds up over thousands of steps

    def __call__(self, job):
        self.model = job.wrap(Soaked)
        (self.net,) = job.nets
        self.job = job
        signal.signal(signal.SIGUSR1, self.on_signal)
        self.background = dist.new_group(backend="gloo")
        draw = random.Random(self.seed)
        events = EVENTS[job.wrapper] * (1 + self.steps // 500)
        late = draw.sample(range(self.steps // 3, self.steps), len(events))
        by_step = dict(zip(late, events, strict=True))
        costs = []
        for step in range(self.steps):
            start = time.process_time()
            is_chosen = draw.randrange(dist.get_world_size()) == job.rank
            with contextlib.ExitStack() as stack:
                self.prepare(by_step.get(step), is_chosen, stack)
                self.train("accumulate" if step == 0 else by_step.get(step), is_chosen)
            job.log.append(self.net.signals)
            pages = int(Path("/proc/self/statm").read_text().split()[1])
            costs.append((1000 * (time.process_time() - start), pages * mmap.PAGESIZE / 2**20))
        PROBES["costs"] = costs

    def on_signal(self, *_):
        self.net.signals += 1
        dist.barrier()

    def save(self):
        for _ in range(20):
            dist.barrier(self.background)

    def prepare(self, event, is_chosen, stack):
        if event == "background save":
            saving = stack.enter_context(ThreadPoolExecutor(1)).submit(self.save)
            stack.callback(saving.result, DEADLINE)
        elif event == "signal":
            arm()
        elif event == "profile" and is_chosen:
            stack.enter_context(torch.profiler.profile())
        elif event == "count" and is_chosen:
            stack.enter_context(FlopCounterMode(display=False))
        elif event == "validate":
            with torch.no_grad():
                self.job.log.append(self.model(self.job.batch())[0].norm().item())
        elif event == "history" and is_chosen:
            self.net.history["loss"] += [0.5] * 5000
        elif event == "copy" and is_chosen:
            assert b"seqsync" not in pickle.dumps(copy.deepcopy(self.net))

    def train(self, event, is_chosen):
        job, model = self.job, self.model
        if event == "accumulate" and job.wrapper == "DDP":
            with model.no_sync():
                job.backward(error(model(job.batch())[0], 1), model)

        x = job.batch(TOO_LONG if is_chosen and event in ("skip", "retry") else None)
        try:
            y, hidden = model(x)
        except OutOfMemoryError:
            job.log.append(-1)
            if event == "retry":
                y, hidden = model(x := x[:, :30])
        if event == "skip":
            dist.barrier()
            return

        if event == "retain" and is_chosen:
            hidden.retain_grad()
        if event == "clamp":
            self.net.last.weight.data.clamp_(-0.2, 0.2)
        loss = job.gathered(error(y, x.sin()) + error(hidden, x), event == "gather")
        job.backward(loss, model)
        job.step(model)
        self.net.history["loss"].append(loss.detach())
        if hidden.retains_grad:
            job.log.append(hidden.grad.norm().item())


def by_quarter(costs):
    size = len(costs) // 4
    quarters = (zip(*costs[i * size : (i + 1) * size], strict=True) for i in range(4))
    return ", ".join(f"{statistics.median(ms):.0f} ms {max(mib):.0f} MiB" for ms, mib in quarters)


def case(wrapper, workers):
    marks = [] if (wrapper, workers) == ("DDP", 2) else [pytest.mark.prerelease]
    marks += [pytest.mark.xdist_group("frameworks")] * wrapper.startswith("ZeRO")
    return pytest.param(wrapper, workers, marks=marks)


@pytest.mark.prerelease
@pytest.mark.parametrize("wrapper, workers", [case(x, n) for x in EVENTS for n in (2, 4)])
def test_a_job_with_late_events(request, launch, wrapper, workers):
    if wrapper.startswith("ZeRO"):
        request.getfixturevalue("with_deepspeed")
    steps = int(os.environ.get("SEQSYNC_TEST_STEPS", 30))
    cases = [(wrapper, Soak(seed, steps)) for seed in seeds_from(workers, 1)]
    _, runs = launch(compare, 2, cases, workers=workers)[0]
    for split, plain, _ in runs:
        print(f"\n{wrapper} on {workers} ranks, split: {by_quarter(split['costs'])}")
        print(f"{wrapper} on {workers} ranks, plain: {by_quarter(plain['costs'])}")


@pytest.mark.parametrize("wrapper, workers", [case(x, 4) for x in EVENTS])
def test_late_events_in_drawn_memory(request, launch, wrapper, workers):
    if wrapper.startswith("ZeRO"):
        request.getfixturevalue("with_deepspeed")
    steps = int(os.environ.get("SEQSYNC_TEST_STEPS", 30))
    cases = [(wrapper, Soak(seed, steps)) for seed in seeds_from(workers, 1)]
    for sizes in launch(compare_in_drawn_memory, cases, workers=workers):
        assert set(sizes) == {1, 2, 4}
