"""Keeps this rank's random streams for its other threads, while turns borrow the global ones.

    def prefetch():                 # runs on a thread, also during the turns
        queue.put(random.choice(samples))

Such a loader would draw from another rank's stream, and the end of the turn would undo its draws.
So for that time, it gets a copy of this rank's generator of `random`, NumPy or PyTorch's CPU.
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
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

import numpy as np
import torch

from seqsync import _patches
from seqsync.torch._internals import compat
from seqsync.torch._split import phases

# PyTorch's other functions draw through these.
_OPERATORS = """
    bernoulli_ binomial cauchy_ exponential_ geometric_ log_normal_ multinomial normal_ poisson
    random_ randperm uniform_ _sample_dirichlet _standard_gamma
""".split()
# The functions of `torch.random`, and what each does with a generator.
_STATE_FUNCTIONS: dict[str, Callable[..., Any]] = {
    "manual_seed": lambda own, seed: own.manual_seed(int(seed)),
    "seed": torch.Generator.seed,
    "initial_seed": torch.Generator.initial_seed,
    "get_rng_state": torch.Generator.get_state,
    "set_rng_state": lambda own, new_state: own.set_state(new_state),
}


class _Diverted:
    """Stands for one global generator, which other threads may have to leave alone.

    Args:
        get: Returns the state of a generator of this kind.
        put: Gives such a generator a state.
        seed: Gives such a generator a seed.
    """

    def __init__(self, generator: Any, get: Any, put: Any, seed: Any) -> None:
        self._generator = generator
        self._get = get
        self._put = put
        self._seed = seed
        self.reset()

    def reset(self) -> None:
        self._lock = threading.RLock()
        self._thread = 0  # that runs the turns
        self._start: Any = None  # this rank's state, while turns run
        self._copy: Any = None  # once another thread has drawn

    def begin(self) -> None:
        with self._lock:
            self._thread = threading.get_ident()
            self._start = self._get(self._generator)

    def end(self) -> None:
        """Has the global generator go on where the other threads have left their copy."""
        with self._lock:
            start, used = self._start, self._copy
            self._start = self._copy = None
            if used is None or _digest(self._get(used)) == _digest(start):
                return
            present = _digest(self._get(self._generator))
            if present == _digest(start):
                self._put(self._generator, self._get(used))
            else:  # The model has drawn too, so the plain run has no fixed order of draws either.
                self._seed(self._generator, (present + 3 * _digest(self._get(used))) % 2**32)

    def is_diverted(self) -> bool:
        """Returns whether turns are running, and this thread takes no part in them."""
        if self._start is None:
            return False
        return threading.get_ident() != self._thread and not phases.is_busy()

    def draw(self, function: Callable[[Any], Any]) -> Any:
        """Calls `function` with the generator that has this rank's stream now."""
        with self._lock:
            if self._start is None:
                return function(self._generator)
            if self._copy is None:
                is_of_torch = isinstance(self._generator, torch.Generator)
                self._copy = torch.Generator() if is_of_torch else copy.deepcopy(self._generator)
                self._put(self._copy, self._start)
            return function(self._copy)


def _digest(state: Any) -> int:
    return zlib.crc32(pickle.dumps(state.numpy() if isinstance(state, torch.Tensor) else state))


@contextlib.contextmanager
def diverted() -> Iterator[None]:
    """Surrounds code that replaces the global streams, and that puts this rank's back.

    Any script needs the patches, since a thread of native code is invisible until it calls back.
    """
    with contextlib.ExitStack() as stack:
        for generator in _generators():
            generator.begin()
            stack.callback(generator.end)
        yield


@functools.cache
def _generators() -> list[_Diverted]:
    """Patches the three libraries for the rest of the process."""
    state = np.random.RandomState
    numpy_state = functools.partial(state.get_state, legacy=False)
    found = [
        _divert_module(random, random.Random.getstate, random.Random.setstate, random.Random.seed),
        _divert_module(np.random, numpy_state, state.set_state, state.seed),
        _divert_torch(),
    ]
    for generator in found:
        os.register_at_fork(after_in_child=generator.reset)
    return found


def _divert_module(module: ModuleType, *methods: Any) -> _Diverted:
    """Diverts the functions of `module`, which are the methods of one hidden generator."""
    hidden = module.triangular.__self__
    generator = _Diverted(hidden, *methods)

    def call(name: str, /, *args: Any, **kwargs: Any) -> Any:
        return generator.draw(lambda own: getattr(own, name)(*args, **kwargs))

    def look_up(name: str, function: Any) -> Any:
        if generator.is_diverted() and function is originals[name]:
            return functools.partial(call, name)
        return function

    originals = {k: x for k, x in vars(module).items() if getattr(x, "__self__", None) is hidden}
    originals["seed"] = module.seed  # NumPy's is a function of its own.
    _patches.module_functions(module, originals, look_up, compat.outside_graphs)
    return generator


def _divert_torch() -> _Diverted:
    kind = torch.Generator
    generator = _Diverted(torch.default_generator, kind.get_state, kind.set_state, kind.manual_seed)

    def draw(_name: str, run: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not generator.is_diverted() or not kwargs.get("out", args[0]).is_cpu:
            return run(*args, **kwargs)
        if isinstance(kwargs.get("generator", args[-1]), torch.Generator):
            return run(*args, **kwargs)
        return generator.draw(lambda own: run(*args, **kwargs | {"generator": own}))

    def use_state(of_copy: Any, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        if not generator.is_diverted():
            return original(*args, **kwargs)
        return generator.draw(lambda own: of_copy(own, *args, **kwargs))

    _patches.random_operators(_OPERATORS, draw)
    wrappers = {name: functools.partial(use_state, x) for name, x in _STATE_FUNCTIONS.items()}
    _patches.generator_functions(wrappers)
    return generator
