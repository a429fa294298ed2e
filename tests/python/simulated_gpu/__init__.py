"""Simulated GPUs for the pinned PyTorch. After `install()`, "cuda" is a working device.

CPU kernels do the arithmetic. `device.cpp` refuses operators that mix devices, finds races between
streams and counts the work. `kernels.py` has the rules of the attention kernels,
`grouped.py` those of grouped products, and `nccl.py` those of NCCL. It knows only the rules that
are written there, and has no caching allocator.
PyTorch's own code chooses among the attention kernels, for the GPU that `set_capability` names.
"""

import contextlib
import ctypes
import fcntl
import hashlib
import importlib
import itertools
import json
import os
import subprocess
import threading
import types
import typing
import warnings
from pathlib import Path

import torch

DEVICES = 8
CAPABILITY = (ctypes.c_int * 2)(9, 0)  # device.cpp reads it too
COUNTERS = "kernels syncs h2d d2h races written".split()
contexts = {}  # the GPUs that torch.cuda has selected, each with the first thread that did
_c, _libraries = None, []


def build():
    """The library for the installed PyTorch. It is compiled once."""
    source, root = Path(__file__).with_name("device.cpp"), Path(torch.__file__).parent
    text = source.read_bytes() + source.with_name("hollow.h").read_bytes()
    digest = hashlib.sha256(text + torch.__version__.encode()).hexdigest()[:16]
    library = source.parents[3] / "build" / "simulated_gpu" / f"{digest}.so"
    library.parent.mkdir(parents=True, exist_ok=True)
    with library.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            flags = f"-I{root / 'include'}", f"-L{root / 'lib'}", "-ltorch_cpu", "-lc10"
            flags += "-ltorch_cuda", "-lc10_cuda"
            command = "g++", "-std=c++20", "-O0", "-shared", "-fPIC", source, *flags
            subprocess.run([*command, "-o", library.with_suffix(".new")], check=True, timeout=600)
            library.with_suffix(".new").replace(library)
    return library


def install():
    """For the rest of the process, which must not have run a backward pass."""
    global _c
    if _c:
        return
    _c = ctypes.PyDLL(str(build()))
    _c.sim_counter.restype = _c.sim_calls.restype = _c.sim_draw_seed.restype = ctypes.c_int64
    _c.sim_live_bytes.restype = _c.sim_size_at_peak.restype = ctypes.c_int64
    _c.sim_last_race.restype = _c.sim_end_trace.restype = ctypes.c_char_p
    _c.sim_resize.argtypes = ctypes.c_void_p, ctypes.c_size_t
    warnings.filterwarnings("ignore", "Warning only once for all operators")
    cudnn_version = torch.backends.cudnn.version()
    errors = os.dup(2)
    with open(os.devnull, "w") as null:
        os.dup2(null.fileno(), 2)  # the warning about replaced kernels
        _c.sim_install(CAPABILITY, ctypes.c_long(cudnn_version))
    os.dup2(errors, 2)
    os.close(errors)
    for name, value in _CUDA.items():
        setattr(torch.cuda, name, value)
    torch.cuda._initialized, torch.backends.cudnn.enabled = True, False
    torch._C._cuda_clearCublasWorkspaces = lambda: None
    resize = torch.UntypedStorage.resize_
    torch.UntypedStorage.resize_ = lambda self, n: (
        (_c.sim_resize(self._cdata, n), self)[1] if self.device.type == "cuda" else resize(self, n)
    )
    clone = torch.UntypedStorage.clone
    torch.UntypedStorage.clone = lambda self: (
        torch.empty(0, dtype=torch.uint8, device=self.device).set_(self).clone().untyped_storage()
        if self.device.type == "cuda"
        else clone(self)
    )
    _libraries.append(library := torch.library.Library("aten", "IMPL"))
    for key in ("AutogradCUDA", "CUDA"):
        for name, function in _COMPOSITES.items():
            library.impl(name, function, key, allow_override=True)
    library.impl("native_dropout", _dropout, "CUDA", allow_override=True)
    library.impl("record_stream", lambda x, stream: None, "CUDA", allow_override=True)
    importlib.import_module("simulated_gpu.kernels")
    importlib.import_module("simulated_gpu.grouped")
    importlib.import_module("simulated_gpu.nccl")


