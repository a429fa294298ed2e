"""seqsync on simulated GPUs, against one process on the same device."""

import contextlib
import copy
import functools
import logging
import multiprocessing
import os
import re
import socket
import sys
import threading
import time
import warnings
from unittest import mock

import pytest
import simulated_gpu as gpu
import torch
import torch.distributed as dist
from _core.test_groups import batches, seqctl
from _models.test_diffusion import wan
from _transport.test_device import buckets_in_one_order, random_layers
from device_counts import layer_rows, model_rows
from parity import assert_close, assert_same_gradients, gradient, pair
from tiny_models import text, tiny
from torch import nn
from torch.distributed import fsdp

import seqsync.torch
from seqsync import _session
from seqsync.torch import Context, Mask, check, data_parallel_rank, rank
from seqsync.torch._kernels import varlen
from seqsync.torch._transport import communicator

pytestmark = pytest.mark.slow


def on_own_gpu(function, *arguments):
    gpu.install()
    os.environ["LOCAL_RANK"] = os.environ["RANK"]
    torch.cuda.set_device(int(os.environ["RANK"]))
    torch.manual_seed(0)
    result = function(*arguments)
    assert not gpu.counters()["races"], gpu.last_race()
    return result


@pytest.fixture
def gpus(ranks):
    gpu.build()
    return functools.partial(ranks, on_own_gpu)


def cuda(batch):
    return {name: x.cuda() for name, x in batch.items()}


def process_group(backend, folder, **options):
    store, size = dist.FileStore(str(folder / backend), -1), int(os.environ["WORLD_SIZE"])
    dist.init_process_group(
        backend, store=store, rank=int(os.environ["RANK"]), world_size=size, **options
    )


@contextlib.contextmanager
def warned():
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield (texts := [])
    texts += [str(each.message) for each in caught if "seqsync" in each.filename]


def planted_faults(folder):
    x = torch.ones(4, device="cuda")
    for fault in (lambda: x + x.cpu(), lambda: x + x.to("cuda:7")):
        with pytest.raises(RuntimeError, match="same device"):
            fault()
    for syncs, use in (
        (1, lambda: x.sum().item()),
        (1, lambda: torch.ones(4).to("cuda", non_blocking=True)),
        (0, lambda: torch.ones(4).pin_memory().to("cuda", non_blocking=True)),
    ):
        with gpu.counting() as seen:
            use()
        assert seen["syncs"] == syncs
    process_group("nccl", folder)
    mine = dist.get_rank()
    for words, fault in {
        "different calls": lambda: dist.all_reduce(x) if mine else dist.broadcast(x, 0),
        "sizes differ": lambda: dist.all_to_all_single(x.clone(), x, [2, 2], [1, 3]),
        "same GPU": lambda: dist.all_reduce(x.to("cuda:0")),
    }.items():
        with pytest.raises(AssertionError, match=words):
            fault()
    q, ends = x.new_ones(4, 2, 8), torch.tensor([0, 4], dtype=torch.int32, device="cuda")
    with pytest.raises(AssertionError, match=r"does not take torch\.float32"):
        torch.ops.aten._flash_attention_forward(q, q, q, ends, ends, 4, 4, 0.0, False, False)

    # Faults in seqsync itself
    random_layers(6, "cuda", torch.bfloat16, 3e-2)
    assert not gpu.counters()["races"]
    with mock.patch("simulated_gpu.nccl.Work.wait"):
        random_layers(2, "cuda")
    assert gpu.counters()["races"]
    with mock.patch("seqsync.torch._core.device_attention.upload", lambda x, _: x):
        with pytest.raises((RuntimeError, seqsync.Error), match="same device"):
            random_layers(6, "cuda")


def test_the_simulator_notices_planted_faults(ranks, tmp_path):
    def run(folder):
        with pytest.raises(AssertionError, match="is not ordered after"):
            on_own_gpu(planted_faults, folder)

    gpu.build()
    ranks(run, tmp_path)


