"""Measures the host time of a step outside its layers, in jobs with equal tokens for each rank.

One process runs the Python of rank 0 for a small Llama, forward and backward. The rest is
simulated: the plan gives each rank two ranges, a collective acts as if all ranks sent the same,
and attention has no kernel. So the daemon's planning and the network are not included. The batch
is on the CPU, so the time does include transformers' own passes over it.

The time outside the layers is twice that of a model with one layer, less that of one with two.
"""

import contextlib
import ctypes
import statistics
import threading
import time
import types
from unittest import mock

import torch
from result_rows import TIME_SPREAD, Target, exact_row
from transformers import LlamaConfig, LlamaForCausalLM

import seqsync.torch
from seqsync import _c
from seqsync.torch._core import jobs
from seqsync.torch._core.consistency import handshakes
from seqsync.torch._models import outputs
from seqsync.torch._sharded.rules import planned_attention
from seqsync.torch._transport.host import HostTransport
from seqsync.torch._transport.job import Job

TOKENS_PER_RANK = 4096
DOCUMENT_TOKENS = 2000
SMALL_JOB = 8
LARGE_JOB = 512
TARGETS = {
    "one document": Target(5, reached=5.9, spread=TIME_SPREAD),
    "new packing": Target(5, reached=6.7, spread=TIME_SPREAD),
}
WARMUP_STEPS = 3  # the first steps of a model make additional checks


def zigzag(size):
    """Returns the rank, first token and length of two ranges for each rank."""
    half = TOKENS_PER_RANK // 2
    ranks = torch.arange(size)
    first = torch.stack([ranks, 2 * size - 1 - ranks], 1).flatten() * half
    return torch.stack([ranks.repeat_interleave(2), first, torch.full_like(first, half)], 1)


class SimulatedSession:
    """Stands for the C library and the daemon."""

    closed = False
    rank = 0
    first_rank = 0

    def __init__(self, size):
        self.world_size = size
        self.lock = threading.RLock()
        self.ledger = types.SimpleNamespace()
        self.ranges = zigzag(size)
        self.chunks = (_c.Chunk * 2)(*map(tuple, self.ranges[:2, 1:].tolist()))
        self.job = Job(self)

    def query(self, name, *arguments):
        if name == "step_plan_digest":
            return hash(tuple(self.job.batch.lengths))
        if name == "step_chunks":
            arguments[-1]._obj.value = len(self.chunks)
            return ctypes.addressof(self.chunks)
        assert name == "session_node", name
        return 0

    def call(self, *arguments):
        pass

    abort = check_usable = close = call


class SimulatedTransport(HostTransport):
    """All ranks send what this one sends, except for their ranges of the plan."""

    def __init__(self, job):
        super().__init__(job)
        self.ranges = job.session.ranges

    def all_gather(self, x, counts):
        if x.dtype == torch.int64 and torch.equal(x, self.ranges[:2]):
            return self.ranges
        return x.expand(len(counts), *x.shape).flatten(0, 1).contiguous()

    def all_reduce(self, x, op="sum"):
        return x * self.size if op == "sum" else x.clone()

    def all_to_all(self, x, send, receive):
        return x.new_zeros(sum(receive), *x.shape[1:])

    def barrier(self, *arguments):
        pass

    broadcast = send_bucket = receive_bucket = barrier


def sum_of_qkv(q, k, v, *_):
    return q + k + v


@contextlib.contextmanager
def simulated(size):
    with (
        mock.patch.object(Job, "open", lambda *_: SimulatedSession(size).job),
        mock.patch.object(jobs.Jobs, "_make_transport", lambda x: SimulatedTransport(x.current)),
        # The logits stay sharded as with a real vocabulary, whose arithmetic would dominate.
        mock.patch.object(outputs, "_is_large", lambda path, *_: path == "logits"),
        mock.patch.object(handshakes._background, "add", lambda _: None),
        mock.patch.object(planned_attention, "prepare_self_attention", lambda *_, **__: sum_of_qkv),
    ):
        yield


def make_model(size, layers):
    config = LlamaConfig(
        vocab_size=16,
        hidden_size=8,
        intermediate_size=8,
        num_hidden_layers=layers,
        num_attention_heads=1,
        use_cache=False,
    )
    with simulated(size):
        return seqsync.torch.parallelize(LlamaForCausalLM(config))


def one_document(size, step):
    ids = torch.randint(16, (1, size * TOKENS_PER_RANK))
    return {"input_ids": ids, "labels": ids.clone()}


def new_packing(size, step):
    positions = torch.arange(size * TOKENS_PER_RANK) % (DOCUMENT_TOKENS + step)
    return one_document(size, step) | {"position_ids": positions[None]}


def step_seconds(model, size, batch):
    with simulated(size):
        start = time.thread_time()
        model(**batch).loss.backward()
        return time.thread_time() - start


def seconds_outside_layers(make_batch, steps):
    """Returns the times of interleaved steps for each size of job."""
    seconds = {SMALL_JOB: [], LARGE_JOB: []}
    models = {size: [make_model(size, layers) for layers in (1, 2)] for size in seconds}
    for step in range(WARMUP_STEPS + steps):
        for size, times in seconds.items():
            one, two = (step_seconds(x, size, make_batch(size, step)) for x in models[size])
            if step >= WARMUP_STEPS:
                times.append(2 * one - two)
    return seconds


def rows(steps=15):
    """Returns the rows for `host-time`."""
    torch.set_num_threads(1)  # so that the main thread does all the work
    torch.manual_seed(0)
    results = []
    for name, make_batch in ("one document", one_document), ("new packing", new_packing):
        seconds = seconds_outside_layers(make_batch, steps)
        small = statistics.median(seconds[SMALL_JOB])
        lower, large, upper = statistics.quantiles(seconds[LARGE_JOB])
        title = f"step outside layers, {LARGE_JOB} simulated ranks over {SMALL_JOB}, {name}"
        row = exact_row(title, large / small, "x", TARGETS[name])
        row["spread"] = (upper - lower) / small
        row["seconds"] = {SMALL_JOB: small, LARGE_JOB: large}
        results.append(row)
    return results
