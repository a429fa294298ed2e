"""The torch.distributed backend, in real processes on one and on two daemons."""

import copy
import functools
import os
import signal
import socket
import struct
import sys
import threading
from datetime import timedelta

import pytest
import torch
import torch._dynamo  # or each rank would import it
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
import torch.distributed.fsdp
from support.core.dtypes import DTYPES, assert_bytes, random_bytes, typed
from support.versions import needs
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

import seqsync
import seqsync.torch.backend
from package import backend_ranks

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("backend"),
    needs("torch", "2.7", 'the backend "seqsync"'),
]

Op = dist.ReduceOp
ONE_DAEMON, TWO_DAEMONS = [0, 0, 0], [0, 1, 0]
FLOATS = [torch.float16, torch.bfloat16, torch.float32, torch.float64]
INTEGERS = [torch.int8, torch.uint8, torch.int16, torch.int32, torch.int64, torch.bool]
FOLDS = {
    "SUM": torch.add,
    "AVG": torch.add,
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}
# The names of PyTorch before 2.13 come second.
all_gather_single = getattr(dist, "all_gather_single", dist.all_gather_into_tensor)
reduce_scatter_single = getattr(dist, "reduce_scatter_single", dist.reduce_scatter_tensor)
equal = functools.partial(torch.testing.assert_close, rtol=0, atol=0)
close = functools.partial(torch.testing.assert_close, rtol=1e-5, atol=1e-6)


@pytest.fixture(scope="module")
def server():
    with backend_ranks.start(__name__) as started:
        yield started


def join(rank, size, directory, case):
    dist.init_process_group("seqsync", f"file://{directory}/store", rank=rank, world_size=size)
    globals()[case](rank, size)
    dist.destroy_process_group()


def values(rank, dtype, *shape):
    """Integers over their whole range, or floats whose sums and products are exact in f32."""
    generator = torch.Generator().manual_seed(rank)
    if dtype == torch.bool:
        return torch.randint(2, shape, generator=generator).bool()
    if dtype in INTEGERS:
        info = torch.iinfo(dtype)
        return torch.randint(info.min, info.max, shape, generator=generator, dtype=dtype)
    real, imaginary = torch.randint(-30, 30, (2, *shape), generator=generator) / 4
    return (torch.complex(real, imaginary) if dtype.is_complex else real).to(dtype)


def strided(tensor):
    return tensor.t().contiguous().t()


def reductions(rank, size):
    cases = [(d, op) for d in FLOATS for op in ("SUM", "AVG", "PRODUCT", "MIN", "MAX")]
    cases += [(d, op) for d in INTEGERS for op in FOLDS if op != "AVG"]
    cases += [(d, op) for d in (torch.complex64, torch.complex128) for op in ("SUM", "AVG")]
    for dtype, name in cases:
        parts = [values(r, dtype, size, 701) for r in range(size)]
        wide = torch.complex128 if dtype.is_complex else torch.float64 if dtype in FLOATS else dtype
        expected = functools.reduce(FOLDS[name], [part.to(wide) for part in parts])
        if name == "AVG":
            expected = (expected.view(torch.float64) / size).view(wide)
        expected, op = expected.to(dtype), getattr(Op, name)
        whole, at_root = parts[rank].clone(), strided(parts[rank])
        row = torch.empty(701, dtype=dtype)
        dist.all_reduce(whole, op)
        dist.reduce(at_root, 1, op)
        reduce_scatter_single(row, parts[rank].view(-1), op)
        equal(whole, expected, msg=f"{dtype} {name}")
        equal(at_root, expected if rank == 1 else parts[rank], msg=f"{dtype} {name}")
        equal(row, expected[rank], msg=f"{dtype} {name}")
    large = torch.full((5,), 60000, dtype=torch.float16)
    dist.all_reduce(large, Op.AVG)
    assert large.tolist() == [60000] * 5
    scaled = torch.ones(2)
    dist.all_reduce(scaled, dist._make_nccl_premul_sum(0.5))
    assert scaled.tolist() == [size / 2] * 2
    parts = [(values(r, torch.float32, 9, 2) * (torch.arange(9) % 4 == r)[:, None]) for r in (0, 1)]
    sparse = (parts[rank] if rank < 2 else torch.zeros(9, 2)).to_sparse(1)
    dist.all_reduce(sparse)
    equal(sparse.to_dense(), sum(parts))


