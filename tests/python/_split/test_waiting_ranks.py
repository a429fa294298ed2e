"""Ranks that wait in a barrier or at their next training call serve a long call of one rank."""

import copy
import os
import signal
import threading
from unittest import mock

import mock_gpu
import pytest
import torch
import torch.distributed as dist
from support.gpus import join
from support.models.autoencoders import VAES
from support.split.jobs import Net, cases, compare, error, expecting, run
from support.split.offered_calls import frozen, splitting, train, validate
from support.split.short import threshold
from support.split.variable import set_variable
from support.versions import needs
from torch import nn
from torch.distributed import barrier
from torch.nn.parallel import DistributedDataParallel

from seqsync.torch._internals import compat
from seqsync.torch._split.waiting import idle, offers

pytestmark = [pytest.mark.slow, needs("torch", "2.8", "a barrier that shows whether it blocks")]

thorough = pytest.mark.thorough
prerelease = pytest.mark.prerelease
ALONE = "other ranks do not make the call"


class Stateful(Net):
    """Each call changes a buffer and an attribute, and draws random numbers."""

    def __init__(self):
        super().__init__()
        self.register_buffer("level", torch.zeros(()))
        self.calls = 0

    def forward(self, x):
        self.calls += 1
        self.level += torch.rand((), device=x.device)
        return super().forward(x + self.level / self.calls)


def has_variable():
    return "SEQSYNC_SPLIT" in os.environ


def alone(job, owner, model, is_served=True, calls=1, mode=torch.no_grad):
    if job.rank == owner % dist.get_world_size():
        for i in range(calls):
            with splitting(is_served):
                validate(job, model, mode, tokens=64 + 8 * i)


def log_state(job, net):
    job.log += [x.training for x in net.modules()]
    job.log += [net.calls, net.level.item()]
    job.log += [p.grad.norm().item() for p in net.parameters() if p.grad is not None]


def compare_loops(size, loops, device="cpu"):
    with threshold("0"):
        compare(size, loops, device)


def on_gpus(folder, size, loops):
    join(folder)
    compare_loops(size, loops, "cuda")


# Served calls


def in_a_barrier(job):
    model = job.wrap(Stateful)
    (net,) = job.nets
    alone(job, 0, net)
    dist.barrier()
    job.backward(error(model(job.batch()), 1), model)
    alone(job, -1, net, calls=2, mode=torch.inference_mode)
    if job.rank == 0:
        net.blocks[0].eval()
    barrier()
    log_state(job, net)
    job.step(model)
    train(job, model)


def at_the_next_training_call(job):
    """DDP rebuilds its buckets in the second step, and broadcasts its buffers in each."""
    model = job.wrap(Stateful)
    (net,) = job.nets
    for owner in 0, -1, -1:
        alone(job, owner, net, calls=2)
        train(job, model)
        log_state(job, net)


def without_buffers(job):
    model = job.wrap()
    for owner in -1, 0, 0:
        alone(job, owner, job.nets[0])
        train(job, model)


def copies_in_no_wrapper(job):
    """Only the owner updates the average, which has the class of the teacher."""
    model = job.wrap()
    teacher = frozen(job)
    average = copy.deepcopy(job.nets[0])
    for _ in range(2):
        train(job, model)
        if job.rank == 0:
            average.load_state_dict(job.nets[0].state_dict())
        alone(job, 0, average)
        alone(job, 0, teacher)
        dist.barrier()
    job.log.append(average.last.weight.norm().item())
    with splitting():
        validate(job, teacher)


def through_ddp(job):
    """The owner's call takes part in the others' next broadcast of the buffers."""
    model = job.wrap(Stateful)
    train(job, model, steps=2)
    alone(job, 0, model, calls=2)
    train(job, model)


def at_an_offer(job):
    """The others' next step begins with the call of a teacher."""
    model = job.wrap()
    teacher = frozen(job)
    for _ in range(2):
        job.train(model, lambda x, _: error(teacher(x), model(x)), steps=1)
        alone(job, 0, job.nets[0], calls=2)
    train(job, model)


