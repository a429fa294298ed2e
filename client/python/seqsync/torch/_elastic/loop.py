"""The training loop of a job that goes on when workers or daemons fail."""

from __future__ import annotations

import copy
import dataclasses
import functools
import itertools
import logging
import operator
import random
import sys
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Protocol, TypeVar

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from seqsync._session import Session
from seqsync.errors import Error, UnsupportedError
from seqsync.torch._compat import buffers_of, tree_leaves, tree_map_only
from seqsync.torch._core.context import Context, check_no_process_group
from seqsync.torch._core.jobs import OUTSIDE
from seqsync.torch._core.runtime import History
from seqsync.torch._elastic import replica
from seqsync.torch._models.adapter import Adapter
from seqsync.torch._plan.mask import Mask
from seqsync.torch._plan.shapes import Layer

T = TypeVar("T")

# The library's own limit restarts with every commit, and a training step may have several.
_FAILURES_MAX = 10

_COPIED_BYTES = 1 << 14
_NUMBERS = {bool, int, float}

_log = logging.getLogger("seqsync")


class Stateful(Protocol):
    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> Any: ...


class Elastic:
    """Keeps a model, other state, the random state and the step number together across failures.

    Args:
        model: A model from `parallelize`, or a `Context`. Either was given `min_ranks`.
        **objects: Have `state_dict` and `load_state_dict`: optimizers, schedulers, a `GradScaler`.

    Raises:
        Error: `min_ranks` was not given, or an object lacks these methods.
        UnsupportedError: Some state cannot be copied to a new worker.

    Example:
        model = seqsync.torch.parallelize(model, min_ranks=2)
        elastic = seqsync.torch.Elastic(model, optimizer=optimizer)

        def forward_and_backward(step):  # runs again after a failure
            ids = dataset[step % len(dataset)]["input_ids"].unsqueeze(0)
            loss = model(ids, labels=ids).loss
            loss.backward()
            return loss.item()

        for step, loss in elastic.steps(4, forward_and_backward):
            optimizer.step()  # never repeats
    """

    def __init__(self, model: nn.Module | Context, /, **objects: Stateful) -> None:
        root = model.module if isinstance(model, Context) else model
        adapter = Adapter.of(root)
        context = model if isinstance(model, Context) else adapter and adapter.context
        if not context or not context.runtime.min_ranks:
            raise Error(
                "Elastic needs parallelize(model, min_ranks=N) or Context(..., min_ranks=N)"
            )
        self._runtime = context.runtime
        self._reads = adapter.reads if adapter else None
        self._model = root if context.module in root.modules() else context.module
        self._objects = objects
        for name, value in objects.items():
            if not hasattr(value, "state_dict") or not hasattr(value, "load_state_dict"):
                kind = type(value).__name__
                raise Error(f"{name} is a {kind}; it needs state_dict() and load_state_dict()")
        self._modules = [self._model, *(x for x in objects.values() if isinstance(x, nn.Module))]
        self._session: Session | None = None
        # Twice the step number, plus 1 once all ranks are known to have reached it.
        self._version = 0
        self._live = self._computing = False
        self._initial = self._attributes()
        # A state from a later loop, which has the changes that the script makes on its way there.
        self._ahead: Mapping[str, Any] | None = None
        known = {id(p) for module in self._modules for p in module.parameters()}
        for name, value in objects.items():
            if isinstance(value, Optimizer):
                if any(id(p) not in known for p in _parameters(value)):
                    raise UnsupportedError(
                        f"{name} has a parameter that a new worker would not get; put it into the "
                        "model, or pass its module to Elastic"
                    )
                value.register_step_pre_hook(self._check_update)
        self._check_state()

    @property
    def step(self) -> int:
        """The number of finished steps. In the loop's body, it includes the current one."""
        return self._version // 2

    def steps(self, total: int, function: Callable[[int], T]) -> Iterator[tuple[int, T]]:
        """Joins the job and runs the steps that are still to do.

        The loop's body applies the update. It never repeats, and can make no split call.

        Args:
            total: The number of steps of the whole job.
            function: Takes the step number and makes the step's forward and backward passes, on a
                batch that follows from that number and the global random state. It starts without
                gradients. After a failure, its changes to gradients, buffers, scalar attributes,
                the random state and objects such as a loader are undone, and it runs again.

        Yields:
            Each step number with the result of `function`.

        Raises:
            Error: The job cannot go on, one step has failed ten times, or `function` steps the
                optimizer.
            UnsupportedError: The process has a process group, or several workers have no daemon.
        """
        if operator.index(total) < 0:
            raise Error(f"total is {total}; it must be 0 or more")
        if self._computing or (self._session is None and self._runtime.jobs.has_joined):
            raise Error("the model is already in use by Elastic.steps(); use one Elastic, unnested")
        check_no_process_group()
        if self._ahead:
            self._load(copy.deepcopy(self._ahead))
            self._ahead = self._ahead if self._version > 2 * total else None
        for done in itertools.count():
            if done == 1:  # objects create some of their state in the first update
                self._check_state()
            finished = self._advance(total, function)
            if finished is None:
                return
            yield finished

    def state_dict(self) -> dict[str, Any]:
        """Takes a checkpoint. One rank can do so alone.

        Returns:
            All that this object keeps together, for `torch.save`.
        """
        model, numpy = self._model.state_dict(), sys.modules.get("numpy")
        buffers = self._model.named_buffers(remove_duplicate=False)
        history = self._runtime.history
        state = {
            "step": self.step,
            "model": model,
            "buffers": {k: x for k, x in buffers if k not in model},
            "attributes": self._changed_attributes(),
            "objects": {name: _state(value) for name, value in self._objects.items()},
            "random": self._random(),
            "calls": history.steps,
            "layers": [(dataclasses.asdict(x), n) for x, n in history.layers.items()],
            "needs_check": False,  # commit a3e76d3 reads it
        }
        if numpy:
            state["random"] = tree_map_only(numpy.ndarray, numpy.ndarray.tolist, state["random"])
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a checkpoint. The state of a running job takes precedence.

        Args:
            state: A result of `state_dict`.

        Raises:
            Error: `steps` has begun, or the checkpoint has other objects.
        """
        if self._session:
            raise Error("load_state_dict() must be called before Elastic.steps()")
        self._load(state)
        self._version = 2 * state["step"]

    def _advance(self, total: int, function: Callable[[int], T]) -> tuple[int, T] | None:
        """Computes the next step, in as many generations as it takes. None after the last step."""
        joined, failures = self._session is not None, 0
        session = self._session = self._session or Session(
            "elastic", min_ranks=self._runtime.min_ranks, owner=type(self._model).__name__
        )
        session.refusal = None
        try:
            while True:
                try:
                    if not joined:
                        self._runtime.join(session)
                        self._synchronize(session, total)
                    if self.step < total:
                        step, result = self.step, self._attempt(session, function)
                        self._version = 2 * (step + 1)
                        return step, result
                    if self._version == 2 * total:  # a rank may have missed the last commit
                        self._runtime.group.transport.barrier()
                        self._version += 1
                    return None
                except Exception as error:
                    if not session.lost:
                        raise
                    failures += session.lost.code not in ("REGROUP", "SHUTDOWN")
                    if failures == _FAILURES_MAX:
                        text = f"step {self.step} failed {failures} times; last: {session.lost}"
                        raise Error(f"JOB_FAILED: {text}", "JOB_FAILED") from error
                    cause = str(session.lost).partition("; ")[0]  # without the remedy
                    _log.warning("seqsync: regrouping at step %d: %s", self.step, cause)
                session.reopen()
                joined = False
        except BaseException as error:
            session.lost = None
            session.abort(error)
            raise
        finally:
            session.refusal = OUTSIDE

    def _attempt(self, session: Session, function: Callable[[int], T]) -> T:
        """Runs `function` up to a commit, or leaves no trace of it."""
        runtime = self._runtime
        modules = [module for root in self._modules for module in root.modules()]
        attributes = [_scalars(module) for module in modules]
        buffers = [
            (module, name, x, x if x is None else x.detach().clone())
            for module in modules
            for name, x in buffers_of(module).items()
        ]
        streams, history = self._random(), runtime.history
        others = [x for x in self._objects.values() if not isinstance(x, nn.Module | Optimizer)]
        states = [_snapshot(x.state_dict()) for x in others]
        _clear_gradients(modules)
        self._computing = True
        try:
            result = function(self.step)
            if self._reads:  # the body cannot communicate, since it could not be repeated
                self._reads.detach_all()
            runtime.jobs.commit()
            if runtime.history.steps == history.steps:  # no commit tells that all ranks got here
                runtime.group.transport.barrier()
            session.check_usable()  # the function may have caught the error
            return result
        except BaseException:
            if self._reads:
                self._reads.reset()
            _clear_gradients(modules)
            for module, scalars in zip(modules, attributes, strict=True):
                vars(module).update(scalars)
            for module, name, x, saved in buffers:
                buffers_of(module)[name] = _restored(x, saved)
            for value, state in zip(others, states, strict=True):
                value.load_state_dict(state)
            self._set_random(streams)
            runtime.history = history
            raise
        finally:
            self._computing = False

    def _synchronize(self, session: Session, total: int) -> None:
        state, version = replica.synchronize(session, self.state_dict(), self._version, self._live)
        self._ahead = copy.deepcopy(state) if version > 2 * total else None
        self._load(state)
        self._version, self._live = version, True

    def _load(self, state: Mapping[str, Any]) -> None:
        if state["objects"].keys() != self._objects.keys():
            raise Error(
                f"the state has the objects {sorted(state['objects'])}, but Elastic was given "
                f"{sorted(self._objects)}",
                "SCHEMA_MISMATCH",
            )
        self._model.load_state_dict(state["model"])
        for path, saved in state["buffers"].items():
            owner, _, name = path.rpartition(".")
            buffers = buffers_of(self._model.get_submodule(owner))
            own = buffers.get(name)
            # Not in place: dynamic RoPE keeps its original frequencies under a second name.
            buffers[name] = own if _equal(own, saved) else saved.to(_device(own, saved), copy=True)
        initial = {key: self._initial.get(key) for key in self._changed_attributes()}
        for path, value in (initial | state["attributes"]).items():
            owner, _, name = path.rpartition(".")
            module = self._model.get_submodule(owner)
            if isinstance(value, Tensor):
                value = value.to(_device(getattr(module, name, None), value), copy=True)
            setattr(module, name, value)
        for name, value in self._objects.items():
            if isinstance(value, Optimizer):
                _load_optimizer(value, state["objects"][name])
            else:
                value.load_state_dict(state["objects"][name])
        self._set_random(state["random"])
        layers: Counter[Layer] = Counter()
        for fields, count in state["layers"]:
            layers[_layer(**fields)] += count
        self._runtime.history = History(state["calls"], layers)

    def _attributes(self) -> dict[str, Any]:
        return {
            f"{path}.{name}": value
            for path, module in self._model.named_modules()
            for name, value in _scalars(module).items()
            if name != "training"
        }

    def _changed_attributes(self) -> dict[str, Any]:
        """State outside `state_dict()`, such as the longest length that dynamic RoPE has seen."""
        return {k: x for k, x in self._attributes().items() if not _equal(self._initial.get(k), x)}

    @functools.cached_property
    def _accelerators(self) -> list[torch.device]:
        devices = {p.device for p in self._model.parameters() if p.device.type != "cpu"}
        return sorted(devices, key=str)

    def _random(self) -> dict[str, Any]:
        numpy = sys.modules.get("numpy")
        return {
            "torch": torch.get_rng_state(),
            "devices": [torch.get_device_module(x).get_rng_state(x) for x in self._accelerators],
            "python": random.getstate(),
            "numpy": numpy and numpy.random.get_state(legacy=False),
        }

    def _set_random(self, state: Mapping[str, Any]) -> None:
        torch.set_rng_state(state["torch"].cpu())
        for device, stream in zip(self._accelerators, state["devices"], strict=False):
            torch.get_device_module(device).set_rng_state(stream.cpu(), device)
        random.setstate(state["python"])
        if state["numpy"] and (numpy := sys.modules.get("numpy")):
            numpy.random.set_state(state["numpy"])

    def _check_state(self) -> None:
        for name, value in ("the model", self._model), *self._objects.items():
            replica.check(name, _state(value))

    def _check_update(self, *_: Any) -> None:
        if self._computing:
            raise Error(
                "the function that is passed to Elastic.steps() may run more than once; step the "
                "optimizer in the body of the loop"
            )


def _layer(mask: Any, staged: bool = False, **fields: Any) -> Layer:
    """A layer from a checkpoint. Those of commit a3e76d3 mark the tiled kernel as `staged`."""
    fields |= {"split": "keys", "streams": False} if staged else {}
    return Layer(mask=mask and Mask(**mask), **fields)


def _state(value: Stateful) -> Any:
    """A learning rate may be a numpy.float64, which `weights_only` refuses."""
    return tree_map_only(float, float, value.state_dict())


def _snapshot(state: Any) -> Any:
    """A copy that shares large tensors, such as averaged weights, which only the body changes."""
    if type(state) is dict:
        return {key: _snapshot(value) for key, value in state.items()}
    if type(state) is list and set(map(type, state)) <= _NUMBERS:  # such as a long history
        return state.copy()
    large = (x for x in tree_leaves(state) if isinstance(x, Tensor) and x.nbytes > _COPIED_BYTES)
    return copy.deepcopy(state, {id(x): x for x in large})


def _parameters(optimizer: Optimizer) -> list[Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"]]


def _clear_gradients(modules: list[nn.Module]) -> None:
    for module in modules:
        for p in module.parameters(recurse=False):
            p.grad = None


def _scalars(module: nn.Module) -> dict[str, Any]:
    """Copies of the public attributes that are numbers, or tensors without dimensions."""
    return {
        name: x.detach().clone() if type(x) is Tensor else x
        for name, x in vars(module).items()
        if (type(x) in _NUMBERS or (type(x) is Tensor and not x.ndim)) and name[0] != "_"
    }


def _equal(a: Any, b: Any) -> bool:
    if isinstance(a, Tensor) and isinstance(b, Tensor):
        return a.dtype == b.dtype and torch.equal(a, b.to(a.device))
    return type(a) is type(b) and a == b


def _device(own: Any, saved: Tensor) -> torch.device:
    return own.device if isinstance(own, Tensor) else saved.device


def _restored(buffer: Tensor | None, saved: Tensor | None) -> Tensor | None:
    """`buffer` with the values of `saved`, or `saved` if they do not fit."""
    if buffer is None or saved is None:
        return saved
    saved = saved.to(buffer.device)
    if (buffer.shape, buffer.dtype) != (saved.shape, saved.dtype):
        return saved
    if not torch.equal(buffer, saved):  # a constant may be an expanded view, which is read-only
        buffer.data.copy_(saved)
    return buffer


def _load_optimizer(optimizer: Optimizer, saved: dict[str, Any]) -> None:
    """Keeps the saved dtypes and the groups' identity, where `load_state_dict` alone does not."""
    groups = optimizer.param_groups
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Optimizer.load_state_dict currently casts")
        optimizer.load_state_dict(saved)
    for group, loaded_group in zip(groups, list(optimizer.param_groups), strict=True):
        values = dict(loaded_group)
        group.clear()
        group.update(values)
    optimizer.param_groups = groups
    keys = [key for group in saved.get("param_groups", ()) for key in group["params"]]
    for key, p in zip(keys, _parameters(optimizer), strict=False):
        for name, x in saved["state"].get(key, {}).items():
            loaded = optimizer.state[p].get(name)
            if isinstance(x, Tensor) and isinstance(loaded, Tensor) and loaded.dtype != x.dtype:
                optimizer.state[p][name] = x.to(loaded.device)
