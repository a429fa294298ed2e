"""`Elastic`, with workers and daemons that are killed."""

import contextlib
import copy
import hashlib
import io
import os
import random
import runpy
import signal
import socket
import struct
import sys
import traceback
from pathlib import Path

import numpy
import pytest
import torch
from conftest import DEADLINE_SECONDS, _daemons, fork
from support.core.dtypes import DTYPES, assert_bytes, random_bytes, typed
from support.tiny_models import text, tiny
from support.versions import has
from support.wrapped_tensors import Quantized
from torch import nn
from torch.utils._pytree import tree_leaves

import seqsync
import seqsync.torch
from seqsync._launching import launch
from seqsync.torch import Context, Elastic, Mask
from seqsync.torch._elastic import loop as _elastic
from seqsync.torch._elastic import replica

EXAMPLE = Path(__file__).parents[3] / "client" / "python" / "examples" / "elastic.py"
STEPS = 7


def _main(pipe, environment, function, arguments):
    os.environ.update(environment)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        pipe.send(("done", function(pipe, *arguments)))
    except BaseException:
        traceback.print_exc()
        pipe.send(("failed", traceback.format_exc()))


class Workers:
    """Three seats on two daemons, which `seqctl run` restarts."""

    def __init__(self, sockets, stack):
        self.sockets, self.stack, self.job, self.size = sockets, stack, "test", 3
        self.children, self.pipes = {}, {}

    def start(self, seat, function, *arguments):
        environment = {"SEQSYNC_SOCKET": self.sockets[seat], "SEQSYNC_JOB": self.job}
        environment.update(RANK=str(seat), WORLD_SIZE=str(self.size))
        started = fork(self.stack, _main, environment, function, arguments)
        self.children[seat], self.pipes[seat] = started

    def expect(self, seat, kind):
        assert self.pipes[seat].poll(DEADLINE_SECONDS), f"seat {seat} does not answer"
        try:
            got, value = self.pipes[seat].recv()
        except EOFError:
            got, value = "killed", None
        assert got == kind, f"seat {seat}: {value}"
        return value

    def results(self):
        results = [self.expect(seat, "done") for seat in range(self.size)]
        for child in self.children.values():
            child.join(DEADLINE_SECONDS)
        self.job += "x"
        return results

    def run(self, function, *arguments):
        for seat in range(self.size):
            self.start(seat, function, *arguments)
        return self.results()


@pytest.fixture
def workers(tmp_path):
    with (
        _daemons(2, 3, tmp_path / "hold", "--restart", "5") as sockets,
        contextlib.ExitStack() as stack,
    ):
        yield Workers(sockets, stack)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(16)
        self.qkv = nn.Linear(16, 48)
        self.register_buffer("calls", torch.zeros(()), persistent=False)

    def forward(self, step, x):
        self.calls = self.calls + 1
        x = step.shard(nn.functional.dropout(self.norm(x), 0.1, self.training) + self.calls / 100)
        q, k, v = self.qkv(x).unflatten(1, (3, 2, 8)).unbind(1)
        x = x + step.attention(q, k, v, dropout=0.2, mask=Mask.window(20)).flatten(1)
        return step.mean(x.float() ** 2)


def build(kind, min_ranks):
    """The module, the argument of `Elastic`, and a function that gives a random batch's loss."""
    if kind in ("llama", "gpt2"):
        dropouts = {"attn_pdrop": 0.1, "resid_pdrop": 0.1}
        model = tiny(kind, **{"attention_dropout": 0.2} if kind == "llama" else dropouts)
        model = seqsync.torch.parallelize(model, min_ranks=min_ranks)
        return model, model, lambda: model(**text(2, random.randrange(40, 60))).loss
    torch.manual_seed(0)
    dtype = getattr(torch, kind)
    model = Model().to(dtype)
    context = Context(model, min_ranks=min_ranks)

    def loss():
        lengths = [random.randrange(30, 50), int(numpy.random.randint(30, 50))]
        x = torch.randn(sum(lengths), 16).to(dtype)
        with context.step(lengths, Mask.causal(), batch=x) as step:
            return model(step, x)

    return model, context, loss