def set_capability(major, minor):
    """Changes the GPU, and the order of attention kernels that PyTorch derives from it once."""
    CAPABILITY[:] = major, minor
    with hidden():
        x = torch.empty(1, 1, 2, 8, device="cuda")
        torch._fused_sdp_choice(x, x, x)  # the first choice would overwrite the order
    prefers_cudnn = major in (9, 10) and minor in (0, 3)
    math, flash, efficient, cudnn, other = range(5)
    order = [cudnn, flash, efficient, math] if prefers_cudnn else [flash, efficient, math, cudnn]
    torch._C._set_sdp_priority_order([*order, other])
    for value in vars(importlib.import_module("torch.nn.attention.varlen")).values():
        if hasattr(value, "cache_clear"):
            value.cache_clear()


def counters():
    """Kernel launches, host synchronizations, bytes to and from the device, and so on.

    "cudnn", "flash" and "efficient" are the forward and backward calls of each attention kernel,
    and "attention" is their sum.
    """
    from simulated_gpu import nccl

    values = {name: _c.sim_counter(i) for i, name in enumerate(COUNTERS)}
    attention = {
        kernel: sum(
            _c.sim_calls(f"aten::_{kernel}_attention_{direction}".encode())
            for direction in ("forward", "backward")
        )
        for kernel in ("cudnn", "flash", "efficient")
    }
    return values | nccl.counts | attention | {"attention": sum(attention.values())}


def draw_seed():
    """Advances the generator of the device on which the calling kernel runs."""
    return _c.sim_draw_seed()


def last_race():
    return _c.sim_last_race().decode()


@contextlib.contextmanager
def counting():
    """After the block, the result has the growth of `counters()`."""
    before, result = counters(), {}
    yield result
    result.update({name: value - before[name] for name, value in counters().items()})


@contextlib.contextmanager
def hidden():
    """A simulated library is at work: nothing is counted, and the host does not wait."""
    _c.sim_hide(1)
    try:
        yield
    finally:
        _c.sim_hide(0)


def drop_values():
    """From now on, large tensors have shapes and addresses but no values. See `hollow.h`."""
    _c.sim_drop_values()


class Operand(typing.NamedTuple):
    shape: list[int]
    bytes: int  # without the repetitions of an expanded tensor
    is_argument: bool
    is_written: bool


class Launch(typing.NamedTuple):
    name: str
    stream: int
    clock: dict[int, int]  # for each stream, the number of the last launch that this one follows
    operands: list[Operand]


@contextlib.contextmanager
def tracing():
    """After the block, the result has its `launches`."""
    _c.sim_begin_trace()
    yield (trace := types.SimpleNamespace())
    trace.launches = [
        Launch(name.removeprefix("aten::"), stream, dict(clock), [Operand(*x) for x in operands])
        for name, stream, clock, operands in map(json.loads, _c.sim_end_trace().splitlines())
    ]


def live_bytes():
    """Of all tensors on the device."""
    return _c.sim_live_bytes()


@contextlib.contextmanager
def peak_memory():
    """After the block, the result has the `sizes` of all that was on the device at the block's
    peak, and by how many `bytes` that exceeds the block's start. Blocks cannot be nested."""
    before = live_bytes()
    _c.sim_reset_peak()
    yield (peak := types.SimpleNamespace())
    sizes = map(_c.sim_size_at_peak, itertools.count())
    peak.sizes = sorted(itertools.takewhile(lambda size: size >= 0, sizes), reverse=True)
    peak.bytes = sum(peak.sizes) - before


def launch(name):
    """Adds a library's work on the current stream to the trace."""
    _c.sim_launch(name.encode())


def hang():
    """From now on, this process's events never complete."""
    _c.sim_hang()


def _index(device=None):
    index = device if isinstance(device, int) or device is None else torch.device(device).index
    return _c.sim_device(-1) if index is None else index