def in_training_mode(job):
    model = job.wrap(Stateful)
    train(job, model)
    if job.rank == 0:
        with splitting(), torch.no_grad():
            job.log.append(model.module(job.batch(64)).std().item())
    else:
        model.eval()
    with torch.autocast(job.device.type, torch.bfloat16, enabled=job.rank > 0):
        dist.barrier()
    log_state(job, model.module)


def in_the_barrier_of_a_framework(job):
    model = job.wrap()
    train(job, model)
    alone(job, 0, job.nets[0])
    framework = job._framework
    framework.barrier() if job.wrapper == "Fabric" else framework.wait_for_everyone()


def behind_a_running_broadcast(job):
    """On a real GPU, the host goes on from DDP's broadcast to the meeting of the ranks."""
    model = job.wrap(Stateful)
    (net,) = job.nets
    running = []

    def broadcast(buffers, *_):
        running.extend(dist.broadcast(x, 0, async_op=True) for x in buffers)

    def wait(*_):
        while running:
            running.pop().wait()

    def when_met(original):
        return lambda *args: (original(*args), wait())[0]

    train(job, model, steps=2)
    model._distributed_broadcast_coalesced = broadcast
    net.register_forward_pre_hook(wait)
    meetings = vars(net)["_seqsync_watched"].meetings if has_variable() else mock.Mock()
    meetings._intents_of_all = when_met(meetings._intents_of_all)
    for owner in 0, 1:
        alone(job, owner, net, calls=2)
        train(job, model)
        log_state(job, net)


USUAL = cases("DDP", in_a_barrier, at_the_next_training_call)
FURTHER = cases("DDP", without_buffers, copies_in_no_wrapper, at_an_offer, in_training_mode)


def test_a_barrier_and_a_training_call(launch):
    launch(compare_loops, 2, USUAL)


@thorough
def test_other_models_and_waits(launch):
    loops = cases("DDP", through_ddp, behind_a_running_broadcast) + cases("none", at_an_offer)
    launch(compare_loops, 2, FURTHER + loops)


@pytest.mark.parametrize("wrapper", ["accelerate", "Fabric"])
@prerelease
def test_the_barriers_of_frameworks(launch, wrapper):
    launch(compare_loops, 2, [(wrapper, in_the_barrier_of_a_framework)])


@prerelease
def test_four_ranks(launch):
    launch(compare_loops, 4, USUAL, workers=4)


@expecting(whole=True)
def beside_another_group(job):
    """That group may pass DDP's broadcast of its buckets, and so the first call runs whole."""
    model = job.wrap()
    for owner, is_served in (0, False), (0, True), (-1, True):
        train(job, model)
        alone(job, owner, job.nets[0], is_served, calls=2)
    train(job, model)


@prerelease
def test_two_groups(launch):
    loops = cases("DDP", in_a_barrier, beside_another_group, copies_in_no_wrapper, at_an_offer)
    launch(compare_loops, 2, loops, workers=4)


@pytest.mark.parametrize(
    "size", [pytest.param(2, marks=thorough), pytest.param(4, marks=prerelease)]
)
def test_on_gpus(gpus, tmp_path, size):
    gpus(on_gpus, tmp_path, size, USUAL if size == 2 else USUAL + FURTHER, workers=size)


def with_a_vae(job):
    import diffusers

    model = job.wrap()
    torch.manual_seed(0)
    vae = diffusers.AutoencoderKLWan(**VAES["Wan"]).requires_grad_(False).eval()
    train(job, model)
    if job.rank == 0:
        generator = torch.Generator().manual_seed(1)
        with mock.patch.object(idle.rank, "ask", wraps=idle.rank.ask) as ask:
            latents = vae.encode(torch.randn(1, 3, 5, 32, 64)).latent_dist.sample(generator)
            job.log += vae.decode(latents).sample.flatten()[::997].tolist()
        assert ask.call_count == 2 * has_variable()
    dist.barrier()