def transfer(pipe):
    """Rank 0 has the newest state."""
    seat = int(os.environ["RANK"])
    module = nn.Linear(2, 2)
    dtypes = [x for x in DTYPES if is_saved_by_pytorch(x)]
    assert torch.float8_e4m3fn in dtypes
    for number, dtype in enumerate(dtypes):
        # `load_state_dict` cannot write to integers of less than a byte that are transposed.
        x = typed(random_bytes(seat, dtype, 3, 5), dtype, transposed=dtype.is_floating_point)
        module.register_buffer(f"b{number}", x, persistent=number % 2 == 0)
    module.wrapped = nn.Parameter(Quantized.of(torch.eye(2) - seat / 4), requires_grad=False)
    context = Context(module, min_ranks=3)
    if has("torch", "2.5"):
        with pytest.raises(seqsync.UnsupportedError, match="weights_only"):
            Elastic(context)
        torch.serialization.add_safe_globals([Quantized])  # as torchao does
    else:
        del module.wrapped

    def empty_step(_):
        with context.step(9):
            pass

    list(Elastic(context).steps(1, empty_step))
    for number, dtype in enumerate(dtypes):
        assert_bytes(getattr(module, f"b{number}"), dtype, random_bytes(0, dtype, 3, 5))
    if has("torch", "2.5"):
        assert module.wrapped.to_float().equal(Quantized.of(torch.eye(2)).to_float())


def is_saved_by_pytorch(dtype):
    try:
        torch.save(torch.empty(1, dtype=dtype, device="meta"), file := io.BytesIO())
        torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    except Exception:
        return False
    return True


@pytest.mark.filterwarnings("ignore")  # some dtypes are experimental
def test_the_state_moves_as_bytes(workers):
    workers.run(transfer)


def die(*_):
    os.kill(os.getpid(), signal.SIGKILL)


def kill_daemon():
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as probe:
        probe.connect(os.environ["SEQSYNC_SOCKET"])
        pid = struct.unpack("3i", probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]
    os.kill(pid, signal.SIGKILL)


def train(pipe, kind, min_ranks, faults=None, fresh=False, checkpoint=None):
    """Each step is an evaluation and two backward passes. `faults` maps steps to what happens."""
    faults = dict(faults or {})
    model, target, loss = build(kind, min_ranks)
    seed = os.getpid() if fresh else 0
    torch.manual_seed(seed), random.seed(seed), numpy.random.seed(seed)
    for p in model.parameters() if fresh else ():
        p.data.normal_()
    optimizer = torch.optim.NAdam(model.parameters(), 1e-2)  # keeps float32 state for bfloat16
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: numpy.cos(step / 9))
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=2)
    elastic = Elastic(target, optimizer=optimizer, scheduler=scheduler, scaler=scaler)
    if checkpoint and checkpoint.exists():
        elastic.load_state_dict(torch.load(checkpoint, weights_only=True))
    if faults.get(0) == "transfer":  # dies as the sender, once the others have the header
        sync = replica.sync_replicas
        replica.sync_replicas = lambda *a: die() if elastic.step and len(a[2]) > 1 else sync(*a)

    def passes(step):
        fault = faults.pop(step, None)
        assert model.training
        model.eval()
        with torch.no_grad():
            loss()
            if fault == "wait" and seqsync.torch.world_size() < 3:
                pipe.send(("waiting", None))
                while True:  # until the job regroups
                    loss()
        model.train()
        with target.no_sync():
            scaler.scale(loss()).backward()
        last = loss()
        if fault == "backward":
            next(model.parameters()).register_hook(die)
        if fault == "daemon":
            kill_daemon()
        scaler.scale(last).backward()
        return last.item()

    losses, sizes = {}, {}
    for step, value in elastic.steps(STEPS, passes):
        assert step not in losses
        losses[step], sizes[step] = value, seqsync.torch.world_size()
        scaler.step(optimizer)
        scaler.update()
        scheduler.step()
        if checkpoint and step == 2 and seqsync.torch.rank() == 0:
            torch.save(elastic.state_dict(), checkpoint)
        if step == STEPS - 1 and faults.get(STEPS) == "end":
            die()
    digest = hashlib.sha256()
    for x in tree_leaves(elastic.state_dict()):
        digest.update(repr((x.dtype, x.tolist()) if torch.is_tensor(x) else f"{x}").encode())
    return losses, sizes, digest.hexdigest()


