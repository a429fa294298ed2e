"""Keeps this rank's random streams for its other threads, while turns borrow the global ones.

    def prefetch():                 # runs on a thread, also during the turns
        queue.put(random.choice(samples))

Such a loader would draw from another rank's stream, and the end of the turn would undo its draws.
So for that time, either the loader or the turn gets a copy of this rank's generator:

    PyTorch             The loader gets it, since all its draws pass through a few operators.
    `random`, NumPy     The turn gets it, since nothing shows the loader's use of a function from
                        `from random import random`. If the model has such a function itself, or
                        may use one unseen, the loader gets the copy here too.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import os
import pickle
import random
import threading
import zlib
from collections.abc import Callable, Collection, Iterator
from types import ModuleType
from typing import Any

import numpy as np
import torch

from seqsync import _patches
from seqsync._patching import patched
from seqsync.torch._internals import compat
from seqsync.torch._split import phases
from seqsync.torch._split.state import other_threads
from seqsync.torch._split.state.reach import Reach

# PyTorch's other functions draw through these.
_OPERATORS = """
    bernoulli_ binomial cauchy_ exponential_ geometric_ log_normal_ multinomial normal_ poisson
    normal random_ randperm uniform_ _sample_dirichlet _standard_gamma
""".split()
# The functions of `torch.random` and `torch.cuda`, and what each does with a generator.
_STATE_FUNCTIONS: dict[str, Callable[..., Any]] = {
    "manual_seed": lambda own, seed: own.manual_seed(int(seed)),
    "manual_seed_all": lambda own, seed: own.manual_seed(int(seed)),
    "seed": torch.Generator.seed,
    "initial_seed": torch.Generator.initial_seed,
    "get_rng_state": lambda own, device=None: own.get_state(),
    "set_rng_state": lambda own, new_state, device=None: own.set_state(new_state),
}
_OWN_FUNCTIONS = "seed", "ranf", "sample"  # In NumPy, these are no methods of the generator.
_CPU = torch.device("cpu")


class _Diverted:
    """Stands for one global generator, which either the turns or other threads leave alone.

    Args:
        get: Returns the state of a generator of this kind.
        put: Gives such a generator a state.
        seed: Gives such a generator a seed.
    """

    def __init__(self, generator: Any, get: Any, put: Any, seed: Any) -> None:
        self.generator = generator
        self._get = get
        self._put = put
        self._seed = seed
        self.reset()
        os.register_at_fork(after_in_child=self.reset)

    def reset(self) -> None:
        self.lock = threading.RLock()
        self.is_left_alone = False  # by the turns
        self._thread = 0  # that runs the turns
        self._start: Any = None  # this rank's state, while turns run
        self._copy: Any = None  # once it is needed

    def begin(self, is_left_alone: bool = False) -> None:
        with self.lock:
            self.is_left_alone = is_left_alone
            self._thread = threading.get_ident()
            self._start = self._get(self.generator)

    def end(self) -> None:
        """Has the global generator go on where its copy has stopped."""
        with self.lock:
            start, used = self._start, self._copy
            self._start = self._copy = None
            if used is None or _digest(self._get(used)) == _digest(start):
                return
            present = _digest(self._get(self.generator))
            if present == _digest(start):
                self._put(self.generator, self._get(used))
            else:  # Both sides have drawn, so the plain run has no fixed order of draws either.
                self._seed(self.generator, (present + 3 * _digest(self._get(used))) % 2**32)

    def is_diverted(self) -> bool:
        """Returns whether turns are running, and this thread must use the copy."""
        if self._start is None:
            return False
        is_in_turns = threading.get_ident() == self._thread or phases.is_busy()
        return is_in_turns == self.is_left_alone

    def draw(self, function: Callable[[Any], Any]) -> Any:
        """Calls `function` with the generator that has this rank's stream now."""
        with self.lock:
            if self._start is None:
                return function(self.generator)
            if self._copy is None:
                self._copy = _like(self.generator)
                self._put(self._copy, self._start)
            return function(self._copy)


_by_device: dict[torch.device, _Diverted] = {}  # the generators of PyTorch


def _like(generator: Any) -> Any:
    if isinstance(generator, torch.Generator):
        return torch.Generator(generator.device)
    return copy.deepcopy(generator)


def _digest(state: Any) -> int:
    return zlib.crc32(pickle.dumps(state.numpy() if isinstance(state, torch.Tensor) else state))