def _select(device):
    """Makes `device` the thread's current one, which creates a context there. Returns the last."""
    index = _index(device)
    if index < 0:
        return -1
    contexts.setdefault(index, threading.current_thread().name)
    return _c.sim_device(index)


def _set_stream(stream):
    if stream is not None:
        _select(stream.device_index)
        torch.accelerator.set_stream(stream)


def _generator(device=None):
    return torch._C._accelerator_getDefaultGenerator(_index(device))


def _new_stream(device=None, priority=0):
    return torch.Stream(torch.device("cuda", _index(device)))


def _properties(device=None):
    sizes = {"total_memory": 80 << 30, "multi_processor_count": 132}
    major, minor = CAPABILITY
    uuid = int(os.environ.get("RANK", 0)) // DEVICES, _index(device)
    return types.SimpleNamespace(name="simulated", uuid=uuid, major=major, minor=minor, **sizes)


class Event(torch.Event):
    """No time passes between two events, unless a test sets `milliseconds_between`."""

    milliseconds_between = 0.0

    def __new__(cls, enable_timing=False, *_, **__):
        event = super().__new__(cls, "cuda")
        event.has_timing = enable_timing
        return event

    def __init__(self, *_, **__):
        pass

    def record(self, *stream):
        super().record(*stream)
        self.milliseconds = Event.milliseconds_between

    def elapsed_time(self, end):
        if not (self.has_timing and end.has_timing and self.query() and end.query()):
            raise RuntimeError("both events must have timing, and must have passed")
        return end.milliseconds


_CUDA = {
    "_lazy_init": lambda: None,
    "init": lambda: None,
    "is_available": lambda: True,
    "is_initialized": lambda: True,
    "device_count": lambda: DEVICES,
    "current_device": _index,
    "set_device": lambda device: (_select(device), None)[1],
    "_exchange_device": _select,
    "_maybe_exchange_device": lambda index: _c.sim_device(index),  # which creates no context
    "get_device_capability": lambda device=None: tuple(CAPABILITY),
    "get_device_properties": _properties,
    "get_device_name": lambda device=None: "simulated",
    "is_bf16_supported": lambda *_, **__: True,
    "is_current_stream_capturing": lambda: False,
    "empty_cache": lambda: None,
    "synchronize": lambda device=None: torch.accelerator.synchronize(_index(device)),
    "current_stream": lambda device=None: torch.accelerator.current_stream(_index(device)),
    "set_stream": _set_stream,
    "Stream": type(
        "Stream", (), {"__new__": staticmethod(lambda cls, *a, **k: _new_stream(*a, **k))}
    ),
    "Event": Event,
    "get_rng_state": lambda device=None: _generator(device).get_state(),
    "set_rng_state": lambda state, device=None: _generator(device).set_state(state),
    "get_rng_state_all": lambda: [_generator(i).get_state() for i in range(DEVICES)],
    "set_rng_state_all": lambda states: [_generator(i).set_state(x) for i, x in enumerate(states)],
    "manual_seed": lambda seed: _generator().manual_seed(seed),
    "manual_seed_all": lambda seed: [_generator(i).manual_seed(seed) for i in range(DEVICES)],
}


# These composite operators would ask the driver for the device's properties, or have no CPU kernel.
def _rms_norm(x, shape, weight=None, eps=None):
    mean = x.float().square().mean(tuple(range(-len(shape), 0)), keepdim=True)
    y = x.float() * torch.rsqrt(mean + (eps or torch.finfo(torch.float32).eps))
    return (y if weight is None else y * weight).to(x.dtype)


def _dropout(x, p, train):
    """As the fused kernel, it draws other masks than `bernoulli_`, and scales in float32."""
    kept = 1 - p if train is not False else 1
    keep = torch.rand_like(x, dtype=torch.float32) > 1 - kept
    return x * keep * (1 / kept), keep


def _softmax(function):
    return lambda x, dim, dtype=None: function(x.to(dtype or x.dtype), dim, False)


_COMPOSITES = {
    "rms_norm": _rms_norm,
    "softmax.int": _softmax(torch._softmax),
    "log_softmax.int": _softmax(torch._log_softmax),
}