@pytest.mark.prerelease
@pytest.mark.parametrize("kind", ["gpt2", "bfloat16"])
@pytest.mark.slow
def test_a_fixed_layout_keeps_all_bits(workers, kind):
    (losses, _, digest), *_ = workers.run(train, kind, 3)
    workers.start(0, train, kind, 3, {2: "backward"})
    workers.start(1, train, kind, 3, {3: "daemon", STEPS: "end"})
    workers.start(2, train, kind, 3, {5: "daemon"})
    for seat in 0, 1:
        workers.expect(seat, "killed")
        workers.start(seat, train, kind, 3, None, True)
    results = workers.results()
    assert [result[2] for result in results] == [digest] * 3
    assert {item for result in results for item in result[0].items()} == set(losses.items())
    assert min(results[0][0]) == 2


@pytest.mark.prerelease
@pytest.mark.parametrize("kind", ["llama", "float32"])
@pytest.mark.slow
def test_shrinking_and_growing_keeps_the_losses(workers, kind):
    (losses, _, _), *_ = workers.run(train, kind, 2)
    workers.start(0, train, kind, 2, {2: "backward"})
    for seat in 1, 2:
        workers.start(seat, train, kind, 2, {4: "wait"})
    for seat in 1, 2:
        workers.expect(seat, "waiting")
    workers.start(0, train, kind, 2, None, True)
    results = workers.results()
    assert results[1][0] == pytest.approx(losses, rel=1e-5)
    assert list(results[1][1].values()) == [3, 3, 2, 2, 3, 3, 3]
    assert len({result[2] for result in results}) == 1


@pytest.mark.prerelease
@pytest.mark.oldest
def test_the_checkpoint_applies_if_the_last_state_is_lost(workers, tmp_path):
    workers.size, checkpoint = 2, tmp_path / "state.pt"
    (losses, _, digest), _ = workers.run(train, "llama", 2)
    workers.start(0, train, "llama", 2, {0: "transfer"}, False, checkpoint)
    workers.start(1, train, "llama", 2, {5: "backward"}, True)
    for seat in 1, 0:
        workers.expect(seat, "killed")
        workers.start(seat, train, "llama", 2, None, True, checkpoint if seat == 1 else None)
    for result in workers.results():
        assert result[0] == {step: losses[step] for step in range(3, STEPS)}
        assert result[2] == digest


def epochs(pipe, die_at, final):
    """Dynamic RoPE, changes between loops and a last save: state that a step does not return."""
    rope = {"rope_type": "dynamic", "factor": 4.0, "rope_theta": 10000.0}
    name = "rope_parameters" if has("transformers", "5.0") else "rope_scaling"
    model = tiny(max_position_embeddings=16, initializer_range=0.5, **{name: rope})
    model = seqsync.torch.parallelize(model, min_ranks=3)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    group, losses = optimizer.param_groups[0], {}
    elastic = Elastic(model, optimizer=optimizer)

    def passes(step):
        ids = torch.randint(16, (1, [24, 12, 24, 48, 96, 24, 12][step]))
        loss = model(input_ids=ids, labels=ids).loss
        if step == die_at:
            die()
        loss.backward()
        return loss.item()

    def finish(step):
        if seqsync.torch.rank() == 0:
            if step == die_at:
                die()
            final.write_text(repr(optimizer.param_groups[0]["lr"]))

    for total in 2, 4, 7:
        for step, loss in elastic.steps(total, passes):
            losses[step] = loss
            optimizer.step()
        group["lr"] /= 2
    list(elastic.steps(8, finish))
    return losses, group["lr"], [p.tolist() for p in model.parameters()]


