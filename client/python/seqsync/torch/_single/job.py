"""Starts the job of the script and its helpers, and replaces helpers that are lost.

One job serves all models. Before each split call, the script asks the helpers for their free
memory. If one does not answer, nothing of the call has run yet, and new ones can take their place.
"""

from __future__ import annotations

import atexit
import functools
import gc
import os
from collections.abc import Sequence
from typing import Protocol

import torch
from torch import nn

from seqsync import _run_job, _session
from seqsync._launching import launch, rendezvous
from seqsync._launching.helpers import START_SECONDS, Channel, Greeting, Helpers
from seqsync._launching.local_store import LocalStore
from seqsync.errors import Error, warn
from seqsync.torch._core import jobs
from seqsync.torch._core.context import Context
from seqsync.torch._single import copies, helper, leader, messages, settings, shares, signals
from seqsync.torch._single.messages import Latest
from seqsync.torch._single.orders import order
from seqsync.torch._single.process import lock, process
from seqsync.torch._single.settings import OrderModes
from seqsync.torch._single.shares import Device
from seqsync.torch._split.prediction.planner import Planner
from seqsync.torch._split.reporting import sending
from seqsync.torch._transport import communicator
from seqsync.torch._transport.memory import nccl_bytes

_ANSWER_SECONDS = 60.0  # for a helper that has nothing else to do
_LEAST_ROOM = 1 / 4  # of the smaller GPU, the script's or the helper's own


class ScriptRun(Protocol):
    """Is what `integrations/split/single.py` knows of this process."""

    helpers: Helpers | None
    has_gpus: bool
    splits_trials: bool

    def replace_helpers(self, without: list[str]) -> None: ...
    def start(self) -> dict[str, object]: ...
    def size(self) -> int: ...
    def threshold(self) -> int | None: ...
    def calls(self) -> str: ...
    def note_split(self, names: str, size: int) -> None: ...
    def note_whole(self, reason: str = "") -> None: ...
    def report_overruled(self) -> None: ...


class SharedJob:
    """Holds the script's state of the job."""

    planner: Planner | None = None  # while it is open
    devices: Sequence[Device] = ()  # of all ranks, before the latest split call
    nccl_bytes = 0  # the most that communicators have taken of the script's GPU
    failure = ""  # says why no call is split any more
    environment: dict[str, str] = {}  # as the helpers have it  # noqa: RUF012


def prepare(run: ScriptRun) -> str | None:
    """Makes the helpers ready for a call, or returns why there are none."""
    with lock:
        if SharedJob.nccl_bytes and not communicator.has_nccl() and not _has_room_for_nccl():
            return "its GPU has no room left for NCCL"
        for is_last_attempt in False, True:
            if SharedJob.failure:
                break
            try:
                _prepare(run)
                return None
            except Error as error:
                if error.code == "CONFIG":
                    raise
                cause = _end_helpers(run, str(error))
                SharedJob.failure = SharedJob.failure or (cause if is_last_attempt else "")
            except BaseException as error:  # such as Ctrl-C
                _end_helpers(run, f"their start was ended by {type(error).__name__}")
                raise
    return SharedJob.failure


def _has_room_for_nccl() -> bool:
    torch.cuda.empty_cache()  # NCCL allocates outside of PyTorch's cache.
    free, _ = torch.cuda.mem_get_info(process.device)
    return free >= SharedJob.nccl_bytes


def _end_helpers(run: ScriptRun, cause: str) -> str:
    if run.helpers is None:
        return cause
    run.helpers.look()
    run.helpers.give_up(cause)
    return run.helpers.loss or cause


def _prepare(run: ScriptRun) -> None:
    assert run.helpers
    if loss := run.helpers.loss:
        warn(f"the script starts new helpers, since {loss}", key="new helpers")
        _replace_helpers(run, without=[])
    devices = _ask_for_devices(run)
    while SharedJob.planner is None and (full := _full_gpus(run, devices)):
        warn(f"helpers leave out GPU {', '.join(full)}, since most of that memory is in use")
        _replace_helpers(run, without=full)
        devices = _ask_for_devices(run)
    if SharedJob.planner is None:
        _open(run)
        devices = _ask_for_devices(run)  # NCCL has taken some memory.
    elif process.device.type == "cuda" and not communicator.has_nccl():  # See resting.py.
        order(_reopen)
        devices = _ask_for_devices(run)
    SharedJob.nccl_bytes = max(SharedJob.nccl_bytes, nccl_bytes[process.device])
    SharedJob.devices = [shares.own_device(), *devices]


def _reopen() -> None:
    process.group.transport.broadcast_as_ordered(torch.zeros(1, device=process.device))