def moves(rank, size, group=None):
    for dtype in (torch.bool, torch.float8_e4m3fn, torch.int16, torch.float32, torch.complex128):
        parts = [values(r, dtype, size, 5, 3) for r in range(size)]
        own = parts[rank]

        def outputs(like=own[0]):
            return [strided(torch.zeros_like(like)) for _ in range(size)]

        got = strided(own[0])
        dist.broadcast(got, group=group, group_src=1)
        equal(got, parts[1][0])
        dist.scatter(got, list(own) if rank == 0 else None, group=group, group_src=0)
        equal(got, parts[0][rank])
        dist.all_gather(got := outputs(), strided(own[0]), group)
        equal(got, [part[0] for part in parts])
        dist.gather(own[1], got if rank == 1 else None, group=group, group_dst=1)
        equal(got, [part[int(rank == 1)] for part in parts])
        dist.all_to_all(got := outputs(), list(own), group)
        equal(got, [part[rank] for part in parts])
        got = own.clone()
        all_gather_single(got, got[rank : rank + 1], group)
        equal(got, torch.stack([part[r] for r, part in enumerate(parts)]))
    # Uneven sizes, with 0 among them.
    got = torch.empty(rank * size, 2)
    sent = torch.full((sum(range(size)), 2), float(rank))
    dist.all_to_all_single(got, sent, [rank] * size, list(range(size)), group)
    assert got[:, 0].tolist() == [r for r in range(size) for _ in range(rank)]
    dist.all_gather(got := [torch.empty(r) for r in range(size)], torch.ones(rank), group)
    equal(got, [torch.ones(r) for r in range(size)])
    parts = [torch.full((r,), r + 1.0) for r in range(size)]
    dist.reduce_scatter(got := torch.empty(rank), parts, group=group)
    equal(got, parts[rank] * size)
    dist.all_gather_object(got := [None] * size, {"rank": rank}, group)
    assert got == [{"rank": r} for r in range(size)]
    with torch.inference_mode():
        dist.all_reduce(got := strided(torch.ones(2, 3)), group=group)
    equal(got, torch.full((2, 3), float(size)))
    dist.barrier(group)


def every_dtype(rank, size):
    for dtype in DTYPES:
        data = [random_bytes(r, dtype, size, 5, 3) for r in range(size)]

        def own(dtype=dtype, data=data[rank]):
            return [typed(part, dtype, transposed=True) for part in data]

        def check(got, expected, dtype=dtype):
            for x, part in zip(got, expected, strict=True):
                assert_bytes(x, dtype, part)

        firsts, addressed = [part[0] for part in data], [part[rank] for part in data]
        dist.broadcast(got := own()[0], 1)
        check([got], firsts[1:2])
        dist.scatter(got, own() if rank == 0 else None, 0)
        check([got], addressed[:1])
        if rank == 1:
            dist.send(own()[0], 0)
        elif rank == 0:
            dist.recv(got, 1)
        check([got], firsts[1:2] if rank == 0 else addressed[:1])
        dist.all_gather(got := own(), own()[0])
        check(got, firsts)
        dist.all_to_all(got, own())
        check(got, addressed)
        dist.gather(own()[0], got if rank == 1 else None, 1)
        check(got, firsts if rank == 1 else addressed)
        all_gather_single(got := typed(data[rank], dtype), typed(data[rank][:1], dtype))
        check(got, firsts)
        dist.all_to_all_single(got, typed(data[rank], dtype))
        check(got, addressed)

        if dtype in (*FLOATS, *INTEGERS) or dtype.is_complex:
            dist.all_reduce(got := torch.ones(2).to(dtype))
            check([got], [torch.full((2,), size).to(dtype).view(torch.uint8).view(2, -1)])
            continue
        x = typed(data[rank], dtype)
        with pytest.raises(seqsync.UnsupportedError, match=f"not defined for {dtype}"):
            dist.all_reduce(x)
        with pytest.raises(seqsync.UnsupportedError, match=f"not defined for {dtype}"):
            dist.reduce(x, 0)
        with pytest.raises(seqsync.UnsupportedError, match=f"not defined for {dtype}"):
            reduce_scatter_single(x[:1], x)


