"""Obeys the script's orders in a helper, until the script closes its channel."""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import pickle
import traceback
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch

from seqsync._launching.gpus import VISIBLE
from seqsync._launching.helpers import Channel, Greeting
from seqsync._launching.local_store import LocalStore
from seqsync.errors import Error
from seqsync.torch._core import streams
from seqsync.torch._models.arguments import by_name
from seqsync.torch._split.calls import finding, orders, routes, watching
from seqsync.torch._split.helpers import copies, turn
from seqsync.torch._split.model.watched import MARK, WatchedModel
from seqsync.torch._split.model.wrapped import VariableState
from seqsync.torch._split.phases import CallState
from seqsync.torch._split.reporting.training import training
from seqsync.torch._split.turns import request
from seqsync.torch._split.waiting.obstacles import ObstacleError


class ScriptProcess(NamedTuple):
    """Describes the script's process at an order."""

    environment: dict[str, str] | None  # None if it has not changed
    folder: str
    threads: int  # on the CPU
    steps: int  # of its optimizers, for `seqctl`
    settings: orders.ProcessSettings


def run(channel: Channel, greeting: Greeting, state: VariableState) -> None:
    streams.load_numpy()
    if torch.cuda.is_available():
        torch.cuda.init()  # An offloaded model computes and draws there too.
    turn.become_rank(greeting.rank, greeting.size, LocalStore(f"/proc/self/fd/{greeting.store}"))
    routes.use_router(_ServingRouter)
    _helpers.append(helper := _Helper(channel, greeting, state))
    gc.freeze()  # Dropping a copy needs a collection, which would visit all libraries.
    with contextlib.suppress(EOFError, ConnectionError):
        while True:  # It ends with the script.
            name, dropped, *arguments = channel.receive()
            helper.drop(dropped)
            getattr(helper, name)(*arguments)


class _Helper:
    """Has a public method for each order."""

    def __init__(self, channel: Channel, greeting: Greeting, state: VariableState) -> None:
        self._channel = channel
        self._greeting = greeting
        self._state = state
        self._device = streams.device_of(torch.device("cpu"))
        self._copies: dict[int, copies.LoadedCopy] = {}  # by number, like the calls
        self._calls: dict[int, tuple[turn.HelpedCall, int]] = {}  # each with its copy
        self._installed: int | None = None  # the copy whose variables are in place
        self._patches = contextlib.ExitStack()
        self.number = 0  # of the running call

    def drop(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            self._calls.pop(number, None)
            if number in self._copies:
                self._drop_copy(number)
                gc.collect()

    def _drop_copy(self, number: int) -> None:
        if number == self._installed:  # A variable may lead to the model.
            self._install(None)
        module = self._copies.pop(number).module
        self._calls = {key: x for key, x in self._calls.items() if x[-1] != number}
        if model := vars(module).get(MARK):
            turn.close_job(model)
            watching.forget_found(module)

    def preload(self, name: str) -> None:
        with contextlib.suppress(Exception):  # If a copy needs the module, loading that fails too.
            importlib.import_module(name)
        if not self._copies:
            gc.freeze()

    def load(self, number: int, process: ScriptProcess, data: bytes) -> None:
        """Answers with the cause of a failure, or with an empty text."""
        cause = ""
        try:
            _adopt(process)
            self._install(None)
            self._copies[number] = copies.LoadedCopy(data)
            self._install(number)
            module = self._copies[number].module
            finding.look_at([module], self._state)
            watching.watch_found(module, self._state)
        except Exception as error:
            self._log(error)
            cause = f"{type(error).__name__}: {error}"
        self._channel.send(pickle.dumps(cause))

    def open(self, number: int) -> None:
        """An error here ends the helper, and so the script goes on alone."""
        copy = self._copies[number]
        model = vars(copy.module)[MARK]
        model.failures = _HelperFailures(model)
        turn.open_job(model, copy.storages)
        copy.storages.clear()

    def call(self, number: int, copy: int, process: ScriptProcess, order: orders.CallOrder) -> None:
        self.number = number
        with self._reporting_errors(copy, process) as model:
            model.line = order.line
            with orders.serving(order, self._device):
                served = orders.make_call(self._copies[copy].module, order, self._device)
            if type(served) is not turn.HelpedCall:
                raise Error(f"a helper's call of {order.method} has taken no turn")
            if order.has_gradients:
                self._calls[number] = served, copy

    def backward(self, number: int, copy: int, process: ScriptProcess) -> None:
        with self._reporting_errors(copy, process):
            call, _ = self._calls[number]
            call.serve_backward()

    @contextlib.contextmanager
    def _reporting_errors(self, copy: int, process: ScriptProcess) -> Iterator[WatchedModel]:
        """The script gets an error of the block through the model's job, and decides."""
        model: WatchedModel = vars(self._copies[copy].module)[MARK]
        try:
            _adopt(process)
            self._install(copy)
            yield model
        except turn.StaleCopyError:
            pass
        except (Exception, SystemExit) as error:
            self._log(error)
            model.failures.abort(error)

    def _log(self, error: BaseException) -> None:
        """Shows a traceback for SEQSYNC_LOG=debug. All other output of a helper is dropped."""
        if os.environ.get("SEQSYNC_LOG") == "debug" and not isinstance(error, Error):
            trace = "".join(traceback.format_exception(error))
            text = f"seqsync: helper {self._greeting.rank} has raised:\n{trace}"
            with contextlib.suppress(OSError):
                os.write(self._greeting.log, text.encode(errors="replace"))

    def _install(self, number: int | None) -> None:
        if number != self._installed:
            self._patches.close()
            self._installed = number
            if number is not None:
                self._patches = self._copies[number].install()


_helpers: list[_Helper] = []  # that of this process


def _adopt(process: ScriptProcess) -> None:
    if process.environment is not None:
        wanted = process.environment | {VISIBLE: os.environ[VISIBLE]}
        for name in os.environ.keys() - wanted.keys():
            del os.environ[name]
        os.environ.update(wanted)
    os.chdir(process.folder)
    if process.threads != torch.get_num_threads():
        torch.set_num_threads(process.threads)
    training.steps = process.steps
    process.settings.apply()


class _ServingRouter(routes.Router):
    """Serves the turn of the ordered call, whatever its stand-ins for the arguments are."""

    def _choose(self) -> routes.Route:
        state, model, call = self._state, self._model, self._call
        state.has_result = True
        inputs = by_name(self._module.forward, call.args, call.kwargs)
        arguments = request.pack_arguments(inputs, streams.device_of(model.runtime.device))
        (helper,) = _helpers
        copy = turn.KnownCopy(0)
        prepared = turn.prepare(state, model, call, inputs, arguments, copy, helper.number)
        served = turn.HelpedCall(*prepared)
        served.run()
        return routes.Result(served)


class _HelperFailures(turn.OwnFailures):
    def restart(self, state: CallState, error: Exception) -> ObstacleError | None:
        return None
