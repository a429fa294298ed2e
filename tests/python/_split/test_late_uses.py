"""A script may read or change gradients and weights amid a step, also for the first time late."""

import dataclasses
import types
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from support.split.jobs import Job, Net, compare, error
from support.split.variable import set_variable
from support.split.weights import norm_of
from torch import nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from transformers.utils import ModelOutput

import seqsync

pytestmark = [pytest.mark.slow, pytest.mark.oldest]


def read_from(job, first_step, rank, after_the_call):
    model = job.wrap()
    for step in range(4):
        for number in range(3):
            with job.no_sync(model, number < 2):
                reads = number == 1 and step >= first_step and job.rank == rank
                norm = reads and not after_the_call and norm_of(model)
                loss = error(model(job.batch(40 - job.rank)), 1)
                job.log.append(norm or (reads and norm_of(model)))
                job.backward(loss, model)
        job.step(model)


@pytest.mark.thorough
def test_a_read_from_the_first_step_on_is_exact(launch):
    reads = (0, False), (1, False), (0, True), (1, True)
    loops = [lambda job, how=how: read_from(job, 0, *how) for how in reads]
    launch(compare, 2, [("DDP", loop) for loop in loops])


def late_read(rank, after_the_call):
    set_variable(2)
    job = Job("DDP")
    with mock.patch.object(job, "step", wraps=job.step) as step:
        with pytest.raises(seqsync.Error) as raised:
            read_from(job, 2, rank, after_the_call)
    assert step.call_count == 2
    return str(raised.value)


@pytest.mark.parametrize("rank, after_the_call", [(0, False), (1, True)])
def test_a_late_first_read_is_refused(launch, rank, after_the_call):
    text = launch(late_read, rank, after_the_call)[rank]
    assert "support/split/weights.py" in text and "gradients" in text


class WithHidden(Net):
    def __init__(self):
        super().__init__()
        self.gain = nn.Parameter(torch.tensor(1.0))

    def forward(self, x):
        self.embedded = self.first(x)
        self.embedded.retain_grad()
        hidden = self.blocks[0](self.embedded)
        return self.last(self.blocks[1](hidden)) * self.gain.exp(), hidden


def retained_hidden_states(job):
    model = job.wrap(WithHidden)
    for step in range(3):
        y, hidden = model(job.batch())
        retains = step > job.rank
        if retains:
            hidden.retain_grad()
        job.backward(job.gathered(error(y, hidden), step == 2), model)
        job.step(model)
        for x in [job.nets[0].embedded, *[hidden] * retains]:
            job.log += x.grad.norm(dim=-1).flatten().tolist()


def clamped_before_backward(job):
    model = job.wrap(WithHidden)
    (net,) = job.nets
    for step in range(4):
        loss = error(model(job.batch())[0], 1)
        if step >= 1:
            with torch.no_grad():
                net.gain.clamp_(max=0.5 / step)
        if step >= 2:
            net.last.weight.data.clamp_(-0.1, 0.1)  # which the backward pass reads
        job.backward(loss, model)
        job.step(model)


def clipping_hook(job):
    def clip_and_average(state, bucket):
        flat = bucket.buffer()
        flat.mul_((0.05 / flat.norm()).clamp(max=1) / dist.get_world_size())
        return dist.all_reduce(flat, async_op=True).get_future().then(lambda x: x.value()[0])

    model = job.wrap(bucket_cap_mb=2e-3)
    model.register_comm_hook(None, clip_and_average)
    for i in range(6):
        with job.no_sync(model, i % 2 == 0):
            job.backward(error(model(job.batch()), job.rank), model)
        if i % 2:
            job.step(model)


@dataclasses.dataclass
class Output(ModelOutput):
    """It refuses `del`, and its last field makes `copy` and `pickle` fail."""

    loss: torch.Tensor = None
    hidden: torch.Tensor = None
    more: torch.Tensor = dataclasses.field(default=None, kw_only=True)


class WithOutput(Net):
    def forward(self, x):
        y = super().forward(x)
        return Output(error(y, x), y if x.shape[1] % 2 else None, more=y.sin())


def previous_output_on_the_model(job):
    model = job.wrap(WithOutput)
    state = job.nets[0].state = types.SimpleNamespace(output=None)
    for _ in range(3):
        state.output = model(job.batch())
        job.backward(state.output.loss + state.output["more"].mean(), model)
        job.step(model)


def kernel_chosen_for_the_call(job):
    """The choice holds for a replay of the call, and for nothing after it."""
    model = job.wrap()
    for step in range(3):
        with sdpa_kernel(SDPBackend.MATH):
            loss = error(model(job.batch()), 1)
        job.backward(job.gathered(loss, step == 2), model)
        job.step(model)
        job.log.append(torch.backends.cuda.flash_sdp_enabled())


LOOPS = retained_hidden_states, clamped_before_backward, clipping_hook, previous_output_on_the_model
LOOPS += (kernel_chosen_for_the_call,)


@pytest.mark.parametrize("loop", LOOPS)
def test_the_plain_results(launch, loop):
    launch(compare, 2, [("DDP", loop)])
