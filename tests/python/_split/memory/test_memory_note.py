"""An error of the real allocator gets one note, with its place, its holders and a remedy."""

import contextlib
import ctypes
import io
import sys
import traceback
from unittest import mock

import mock_gpu
import pytest
import torch
import torch.distributed as dist
from support.core.allocator import SETTING, allocate_too_much, fragment, mebibytes
from support.gpus import join
from support.split.jobs import Job, Net
from support.split.short import threshold
from support.split.variable import set_variable
from torch import nn
from torch.cuda import OutOfMemoryError
from torch.nn.parallel import DistributedDataParallel

pytestmark = [pytest.mark.slow, pytest.mark.thorough]

SPLIT = "Net over 2 ranks, for the batch of rank"
SHORT = "has not split the call of Net, since its batch counts as short"


@contextlib.contextmanager
def noting(*phrases):
    with pytest.raises(OutOfMemoryError) as raised:
        yield
    with contextlib.redirect_stderr(io.StringIO()) as output:
        raised.value.__suppress_context__ = True
        raised.value.__cause__ = None
        sys.excepthook(raised.type, raised.value, raised.tb)
    traceback.clear_frames(raised.tb)
    text = output.getvalue()
    assert raised.type is OutOfMemoryError and text.count("seqsync: ") == 1, text
    assert all(phrase in text for phrase in phrases), text
    assert "docs/" not in text.partition("seqsync: ")[2], text  # which a wheel lacks
    assert "an unknown amount" not in text, text  # the allocator's error has the sizes
    assert text.count("is fragmented") == (f"Set {SETTING}" in phrases), text


def forward(job):
    model = job.wrap()
    with noting(SPLIT, "KiB of weights", "Next: Checkpoint"):
        job.nets[0].last.register_forward_hook(allocate_too_much)
        try:
            model(job.batch())
        finally:
            dist.barrier()


def fragmented(job):
    model = job.wrap()
    job.nets[0].last.register_forward_hook(fragment)
    with noting(SPLIT, f"Set {SETTING}"):
        model(job.batch())


def backward(job):
    model = job.wrap(lambda: Net(reentrant=False))
    job.nets[0].last.register_full_backward_hook(allocate_too_much)
    with noting(SPLIT, "SEQSYNC_TILE_TOKENS"):
        model(job.batch()).sum().backward()


class Heavy(Net):
    def __init__(self):
        super().__init__()
        self.tables = nn.ParameterList(torch.empty(1 << 28, device="cuda") for _ in range(15))

    def forward(self, x):
        mebibytes(40_000)  # which fits beside the weights and DDP's buckets, but no gradients
        return super().forward(x) + sum(table[0] for table in self.tables)


def beside_gradients(job):
    model = DistributedDataParallel(Heavy().cuda())
    with noting("Later turns run beside 15.0 GiB of gradients", "under no_sync"):
        with model.no_sync():
            try:
                model(job.batch()).sum().backward()
            finally:
                dist.barrier()


def short_forward(job):
    model = job.wrap()
    job.nets[0].last.register_forward_hook(allocate_too_much)
    with threshold("1000"), noting(SHORT, "Next: Set SEQSYNC_SPLIT_ABOVE"):
        model(job.batch())


def short_backward(job):
    model = job.wrap()
    job.nets[0].last.register_full_backward_hook(allocate_too_much)
    with threshold("1000"), noting("backward pass", SHORT):
        model(job.batch()).sum().backward()


def after_a_short_step(job):
    """The short call has had its backward pass, so it is not to blame."""
    with threshold("1000"):
        job.wrap()(job.batch()).sum().backward()
    y = 2 * job.batch().requires_grad_()
    y.register_hook(allocate_too_much)
    with noting("backward pass", "Next: Compute the loss in chunks"):
        y.sum().backward()


class Critic(Net):
    pass