def _ask_for_devices(run: ScriptRun) -> list[Device]:
    if run.helpers is None:
        SharedJob.failure = "no other GPU is allowed and has room"
        raise Error(SharedJob.failure)
    if process.helpers is not run.helpers:
        process.helpers = run.helpers
        process.device = torch.device("cuda:0" if run.has_gpus else "cpu")
    seconds = START_SECONDS
    if SharedJob.planner:
        seconds = min(process.context.runtime.jobs.current.session.step_timeout, _ANSWER_SECONDS)
    environment = dict(os.environ)
    news = None if environment == SharedJob.environment else environment
    SharedJob.environment = environment
    return messages.ask(seconds, _answer, process.device, news, settings.threads_of_rank())


def _answer(device: torch.device, environment: dict[str, str] | None, threads: int) -> Device:
    process.device = device
    if environment is not None:
        settings.adopt_environment(environment)
    if threads != torch.get_num_threads():
        torch.set_num_threads(threads)
    return shares.own_device()


def _full_gpus(run: ScriptRun, devices: list[Device]) -> list[str]:
    own = shares.own_device().total
    pairs = zip(process.script.gpus, devices, strict=True)
    return [gpu for gpu, x in pairs if x.free < _LEAST_ROOM * min(own, x.total)]


def _replace_helpers(run: ScriptRun, without: list[str]) -> None:
    """New helpers know nothing, so the script forgets its job, its communicators and its daemon."""
    assert run.helpers
    run.helpers.give_up("other GPUs have taken their place")
    process.earlier_loss = run.helpers.loss or ""
    run.helpers.stop()
    SharedJob.planner = None
    SharedJob.environment = {}
    _run_job.stop()
    for session in _session.open_sessions():
        session.interrupt()
    communicator.forget_all()
    launch.forget_daemon()
    process.first_number = process.next_number
    process.orders = process.layouts = 0
    Latest.modes = OrderModes()
    Latest.kernels = None
    run.replace_helpers(without)


class _Store(LocalStore):
    """Ends a wait for a helper that has died."""

    def __init__(self, helpers: Helpers) -> None:
        super().__init__(f"/proc/self/fd/{helpers.store}")
        self._helpers = helpers

    def check(self, keys: list[str]) -> bool:
        self._helpers.check()
        return super().check(keys)


def _open(run: ScriptRun) -> None:
    helpers = process.script
    options = run.start()  # which raises if a variable has a wrong value
    if options["tile_tokens"]:
        warn("SEQSYNC_TILE_TOKENS has no effect under single, whose helpers run single operators")
    _become_rank(0, helpers.size, _Store(helpers))
    helpers.on_loss = lambda cause: jobs.abort_all(Error(cause, "WORKER_LOST"))
    helpers.find_hang = _hang
    _leave_together()
    with torch.inference_mode(False), torch.no_grad():
        SharedJob.planner, bandwidth = order(_open_job, bool(options["keep_attention"]))
    helpers.limit_waits(process.context.runtime.jobs.current.session.step_timeout)
    copies.start(bandwidth)


def _hang() -> str | None:
    failure = communicator.failure()
    if failure and failure.code == "TIMEOUT":
        return messages.with_names(str(failure))
    return signals.find_stall()


@functools.cache
def _leave_together() -> None:
    """At the exit, the ranks leave their jobs, and then the script waits for its helpers."""
    atexit.register(lambda: process.script.close())
    _session.after_exit.append(lambda: process.script.stop())


def _become_rank(rank: int, size: int, store: LocalStore) -> None:
    """Makes this process a rank, without a variable or a process group that the script can see."""
    rendezvous.store_of_helpers = store
    _session.set_ranks(rank, size)


class Script(nn.Module):
    """Stands for all models in the job. It has only their device."""

    def __init__(self) -> None:
        super().__init__()
        self.mark = nn.Parameter(torch.zeros(1, device=process.device), requires_grad=False)


class _ScriptContext(Context):
    def _make_ranks_equal(self) -> None:
        self.runtime.jobs.name = "single"  # The script may have had other jobs before.


def _open_job(keeps_attention: bool) -> tuple[Planner, float]:
    leader.install()
    session = _run_job.start(Script.__name__)
    process.context = _ScriptContext(Script(), same_rng=False, average_gradients=False)
    runtime = process.context.runtime
    runtime.keeps_attention = keeps_attention
    runtime.jobs.before_collective = lambda: None  # which lets it keep a log of its exchanges
    planner = Planner(runtime, in_step=False)
    runtime.jobs.survive_restarts()
    sending.start(session, runtime.group.size, process.device)
    return planner, planner.local_bandwidth


def serve(channel: Channel, greeting: Greeting) -> None:
    """Is the program of a helper. It ends with the script."""
    _become_rank(greeting.rank, greeting.size, LocalStore(f"/proc/self/fd/{greeting.store}"))
    process.channel = channel
    torch.set_autocast_cache_enabled(False)  # Nothing would clear it.
    gc.freeze()
    helper.serve()