def subgroups(rank, size):
    pair = dist.new_group([1, 2])
    if rank > 0:
        moves(rank - 1, 2, pair)
        dist.destroy_process_group(pair)
    order = [2, 0, 1]
    moves(order.index(rank), size, dist.new_group(order, sort_ranks=False))
    # Two groups over the same ranks, used in different orders.
    groups = [dist.new_group(), dist.new_group()]
    tensors = [[torch.tensor(100 * g + i) for i in range(40)] for g in range(2)]
    order = (0, 1) if rank else (1, 0)
    for work in [dist.all_reduce(t, Op.SUM, groups[g], True) for g in order for t in tensors[g]]:
        work.wait()
    equal(torch.tensor(tensors), size * torch.tensor([range(40), range(100, 140)]))


def asynchronous(rank, size):
    gate = dist.new_group()
    tensors = [torch.full((1000,), float(i)) for i in range(200)]
    if rank == 0:
        dist.barrier(gate)
    works = [dist.all_reduce(tensor, async_op=True) for tensor in tensors]
    future = works[-1].get_future().then(lambda done: done.value()[0] + 1)
    if rank != 0:
        assert not any(work.is_completed() for work in works)
        with pytest.raises(seqsync.Error, match="TIMEOUT"):
            works[0].wait(timedelta(milliseconds=1))
        dist.barrier(gate)
    assert future.wait()[0] == 199 * size + 1
    for i, work in reversed(list(enumerate(works))):
        assert work.wait() and work.is_completed()
        assert work.get_future().wait()[0][0] == tensors[i][-1] == i * size
    total = functional.all_reduce(torch.ones(size), "sum", dist.group.WORLD)
    dist.all_reduce(total)
    assert total.tolist() == [size * size] * size
    dist.all_reduce(total := torch.ones(1), async_op=True)
    dist.group.WORLD.shutdown()
    assert total == size


def transfers(rank, size):
    after, before = (rank + 1) % size, (rank - 1) % size
    # All ranks send first, more than there are slots, and a collective comes in between.
    works = [dist.isend(torch.tensor([rank, i]), after, tag=i % 70) for i in range(210)]
    dist.barrier()
    for i in range(210):
        assert dist.recv(got := torch.empty(2, dtype=torch.int64), before, tag=i % 70) == before
        assert got.tolist() == [before, i]
    dist.barrier()
    works += [dist.isend(torch.tensor(float(tag)), after, tag=tag) for tag in range(50)]
    for tag in reversed(range(50)):
        dist.recv(got := torch.empty(()), before, tag=tag)
        assert got == tag
    peers = [peer for peer in range(size) if peer != rank]
    got = [strided(torch.empty(1500, 999, dtype=torch.uint8)) for _ in peers]
    batch = [dist.P2POp(dist.irecv, *pair) for pair in zip(got, peers, strict=True)]
    batch += [dist.P2POp(dist.isend, values(rank, torch.uint8, 1500, 999), p) for p in peers]
    for work in works + dist.batch_isend_irecv(batch):
        work.wait()
    equal(got, [values(peer, torch.uint8, 1500, 999) for peer in peers])


def refusals(rank, size):
    x = torch.ones(size)
    for text, call in {
        "AVG is not defined for torch.int64": lambda: dist.all_reduce(x.long(), Op.AVG),
        "BOR is not defined for torch.float32": lambda: dist.all_reduce(x, Op.BOR),
        "size of the output is 3, not 9": lambda: all_gather_single(x, x),
        "size of the input is 3, not 9": lambda: reduce_scatter_single(x, x),
        "one dtype": lambda: all_gather_single(x, x[:1].double()),
        "sum of the split sizes is 6": lambda: dist.all_to_all_single(x, x, [2] * 3, [1] * 3),
        "any source": lambda: dist.recv(x),
        "peer is this rank": lambda: dist.isend(x, rank),
        "dense local tensor": lambda: dist.broadcast(x.to_sparse(), 0),
    }.items():
        with pytest.raises(seqsync.Error, match=text):
            call()
    dist.all_reduce(x)
    assert x.tolist() == [size] * size