@pytest.mark.prerelease
@pytest.mark.slow
def test_a_replacement_catches_up_across_loops(workers, tmp_path):
    final = tmp_path / "final"
    expected, *_ = workers.run(epochs, None, tmp_path / "undisturbed")
    for seat, die_at in enumerate((7, 4, None)):
        workers.start(seat, epochs, die_at, final)
    for seat in 1, 0:
        workers.expect(seat, "killed")
        workers.start(seat, epochs, None, final)
    results = workers.results()
    assert results[2] == expected
    assert [result[1:] for result in results] == [expected[1:]] * 3
    assert final.read_text() == repr(0.01 / 8)


def count_calls(pipe, die_at):
    """Trains until all three seats are back. Returns the steps that were computed and finished."""
    _, context, loss = build("float32", 2)
    elastic, computed, finished = Elastic(context), [], []

    def passes(step):
        if step == die_at:
            die()
        loss().backward()
        computed.append(step)

    for step, _ in elastic.steps(10**9, passes):
        finished.append(step)
        if step == 3:
            pipe.send(("shrunk", None))
        if step > 3 and seqsync.torch.world_size() == 3:
            break
    return computed, finished


def test_a_step_counts_if_a_worker_joins_after_its_commit(workers):
    for seat in range(3):
        workers.start(seat, count_calls, 2 if seat == 2 else None)
    for seat in 0, 1:
        workers.expect(seat, "shrunk")
    workers.start(2, count_calls, None)
    (computed, finished), _, (_, last) = workers.results()
    assert computed == finished == list(range(last[0] + 1))


class Loader:
    def __init__(self):
        self.state = {"drawn": [], "position": torch.zeros(())}

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


class StatefulDataLoader(Loader, torch.utils.data.DataLoader):
    pass


class OwnIterator(StatefulDataLoader):
    def __next__(self):
        self.state["position"] += 1


def draw_batches(pipe, die_at):
    model, context, loss = build("float32", 3)
    loader = OwnIterator()

    def function(step):
        loader.state["drawn"].append(step)
        next(loader)
        if step == die_at:
            die()
        loss().backward()

    for _ in Elastic(context, loader=loader).steps(4, function):
        pass
    return loader.state["drawn"], int(loader.state["position"])


@pytest.mark.prerelease
def test_a_loader_is_rewound_with_a_repeated_step(workers):
    for seat in range(3):
        workers.start(seat, draw_batches, 2 if seat == 1 else None)
    workers.expect(1, "killed")
    workers.start(1, draw_batches, None)
    assert workers.results() == [([0, 1, 2, 3], 4)] * 3


def fail_after_each_commit(pipe):
    _, context, loss = build("float32", 1)
    _elastic._FAILURES_MAX = 2

    def passes(step):
        loss().backward()
        kill_daemon()
        while True:
            loss()

    with pytest.raises(seqsync.Error, match="step 0 failed 2 times.*DAEMON_LOST"):
        next(Elastic(context).steps(1, passes))


@pytest.mark.prerelease
def test_a_step_that_always_fails_ends_the_job(workers):
    workers.size = 1
    workers.run(fail_after_each_commit)


def wait_alone(pipe):
    _, context, loss = build("float32", 2)
    for _ in Elastic(context).steps(2, lambda _: loss().backward()):
        if os.environ["RANK"] == "1":
            die()
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        signal.setitimer(signal.ITIMER_REAL, 0.3)


@pytest.mark.prerelease
def test_ctrl_c_interrupts_a_worker_below_the_minimum(workers):
    workers.size = 2
    for seat in 0, 1:
        workers.start(seat, wait_alone)
    assert workers.expect(0, "failed").endswith("KeyboardInterrupt\n")


def raise_on_one_rank(pipe):
    _, context, loss = build("float32", 1)
    for _ in Elastic(context).steps(2, lambda _: 1 / int(os.environ["RANK"]) * loss().item()):
        pass