def needed_by(reach: Reach) -> set[int]:
    """Returns the ids of the hidden generators for which a model cannot take a copy."""
    python, numpy = (id(x.generator) for x in _of_modules())
    if "random" in reach.names and compat.uses_compile():  # Dynamo knows only the originals.
        return {python, numpy}
    # SciPy and scikit-learn keep NumPy's generator itself.
    if reach.names_any("rvs", "mtrand") or reach.has_unknown_library():
        return reach.global_generators | {numpy}
    return reach.global_generators


@contextlib.contextmanager
def diverted(device: torch.device, needed: Collection[int]) -> Iterator[None]:
    """Surrounds code that replaces the global streams, and that puts this rank's back.

    Any script needs the patches, since a thread of native code is invisible until it calls back.
    """
    python, numpy = _of_modules()
    has_threads = any(x is not threading.main_thread() for x in other_threads.of_script())
    with contextlib.ExitStack() as stack:
        for generator in (python, numpy):
            generator.begin(is_left_alone=has_threads and id(generator.generator) not in needed)
            stack.callback(generator.end)
        # The other methods, such as `choice`, look these two up at each use.
        for name in ("random", "getrandbits") if has_threads else ():
            method = functools.partial(_call_method, python, name)
            stack.enter_context(patched(python.generator, name, method))
        for each in [_CPU, device] if device.type == "cuda" else [_CPU]:
            _of_torch(each).begin()
            stack.callback(_of_torch(each).end)
        yield


@functools.cache
def _of_modules() -> list[_Diverted]:
    """Patches the two libraries for the rest of the process."""
    state = np.random.RandomState
    numpy_state = functools.partial(state.get_state, legacy=False)
    return [
        _divert_module(random, random.Random.getstate, random.Random.setstate, random.Random.seed),
        _divert_module(np.random, numpy_state, state.set_state, state.seed),
    ]


def _call_method(generator: _Diverted, name: str, /, *args: Any, **kwargs: Any) -> Any:
    def call(own: Any) -> Any:
        return getattr(type(own), name)(own, *args, **kwargs)

    with generator.lock:
        return generator.draw(call) if generator.is_diverted() else call(generator.generator)


def _divert_module(module: ModuleType, *methods: Any) -> _Diverted:
    """Diverts the functions of `module`, which are the methods of one hidden generator."""
    hidden = module.triangular.__self__
    generator = _Diverted(hidden, *methods)

    def look_up(name: str, function: Any) -> Any:
        if not generator.is_diverted() or function is not originals[name]:
            return function
        if generator.is_left_alone and torch.compiler.is_compiling():  # Dynamo keeps a table.
            return function
        method = name if hasattr(hidden, name) else "random_sample"
        return functools.partial(_call_method, generator, method)

    originals = {k: x for k, x in vars(module).items() if getattr(x, "__self__", None) is hidden}
    originals |= {k: x for k, x in vars(module).items() if k in _OWN_FUNCTIONS}
    _patches.module_functions(module, originals, look_up, compat.outside_graphs)
    return generator


def _of_torch(device: torch.device) -> _Diverted:
    if not _by_device:
        _patch_torch()
    if device not in _by_device:
        is_gpu = device.type == "cuda"
        default = torch.cuda.default_generators[device.index] if is_gpu else torch.default_generator
        kind = torch.Generator
        _by_device[device] = _Diverted(default, kind.get_state, kind.set_state, kind.manual_seed)
    return _by_device[device]


def _patch_torch() -> None:
    """The functions of `torch.cuda` act on the turns' GPU, since a rank has only that one."""

    def draw(_name: str, run: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        devices = (x.device for x in (kwargs.get("out"), *args) if isinstance(x, torch.Tensor))
        generator = _by_device.get(next(devices, _CPU))
        if generator is None or isinstance(kwargs.get("generator", args[-1]), torch.Generator):
            return run(*args, **kwargs)
        with generator.lock:  # Turns must not begin between the question and the draw.
            if not generator.is_diverted():
                return run(*args, **kwargs)
            return generator.draw(lambda own: run(*args, **kwargs | {"generator": own}))

    def use_state(kinds: str, of_copy: Any, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        found = [x for k, x in list(_by_device.items()) if k.type in kinds and x.is_diverted()]
        if not found:
            return original(*args, **kwargs)
        first, *_ = [x.draw(lambda own: of_copy(own, *args, **kwargs)) for x in found]
        return first

    def wrappers(kind: str, kinds_for_seeds: str) -> dict[str, Any]:
        return {
            name: functools.partial(use_state, kinds_for_seeds if "manual" in name else kind, x)
            for name, x in _STATE_FUNCTIONS.items()
        }

    _patches.random_operators(_OPERATORS, draw)
    _patches.generator_functions(torch, wrappers("cpu", "cpu cuda"))
    _patches.generator_functions(torch.cuda, wrappers("cuda", "cuda"))