def kernels():
    for dtype, tolerance in ((torch.float32, 1e-5), (torch.bfloat16, 3e-2)):
        random_layers(28, "cuda", dtype, tolerance, "auto")
    gpu.CAPABILITY[:] = 7, 5  # which has no flash kernel
    varlen.has_bfloat16.cache_clear(), varlen._has_flash.cache_clear()
    random_layers(8, "cuda", torch.float16, 4e-3, "auto")
    random_layers(3, "cuda", torch.bfloat16, 3e-2, "auto")
    buckets_in_one_order("cuda")


@pytest.mark.thorough
@pytest.mark.parametrize("nodes, workers", [(1, 3), (2, 4)])
def test_the_explicit_api(gpus, nodes, workers):
    gpus(kernels, nodes=nodes, workers=workers)


def loss_of(model, batch, autocast=False):
    with torch.autocast("cuda", torch.bfloat16, enabled=autocast):
        out = model(**batch)
    return out.loss if "labels" in batch else out.sample.float().square().mean()


def compare(model, batch, autocast=False, around=contextlib.nullcontext, **options):
    model, reference = pair(model.cuda(), **options)
    tolerance, batch = 5e-2 if autocast else 1e-5, cuda(batch)
    for _ in range(2):
        with around():
            (loss := loss_of(model, batch, autocast)).backward()
        (expected := loss_of(reference, batch, autocast)).backward()
    assert_close(loss, expected, tolerance)
    assert_same_gradients(model, reference, tolerance)


@contextlib.contextmanager
def side_stream():
    (stream := torch.cuda.Stream()).wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):
        yield
    torch.cuda.current_stream().wait_stream(stream)


def checkpointed(reentrant):
    (model := tiny()).gradient_checkpointing_enable({"use_reentrant": reentrant})
    return model