def train(rank, size, wrap, read=lambda tensor: tensor):
    """Compares three steps of `wrap(model)` with those of one process on the whole batch."""
    torch.manual_seed(0)
    whole = nn.Sequential(nn.Linear(7, 33), nn.Tanh(), nn.Linear(33, 5))
    model = wrap(copy.deepcopy(whole))
    for batch in torch.randn(3, size, 4, 7):
        norms = []  # clipping would hide a wrong factor in the gradients
        for module, samples in ((whole, batch), (model, batch[rank])):
            module.zero_grad()
            module(samples).square().mean().backward()
            norms.append(nn.utils.clip_grad_norm_(module.parameters(), 0.1))
            with torch.no_grad():
                for parameter in module.parameters():
                    parameter -= parameter.grad
        close(read(norms[1]), norms[0])
        for ours, theirs in zip(model.parameters(), whole.parameters(), strict=True):
            close(read(ours.grad), theirs.grad)
            close(read(ours), theirs)


def ddp(rank, size):
    def hooked(model):
        model = DistributedDataParallel(model, find_unused_parameters=True)
        model.register_comm_hook(None, default_hooks.allreduce_hook)
        return model

    train(rank, size, lambda model: DistributedDataParallel(model, bucket_cap_mb=1e-4))
    train(rank, size, hooked)
    # PowerSGD waits for a collective inside the callback of another.
    model = DistributedDataParallel(nn.Linear(32, 32))
    state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    for _ in range(3):
        model(torch.full((1, 32), float(rank))).sum().backward()
    close(model.module.weight.grad, torch.full((32, 32), 1.5 * (size - 1)))


def fsdp(rank, size):
    for shape in [(size,)] + [(2, 2)] * (size == 4):
        mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard")[-len(shape) :])

        def shard(model, mesh=mesh):
            dist.fsdp.fully_shard(model[0], mesh=mesh)
            return dist.fsdp.fully_shard(model, mesh=mesh)

        train(rank, size, shard, lambda tensor: tensor.full_tensor())


@pytest.mark.cases(prerelease=["fsdp-two_daemons"])
@pytest.mark.parametrize(
    "nodes",
    [pytest.param(ONE_DAEMON, marks=pytest.mark.prerelease), TWO_DAEMONS],
    ids=["one_daemon", "two_daemons"],
)
@pytest.mark.parametrize(
    "case", ["reductions", "moves", "subgroups", "asynchronous", "transfers", "ddp", "fsdp"]
)
def test_results(server, case, nodes):
    codes, output = server.run("join", nodes, case)
    assert codes == [0] * len(nodes), output


@pytest.mark.prerelease
def test_every_dtype_moves_as_bytes_and_is_summed_or_refused(server):
    codes, output = server.run("join", TWO_DAEMONS, "every_dtype")
    assert codes == [0] * 3, output


@pytest.mark.prerelease
def test_fsdp_on_a_two_dimensional_mesh(server):
    codes, output = server.run("join", [0, 0, 1, 1], "fsdp")
    assert codes == [0] * 4, output


@pytest.mark.prerelease
def test_wrong_arguments_change_nothing(server):
    codes, output = server.run("join", ONE_DAEMON, "refusals")
    assert codes == [0] * 3, output


def different_sizes(rank, size):
    with pytest.raises(seqsync.Error, match="INVALID.*rank"):
        dist.all_reduce(torch.ones(1 + rank))
    with pytest.raises(seqsync.Error, match="INVALID"):
        dist.barrier()


def late(rank, size):
    group = dist.new_group(timeout=timedelta(milliseconds=100))
    with pytest.raises(seqsync.Error, match="rank 0" if rank else "waited 0.1 s for barrier"):
        dist.barrier(None if rank else group)


def death_in_backward(rank, size):
    model = DistributedDataParallel(nn.Linear(2, 2))
    loss = model(torch.ones(2)).sum()
    if rank == 0:
        dist.recv(torch.empty(1), 1)
        os._exit(0)
    with pytest.raises(seqsync.Error, match="WORKER_LOST.*rank 0"):
        dist.isend(torch.ones(1), 0)
        loss.backward()