@prerelease
def test_a_video_vae(launch):
    launch(compare_loops, 2, [("DDP", expecting(tolerance=1e-4)(with_a_vae))])


# Calls that run whole


@expecting(whole=True, warning=ALONE)
def other_waits(job):
    model = job.wrap()
    (net,) = job.nets
    group = dist.new_group()
    train(job, model)
    for wait in (
        lambda: dist.barrier(group),
        lambda: dist.barrier(async_op=True).wait(),
        lambda: dist.all_reduce(torch.ones(1)),
    ):
        alone(job, 0, net, is_served=False)
        wait()

    # The owner's next collective is not the barrier.
    alone(job, 0, net, is_served=False)
    work = dist.all_reduce(torch.ones(1), async_op=True)
    dist.barrier()
    work.wait()

    # A turn might wait behind this transfer.
    work = dist.isend(torch.ones(1), 0) if job.rank == 1 else None
    alone(job, 0, net, is_served=False)
    if job.rank == 0:
        dist.recv(torch.ones(1), 1)
    dist.barrier()
    if work:
        work.wait()


def paired_with_another_barrier(job):
    model = job.wrap()
    train(job, model)
    alone(job, 0, job.nets[0])
    if job.rank == 0:
        dist.barrier(async_op=True).wait()
    else:
        dist.barrier()
    train(job, model)


@expecting(whole=True, warning=ALONE)
def without_the_model(job):
    class Own(Net):
        pass

    model = job.wrap()
    other_size = frozen(job, lambda: Net(layers=2 + job.rank))
    train(job, model)
    if job.rank == 0:
        alone(job, 0, frozen(job, Own), is_served=False, calls=2)
    alone(job, 0, other_size, is_served=False)
    dist.barrier()
    train(job, model)


@expecting(whole=True, warning="its turn has failed|the collective at")
def failed_turns(job):
    class Failing(Stateful):
        def forward(self, x):
            y = super().forward(x)
            if not self.training and type(y) is not torch.Tensor:
                raise ValueError("this needs a plain tensor")
            return y

    class Communicating(Net):
        def forward(self, x):
            y = super().forward(x)
            if not self.training:
                dist.all_reduce(torch.ones(1), group=groups[dist.get_rank()])
            return y

    groups = [dist.new_group([rank]) for rank in range(dist.get_world_size())]
    for kind in Failing, Communicating:
        model = job.wrap(kind)
        train(job, model)
        for _ in range(3 * (job.rank == 0)):
            validate(job, model.module)
        dist.barrier()
        with splitting():
            train(job, model)
    log_state(job, job.nets[0])


@expecting(whole=True, warning=ALONE)
def with_gradients_or_compiled(job):
    model = job.wrap()
    teacher = frozen(job)
    train(job, model)
    with splitting():
        validate(job, teacher)
    alone(job, 0, job.nets[0], is_served=False, mode=torch.enable_grad)
    if job.rank == 0:
        validate(job, torch.compile(teacher, backend="eager"))
    dist.barrier()


@thorough
def test_other_waits_leave_the_call_whole(launch):
    launch(compare_loops, 2, cases("DDP", paired_with_another_barrier, other_waits))


@thorough
def test_a_missing_model_or_a_failed_turn_leaves_it_whole(launch):
    launch(compare_loops, 2, cases("DDP", without_the_model, failed_turns))


@expecting(whole=True, warning="by default only training calls")
def beside_sharded_weights(job):
    """The teacher has whole weights. The other rank's call gathers those of the student."""
    model = job.wrap()
    teacher = frozen(job)
    train(job, model)
    alone(job, 0, teacher)
    dist.barrier()
    with splitting(False):
        validate(job, model)
    train(job, model)