@pytest.mark.prerelease
def test_an_exception_ends_the_job(workers):
    for seat in range(3):
        workers.start(seat, raise_on_one_rank)
    for seat in range(3):
        assert "ZeroDivisionError" in workers.expect(seat, "failed").splitlines()[-1]


class Holder:
    def __init__(self, state):
        self.state_dict, self.load_state_dict = lambda: state, lambda _: None


def refusals(pipe, ending):
    def refused(match, function, *arguments, **options):
        with pytest.raises(seqsync.Error, match=match):
            function(*arguments, **options)

    parallelize = seqsync.torch.parallelize
    refused("min_ranks is -1", parallelize, tiny(), min_ranks=-1)
    refused("same_rng", Context, Model(), min_ranks=1, same_rng=False)
    refused("needs parallelize", Elastic, tiny())
    torch.distributed.init_process_group(
        "gloo", store=torch.distributed.HashStore(), rank=0, world_size=1
    )
    refused("FSDP.*checkpoints", parallelize, tiny(), min_ranks=1)
    torch.distributed.destroy_process_group()

    model, _, loss = build("llama", 1)
    optimizer = torch.optim.SGD(model.parameters())
    refused("no other seqsync job", Context, Model())
    refused("no other seqsync job", Context, Model(), min_ranks=1)
    refused(r"rank\(\)", seqsync.torch.rank)
    refused("inside the function", loss)
    refused("x is a int", Elastic, model, x=1)
    refused(
        "loader is a DataLoader.*owns the iterator", Elastic, model, loader=StatefulDataLoader()
    )
    refused("x cannot be read", Elastic, model, x=Holder({"path": Path()}))
    refused("dense, whole", Elastic, model, x=Holder([torch.eye(2).to_sparse()]))
    refused("would not get", Elastic, model, x=torch.optim.SGD(Model().parameters()))
    elastic = Elastic(model, optimizer=optimizer)
    refused("has the objects", elastic.load_state_dict, Elastic(model).state_dict())
    for _, logits in elastic.steps(1, lambda _: model(**text(1, 3000)).logits):
        refused("inside the function", loss)
        assert logits.sum().isfinite()
        refused("no other seqsync job", copy.deepcopy(model), **text(1, 9))
        with seqsync.torch.unsplit(model):
            loss()
    refused("before Elastic.steps", elastic.load_state_dict, elastic.state_dict())
    refused("one Elastic", list, Elastic(model).steps(2, print))
    assert [step for step, _ in elastic.steps(2, lambda _: loss().backward())] == [1]
    if ending == "update":
        refused("body of the loop", list, elastic.steps(3, lambda _: optimizer.step()))
    else:
        model.lm_head.requires_grad_(False)
        refused("trainable parameters", list, elastic.steps(3, lambda _: loss()))


def without_a_daemon(pipe):
    del os.environ["SEQSYNC_SOCKET"]
    launch.is_listening = lambda *_: False
    with pytest.raises(seqsync.UnsupportedError, match="seqctl run --restart"):
        next(Elastic(Context(Model(), min_ranks=1)).steps(1, print))


@pytest.mark.prerelease
def test_what_cannot_recover_is_refused(workers):
    workers.run(without_a_daemon)
    workers.size = 1
    for ending in "update", "freeze":
        workers.run(refusals, ending)


def example(pipe, *arguments):
    sys.argv = ["elastic.py", "--tokens", "64", "--min-ranks", "2", *map(str, arguments)]
    result = runpy.run_path(EXAMPLE)
    return result["elastic"].step, result.get("step")


@pytest.mark.prerelease
def test_the_example_resumes_from_its_checkpoint(workers, tmp_path):
    arguments = "--steps", 2, "--checkpoint", tmp_path / "new" / "state.pt"
    assert workers.run(example, *arguments) == [(3, 1)] * 3
    assert workers.run(example, *arguments) == [(3, None)] * 3