def interrupted_in_backward(rank, size):
    model = DistributedDataParallel(nn.Linear(2, 2))
    loss = model(torch.ones(2)).sum()
    if rank == 0:
        with pytest.raises(seqsync.Error):
            dist.recv(torch.empty(1), 1)
        return

    def interrupt():
        main = threading.main_thread().ident
        while sys._current_frames()[main].f_back.f_back.f_code.co_name != "_block":
            os.sched_yield()
        signal.pthread_kill(main, signal.SIGINT)

    with pytest.raises(KeyboardInterrupt):
        threading.Thread(target=interrupt).start()
        loss.backward()


def exception_before_destroy(rank, size):
    if rank == 1:
        with pytest.raises(seqsync.Error, match="rank 0: ValueError: bad batch"):
            dist.barrier(async_op=True).get_future().wait()
        return
    with pytest.raises(ValueError):
        try:
            raise ValueError("bad batch")
        finally:
            dist.group.WORLD.shutdown()


@pytest.mark.prerelease
@pytest.mark.parametrize(
    "case",
    [
        "different_sizes",
        "late",
        "death_in_backward",
        "interrupted_in_backward",
        "exception_before_destroy",
    ],
)
def test_failure(server, case):
    codes, output = server.run("join", [0, 1], case)
    assert codes == [0, 0], output


def leave(rank, size, directory):
    """Without a launcher, rank 0 destroys its second group and rank 1 does not."""
    del os.environ["SEQSYNC_SOCKET"]
    join(rank, size, directory, "moves")
    dist.init_process_group("seqsync", f"file://{directory}/second", rank=rank, world_size=size)
    model = DistributedDataParallel(nn.Linear(2, 2))
    for batch in torch.utils.data.DataLoader(torch.ones(2, 2), num_workers=1):
        model(batch).sum().backward()
    if rank == 0:
        dist.destroy_process_group()
    sys.exit(0)


@pytest.mark.prerelease
def test_exit_with_and_without_destroy(server):
    assert server.run("leave", [0, 1]) == [[0, 0], ""]


def kill_daemon(rank, size, directory):
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as probe:
        probe.connect(os.environ["SEQSYNC_SOCKET"])
        daemon = struct.unpack("3i", probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]
    dist.init_process_group("seqsync", f"file://{directory}/store", rank=rank, world_size=size)
    with pytest.raises(seqsync.Error, match="DAEMON_LOST"):
        work = dist.irecv(torch.empty(1), 1 - rank)
        dist.barrier()
        if rank == 0:
            os.kill(daemon, signal.SIGKILL)
        work.wait()


@pytest.mark.prerelease
def test_killed_daemon(server):
    with backend_ranks.daemons() as sockets:
        codes, output = backend_ranks.Ranks(server.process, sockets).run("kill_daemon", [0, 0])
    assert codes == [0, 0], output


def beside_gloo(rank, size, directory):
    dist.init_process_group("gloo", f"file://{directory}/store", rank=rank, world_size=size)
    moves(rank, size, dist.new_group(backend="seqsync"))
    dist.destroy_process_group()


def timeouts(rank, size, directory):
    """The job gets the group's timeout; without one, the variable's; without that, 30 minutes."""
    cases = [(None, "", 1800), (None, "2h", 7200), (timedelta(minutes=8), "", 480)]
    for number, (timeout, variable, seconds) in enumerate(cases):
        os.environ["SEQSYNC_STEP_TIMEOUT"] = variable
        store = f"file://{directory}/store{number}"
        dist.init_process_group("seqsync", store, timeout, rank=rank, world_size=size)
        dist.barrier()
        assert dist.group.WORLD._progress.step_timeout == seconds
        assert dist.group.WORLD._timeout == (seconds if timeout else 2 * seconds)
        dist.destroy_process_group()


@pytest.mark.prerelease
def test_timeouts_reach_the_daemon(server):
    codes, output = server.run("timeouts", [0, 1])
    assert codes == [0, 0], output


@pytest.mark.prerelease
def test_group_beside_another_backend(server):
    codes, output = server.run("beside_gloo", [0, 0])
    assert codes == [0, 0], output