def in_an_earlier_whole_call(job):
    model = job.wrap()
    critic = job.wrap(Critic)
    x = 2 * job.batch().requires_grad_()
    with threshold("1000"):
        with job.nets[0].last.register_full_backward_hook(allocate_too_much):
            with noting("backward pass", SHORT):
                (model(x).sum() + critic(job.batch()).sum()).backward()
        x.register_hook(allocate_too_much)
        with noting("outside the split calls.\n", "Next: Compute the loss in chunks"):
            model(2 * x).sum().backward()


def beside_communicators(job):
    """They have over a quarter of this GPU."""
    model = job.wrap()
    job.nets[0].last.register_forward_hook(lambda *_: mebibytes(6000))
    with noting("1.4 GiB of seqsync's communicators", "Next: Checkpoint"):
        try:
            model(job.batch())
        finally:
            dist.barrier()


def beside_another_process(job):
    job.wrap()(job.batch()).sum().backward()
    cuda = ctypes.CDLL("libcuda.so.1")
    assert not cuda.cudaMalloc(ctypes.byref(ctypes.c_void_p()), ctypes.c_size_t(50 << 30))
    with noting("GiB of memory outside PyTorch's allocator", "Next: Look for other processes"):
        mebibytes(40_000)


def outside(job):
    job.teacher = nn.Sequential(nn.Embedding(15 << 15, 1 << 15, device="meta"))
    job.teacher.to_empty(device="cuda")
    model = job.wrap()
    model(job.batch()).sum().backward()
    p = nn.Parameter(torch.empty(1 << 28, device="cuda"))
    p.grad = torch.empty_like(p)
    optimizer = torch.optim.SGD([p], 0.1, momentum=0.9)
    optimizer.step()
    held = (
        "60.0 GiB of weights of Sequential, 2.0 GiB of optimizer state, 1.4 GiB of seqsync's "
        "communicators"
    )
    with noting("has not split this code", held, "Shard the weights"):
        mebibytes(18_000)
    with noting("has not split this code", "Next: Run this code on smaller pieces"):
        allocate_too_much()


def never_found(job):
    class Hungry(nn.Module):
        def forward(self, x):
            allocate_too_much()

    teacher = nn.Sequential(*Net().blocks).cuda()
    job.wrap()(job.batch()).sum().backward()
    y = teacher(job.batch())
    y.register_hook(allocate_too_much)
    with noting("backward pass", "has not recognized Sequential"):
        y.sum().backward()
    with noting("has not recognized Sequential", "nn.ModuleList"):
        teacher.append(Hungry())(job.batch())


def run(folder, script, wrapper):
    join(folder)
    set_variable(2)
    script(Job(wrapper, "cuda"))


SCRIPTS = forward, fragmented, backward, short_forward, short_backward, outside, never_found
SCRIPTS += after_a_short_step, beside_gradients, in_an_earlier_whole_call, beside_another_process


@pytest.mark.parametrize("script, wrapper", [*((x, "DDP") for x in SCRIPTS), (forward, "FSDP2")])
def test_the_note(gpus, tmp_path, script, wrapper):
    gpus(run, tmp_path, script, wrapper, env=mock_gpu.settings(without_values=1))


def test_communicators_are_not_taken_for_other_processes(gpus, tmp_path):
    env = mock_gpu.settings(without_values=1, memory_mib=8000)
    gpus(run, tmp_path, beside_communicators, "DDP", env=env)


def without_a_current_device(folder):
    join(folder)
    set_variable(2)
    job = Job("DDP", torch.device("cuda", torch.cuda.current_device()))
    job.wrap()(job.batch()).sum().backward()
    with mock.patch.object(torch.cuda, "current_device", return_value=7):
        with noting("KiB of weights of Net", "1.4 GiB of seqsync's communicators"):
            allocate_too_much()


def test_the_note_reads_the_device_of_the_weights(gpus, tmp_path):
    gpus(without_a_current_device, tmp_path, env=mock_gpu.settings(without_values=1))