def models():
    packed = text(1, 60) | {"position_ids": torch.cat([*map(torch.arange, (31, 1, 28))])[None]}
    with warned() as texts:
        compare(tiny(), text(1, 60), around=side_stream)
        compare(tiny(use_cache=False), packed, autocast=True)
        compare(checkpointed(False), text(3, 40, left=(4,), right=(0, 9)))
        compare(checkpointed(True), text(2, 40), split="keys")
        compare(tiny("mistral", sliding_window=9), text(1, 60), autocast=True)
        compare(tiny(), text(1, 60), around=lambda: torch.device("cuda"))
        compare(tiny(), text(1, 60), transport="daemon")
        for samples, autocast in ((1, True), (3, False)):
            model, inputs = wan()
            compare(model, inputs(samples, 4, 5), autocast)
    assert not texts
    with warned() as texts:
        compare(tiny("gemma2", attn_implementation="eager"), text(1, 60))
    assert len(texts) == 1 and "with soft-capping, attention stages K/V" in texts[0]

    model, reference = pair(tiny(), per_rank_batches=True)  # moved after the added line
    model.cuda(), reference.cuda()
    every = [batch["input_ids"].cuda() for batch in batches(4)]
    with torch.device("cuda"):
        model(every[rank()]).logits.square().mean().backward()
    sum(reference(ids).logits.square().mean() / 4 for ids in every).backward()
    assert_same_gradients(model, reference)

    model, reference = pair(tiny().cuda(), cp_size=2)
    every = [*map(cuda, batches(2))]
    with mock.patch("seqsync.torch._core.gradients.BUCKET_BYTES", 10000):
        model(**every[data_parallel_rank(model)]).loss.backward()
    sum(reference(**batch).loss / 2 for batch in every).backward()
    assert_same_gradients(model, reference)

    model = seqsync.torch.parallelize(tiny().cuda())
    with pytest.raises(seqsync.Error, match="differ in input_ids"):
        model(torch.arange(40, device="cuda").roll(rank() // 3)[None])


@pytest.mark.thorough
def test_both_paths_of_parallelize(gpus):
    gpus(models, nodes=2, workers=4)


def verified():
    batch = cuda(text(2, 60, right=(9,)))
    for autocast in (False, True):
        model = seqsync.torch.parallelize(tiny().cuda())
        step = functools.partial(loss_of, batch=batch, autocast=autocast)
        before = torch.cuda.get_rng_state()
        assert "gradients" in seqsync.torch.verify(model, step)
        assert torch.cuda.get_rng_state().equal(before)
    model.model.norm.register_forward_hook(lambda _, args, output: output * (1 + rank()))
    with pytest.raises(seqsync.Error, match="differs"):
        seqsync.torch.verify(model, step)


@pytest.mark.thorough
def test_verify(gpus):
    gpus(verified)


def sharded(folder):
    batch, own = cuda(text(1, 60)), torch.device("cuda", torch.cuda.current_device())
    for backend in ("seqsync", "nccl"):
        process_group(backend, folder, device_id=own)
        dist.all_reduce(x := torch.ones(2, device="cuda"), group=dist.new_group([0, 1]))
        assert x.tolist() == [2, 2]
        for tolerance, options in (
            (1e-5, {}),
            (5e-2, {"mp_policy": fsdp.MixedPrecisionPolicy(torch.bfloat16, torch.float32)}),
            (1e-5, {"offload_policy": fsdp.CPUOffloadPolicy()}),
        ):
            transport = dist.group.WORLD if backend == "nccl" and not options else "auto"
            model, reference = pair(checkpointed(False).cuda(), transport=transport)
            for module in (*model.model.layers, model):
                fsdp.fully_shard(module, **options)
            model(**batch).loss.backward(), reference(**batch).loss.backward()
            whole = [p.grad.cuda().full_tensor().flatten() for p in model.parameters()]
            assert_close(torch.cat(whole), gradient(reference), tolerance)
        dist.destroy_process_group()


@pytest.mark.thorough
def test_fsdp2_on_the_backend_and_on_nccl(gpus, tmp_path):
    gpus(sharded, tmp_path)


def first_steps():
    def draws(context):
        return context.runtime.group.objects(torch.rand(3, device="cuda").tolist())

    if os.environ["RANK"] == "0":
        torch.randn(4, device="cuda")
    first, second = draws(Context(nn.Linear(2, 2).cuda()))
    assert first == second
    torch.manual_seed(rank())
    earlier = torch.rand(3, device="cuda").tolist()
    first, second = draws(Context(nn.Module()))
    assert first == second != earlier

    torch.set_default_device("cuda")
    position, conv = nn.Embedding(64, 16), nn.Conv1d(16, 16, 3)
    context = Context(nn.ModuleList([position, conv]))
    with context.step([24, 24], Mask.frames(12), context_lengths=[5, 0]) as step:
        assert step.positions.is_cpu
        with context.local_rng("cuda"):
            x = nn.functional.dropout(position(step.positions.to("cuda")))
        y = step.convolve(lambda rows: conv(rows.T).T, x, 2, 0).unflatten(1, (2, 8))
        y = step.to_temporal(step.attention(y, y, y))
        y = step.to_spatial(step.temporal_attention(y, y, y))
        loss = step.mean(step.cross_attention(y, *[torch.randn(5, 2, 8)] * 2))
    loss.backward()
    first, second = context.runtime.group.objects(gradient(context.module).tolist())
    assert first == second and any(first)
    compare(tiny(), text(2, 40, right=(5,)))
    model, inputs = wan()
    compare(model, inputs(2, 3, 5))


@pytest.mark.thorough
def test_random_states_and_a_default_device(gpus):
    gpus(first_steps)


def one_gpu():
    torch.cuda.set_device(0)
    with warned() as texts:
        compare(tiny(), text(1, 60))
        assert check.check(torch.device("cuda", 0), "daemon")
    assert len(texts) == 1 and "ranks 0 and 1 share a GPU" in texts[0] and "LOCAL_RANK" in texts[0]
    assert not gpu.counters()["collectives"]


@pytest.mark.thorough
def test_ranks_that_share_a_gpu_are_warned_and_staged(gpus):
    gpus(one_gpu)


def elastic():
    model, batch = tiny().cuda(), cuda(text(1, 60))
    reference = copy.deepcopy(model)
    model = seqsync.torch.parallelize(model, min_ranks=2)
    loop = seqsync.torch.Elastic(model, optimizer=torch.optim.SGD(model.parameters(), 0))

    def step(_):
        (loss := model(**batch).loss).backward()
        return loss.item()

    with warned() as texts:
        for _, loss in loop.steps(2, step):
            assert loss == pytest.approx(reference(**batch).loss.item(), rel=1e-5)
    assert len(texts) == 1 and "with an elastic job" in texts[0]
    assert not gpu.counters()["collectives"]


def test_an_elastic_job_is_staged(gpus):
    gpus(elastic)


@pytest.mark.thorough
def test_the_counts_of_a_layer_and_of_a_step(gpus):
    rows = gpus(lambda: layer_rows() + model_rows(), workers=4)[0]
    assert len(rows) > 15 and not [row for row in rows if row["ok"] is False]


def checked(port):
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    sys.argv = ["check", "--bench", "--tokens", "96"]
    return check.main(), gpu.counters()["collectives"] > 200


@pytest.mark.thorough
def test_the_check_passes_and_times_its_peers(gpus, capfd):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    assert gpus(checked, port) == [(0, True)] * 2
    assert re.search(r"seqsync +[\d.]+ ms\nUlysses .*\nring ", capfd.readouterr().out)


def leaving():
    """The host is ahead of its GPU at the end of the script."""
    context = Context(nn.Linear(2, 2).cuda())
    context.runtime.group.sum(torch.ones(1, device="cuda"))
    (link,), passed, calls = communicator._open.values(), threading.Event(), []
    link._ended, link._end = 0, (link.started, mock.Mock(query=passed.is_set))
    link.backend.shutdown = lambda: calls.append(passed.is_set())
    threading.Timer(0.3, passed.set).start()
    _session._at_exit()
    return calls


def test_a_rank_exits_only_after_its_collectives(gpus):
    assert gpus(leaving) == [[True]] * 2


def hung(said):
    """Rank 1's GPU never reaches a collective, and the others' hosts wait for their GPUs."""
    communicator.GRACE_SECONDS, communicator.POLL_SECONDS = 1, 0.001
    context = Context(nn.Linear(2, 2).cuda())
    for _ in range(200):  # the daemon gives a job that has just begun a minute
        context.runtime.group.sum(torch.ones(1, device="cuda"))
    logging.getLogger("seqsync").addFilter(lambda record: said.put(record.getMessage()))
    communicator.os = mock.Mock(wraps=os, _exit=lambda code: (said.put(code), sys.exit()))

    def enqueue():
        if rank() == 1:
            gpu.hang()
            mock.patch("simulated_gpu.nccl.Strict.allreduce", lambda *_: time.sleep(600)).start()
        context.runtime.group.sum(torch.ones(1, device="cuda:" + os.environ["RANK"]))

    threading.Thread(target=enqueue, daemon=True).start()
    if rank() != 1:
        next(iter(communicator._open.values()))._thread.join(60)
        return None
    deadline = time.monotonic() + 60
    while "rank 1" not in (status := seqctl("status", check=False)):
        assert time.monotonic() < deadline, status
        time.sleep(0.2)  # seqctl cannot wait for a finding
    return status, [said.get(timeout=60) for _ in range(6)]


@pytest.mark.thorough
def test_a_rank_whose_gpu_hangs_is_named(gpus):
    said = multiprocessing.get_context("fork").Queue()
    status, said = gpus(hung, said, nodes=2, workers=3, env={"SEQSYNC_STEP_TIMEOUT": "14s"})[1]
    assert "JOB_STALLED" in status, status
    errors = [each for each in said if each != 1]
    assert len(errors) == 3 and all("TIMEOUT" in each and "rank 1" in each for each in errors)


def lone_reads():
    model, reference = pair(tiny(vocab_size=4000).cuda())
    ids = text(1, 100)["input_ids"].cuda()
    for use in (lambda x: x, lambda x: x.log_softmax(-1)):
        logits = [use(m(ids).logits) for m in (model, reference)]
        if rank() == 0:
            assert_close(*logits)
        for x in logits:
            x.square().mean().backward()
    assert_same_gradients(model, reference)
    on_host = model(ids).logits.detach().to("cpu")
    assert type(on_host) is torch.Tensor
    assert_close(on_host, reference(ids).logits.cpu())


def test_one_rank_reads_logits_alone(gpus):
    gpus(lone_reads)
