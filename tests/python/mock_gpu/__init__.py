"""Mock GPUs below the CUDA build of PyTorch. docs/development/mock-gpus.md says what is real.

A process has them if `run` or the fixture `gpus` has started it. This module controls and observes
them from inside. Importing it does nothing, also in other processes.

    libraries/      the CUDA runtime, cuBLAS, cuDNN and NCCL, which a process preloads
    operators.cpp   runs each CUDA kernel's host code, and then the CPU kernel on the same memory
    values.py       computes the operators that have no CPU kernel, with attention.py
    build.py        compiles these for the installed PyTorch
"""

import contextlib
import ctypes
import dataclasses
import functools
import json
import os
import tempfile
import types
import typing
from pathlib import Path
from unittest import mock

DEVICES = 8  # of a node
ATTENTION_KERNELS = "cudnn", "flash", "efficient"
COUNTERS = {
    "kernels": "operators that have written anything",
    "written": "their bytes",
    "syncs": "waits of the host for the device",
    "h2d": "bytes copied to the device",
    "d2h": "bytes copied from it",
    "collectives": "calls of NCCL, of which a group counts once",
    "communicators": "those that NCCL has opened",
    "nonblocking_communicators": "those of them whose calls do not block",
    "loopback_communicators": "those of them that would listen only on loopback",
    "received": "bytes from other ranks, except in reductions",
    "cudnn_plans": "execution plans that cuDNN has built",
    "findings": "faults that the mock has reported",
}
SETTINGS = (
    "capability memory_mib multiprocessors without_values longest_index node link network lag noise"
).split()

attention_calls = None  # during `tracing`, attention.py appends the `Work` of each


@functools.cache
def _library():
    if "MOCK_GPU_BUILD" not in os.environ:
        raise RuntimeError("this process has no mock GPUs; start it with mock_gpu/run")
    library = ctypes.CDLL("libcuda.so.1")
    library.mock_gpu_counter.restype = library.mock_gpu_pinned_peak.restype = ctypes.c_int64
    library.mock_gpu_end_trace.restype = ctypes.c_char_p
    return library


def settings(**values):
    """Returns the variables for `SETTINGS`, such as `capability=80`. Most must be in the
    environment before the process first uses CUDA, since PyTorch keeps a GPU's properties."""
    assert values.keys() <= {*SETTINGS}, values
    return {f"MOCK_GPU_{name.upper()}": str(float(value)) for name, value in values.items()}


def counters():
    """Returns `COUNTERS`. It adds the calls of each of `ATTENTION_KERNELS` in both passes, and
    their sum as "attention"."""

    def read(name):
        return _library().mock_gpu_counter(name.encode())

    calls = {
        kernel: read(f"_{kernel}_attention_forward") + read(f"_{kernel}_attention_backward")
        for kernel in ATTENTION_KERNELS
    }
    return {name: read(name) for name in COUNTERS} | calls | {"attention": sum(calls.values())}


@contextlib.contextmanager
def counting():
    """After the block, the result has the growth of `counters()`."""
    before = counters()
    yield (result := {})
    result.update({name: value - before[name] for name, value in counters().items()})


def nccl_bytes():
    """Returns the GPU's memory outside PyTorch's allocator, which only NCCL takes here."""
    import torch

    free, total = torch.cuda.mem_get_info()
    return total - free - torch.cuda.memory_reserved()


def pinned_peak():
    """Returns the most bytes of host memory that have been pinned at a time."""
    return _library().mock_gpu_pinned_peak()


@contextlib.contextmanager
def planted_faults():
    """After the block, the result has its findings, which then do not fail the run."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "findings")
        path.touch()
        with mock.patch.dict(os.environ, MOCK_GPU_FINDINGS=str(path)):
            yield (findings := [])
        findings += path.read_text().splitlines()


def report(finding):
    _library().mock_gpu_report(finding.encode())


@contextlib.contextmanager
def capturing():
    """In the block, a use of an event that would void the capture of a CUDA graph is a finding."""
    _library().mock_gpu_set_capturing(ctypes.c_bool(True))
    try:
        yield
    finally:
        _library().mock_gpu_set_capturing(ctypes.c_bool(False))


def hang():
    """The work that this process enqueues from now on never ends."""
    _library().mock_gpu_hang()


def set_idle(is_idle):
    """On an idle GPU, events measure the host's time. Otherwise only collectives take time."""
    _library().mock_gpu_set_idle(ctypes.c_bool(is_idle))


class Operand(typing.NamedTuple):
    shape: list[int]
    bytes: int  # without the repetitions of an expanded tensor
    is_argument: bool
    is_written: bool
    is_on_device: bool


class NcclCall(typing.NamedTuple):
    """PyTorch may make an all-to-all of sends and receives."""

    kind: str  # such as "all-reduce", "all-to-all", "send" or "receive"
    communicator: int
    ranks: list[int]  # of the communicator, in the whole run
    number: int  # among its collectives, or among its messages from one rank to another
    bytes: int  # of the larger buffer
    peer: int | None  # the rank of a message's other side


class Work(typing.NamedTuple):
    """The FLOPs of attention's forward pass, in sequences without a mask and in those with one."""

    full: int
    masked: int


@dataclasses.dataclass
class Launch:
    name: str  # an operator, "nccl", or what the host does alone: "synchronize" or "cudnn_plan"
    host_seconds: float  # the CPU time of PyTorch's threads since the trace began, less the mock's
    stream: int | None = None
    # For each stream, how many of its launches this one follows or waits for, itself included.
    clock: list[int] = ()
    operands: list[Operand] = ()
    work: Work | None = None  # of an attention kernel
    calls: list[NcclCall] = ()
    local_bytes: float = 0  # that NCCL moves for this GPU in the node, in the busier direction
    network_bytes: float = 0


@contextlib.contextmanager
def tracing():
    """After the block, the result has its `launches`."""
    global attention_calls
    attention_calls = []
    _library().mock_gpu_begin_trace()
    try:
        yield (trace := types.SimpleNamespace())
    finally:
        lines = _library().mock_gpu_end_trace().splitlines()
        works = iter(attention_calls)
        attention_calls = None
    trace.launches = [Launch(**json.loads(line)) for line in lines]
    for launch in trace.launches:
        launch.operands = [Operand(*fields) for fields in launch.operands]
        launch.calls = [NcclCall(*fields) for fields in launch.calls]
        if launch.name.endswith(("_attention_forward", "_attention_backward")):
            launch.work = next(works)