@prerelease
def test_gradients_compilers_and_sharded_weights(launch):
    launch(
        compare_loops, 2, [("DDP", with_gradients_or_compiled), ("FSDP2", beside_sharded_weights)]
    )


@expecting(whole=True, warning=ALONE)
def two_owners_and_a_late_rank(job):
    model = job.wrap()
    (net,) = job.nets
    train(job, model)
    if job.rank < 2:
        validate(job, net)
    dist.barrier()
    store = compat.store_for(f"test {has_variable()}")
    with mock.patch.object(offers, "WAIT_SECONDS", 0.5):
        alone(job, 0, net, is_served=False, calls=2)
        if job.rank == 0:
            store.set("validated", "")
        if job.rank == 2:
            store.wait(["validated"])
        dist.barrier()
    train(job, model)


@prerelease
def test_two_owners_and_a_late_rank(launch):
    launch(compare_loops, 4, [("DDP", two_owners_and_a_late_rank)], workers=4)


def beside_a_stopped_rank():
    """Rank 1 has posted that it waits in the barrier, and then answers nothing."""

    def loop(job):
        model = job.wrap()
        train(job, model)
        pids = [None, None]
        dist.all_gather_object(pids, os.getpid())
        original = idle.rank.ask

        def ask(*args):
            os.kill(pids[1], signal.SIGSTOP)
            try:
                answers.append(original(*args))
                return answers[-1]
            finally:
                os.kill(pids[1], signal.SIGCONT)

        with mock.patch.object(idle.rank, "ask", ask), mock.patch.object(offers, "WAIT_SECONDS", 1):
            alone(job, 0, job.nets[0], is_served=False)
        dist.barrier()
        with splitting():
            train(job, model)

    answers = []
    set_variable(2)
    with threshold("0"):
        run(loop, "DDP")
    return answers


@thorough
def test_a_rank_that_does_not_answer(launch):
    assert launch(beside_a_stopped_rank) == [[False], []]


# Costs


def requests_beside_calls_that_fit():
    def loop(job):
        model = job.wrap()
        train(job, model, steps=2)
        if job.rank == 0:
            with splitting(False):
                validate(job, job.nets[0], tokens=16)
        dist.barrier()
        main = threading.current_thread()
        threads = []
        original = offers.shared_store

        def shared_store():
            threads.append(threading.current_thread())
            return original()

        with mock.patch.object(offers, "shared_store", shared_store):
            dist.barrier()
            train(job, model)
        assert main not in threads

    set_variable(2)
    with threshold("20"), mock.patch.object(idle.rank, "ask") as ask:
        assert not run(loop, "DDP").warnings
    return ask.call_count


def test_a_job_that_needs_no_help_asks_nobody(launch):
    assert launch(requests_beside_calls_that_fit) == [0, 0]


class Wide(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(256, 256)
        self.layers = nn.ModuleList(
            nn.Sequential(nn.Linear(256, 4096), nn.GELU(), nn.Linear(4096, 256)) for _ in range(2)
        )

    def forward(self, x):
        x = self.embedding(x)
        for layer in self.layers:
            x = x + layer(x)
        return x.square().mean()


def requests_by_length(folder):
    join(folder)
    set_variable("auto")
    model = DistributedDataParallel(Wide().cuda())
    requests = []
    for tokens in 50_000, 200_000:
        model(torch.randint(256, (1, 2000), device="cuda")).backward()
        with mock.patch.object(idle.rank, "ask", wraps=idle.rank.ask) as ask, torch.no_grad():
            if dist.get_rank() == 0:
                model.module(torch.randint(256, (1, tokens), device="cuda"))
        dist.barrier()
        requests.append(ask.call_count)
    return requests


@thorough
def test_under_auto_only_a_lack_of_memory_calls_the_others(gpus, tmp_path):
    env = mock_gpu.settings(without_values=1, memory_mib=8000)
    assert gpus(requests_by_length, tmp_path, env=env) == [[0, 1], [0, 0]]
