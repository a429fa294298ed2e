"""The context of the explicit API: a module, its parameters and its sessions."""

from __future__ import annotations

import contextlib
import functools
import gc
import itertools
import operator
import random
import sys
import weakref
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from seqsync import _c
from seqsync.errors import Error, UnsupportedError
from seqsync.torch import _batch
from seqsync.torch._gradients import Gradients, own_parameters
from seqsync.torch._group import Group
from seqsync.torch._job import PLACEMENTS, SPLITS, Batch, Job, Layer, spaces
from seqsync.torch._mask import Mask
from seqsync.torch._step import Step

_numbers = itertools.count()
_ranks: list[int] = []


def rank() -> int:
    """This process's rank. If no model has been parallelized yet, all ranks must call it."""
    return (_ranks or Context(nn.Module(), same_rng=False)._ranks())[0]


def world_size() -> int:
    """The number of ranks. If no model has been parallelized yet, all ranks must call it."""
    return (_ranks or Context(nn.Module(), same_rng=False)._ranks())[1]


class Context:
    """Runs the steps of `module` across all ranks and completes its gradients.

    Creating it is collective: every rank gets the parameters and buffers of rank 0, and, with
    `same_rng`, its random state. `placement` ("auto", "contiguous", "zigzag", "whole", "measured")
    and `split` ("auto", "keys", "heads", "queries") override the choices of the planner.
    """

    def __init__(
        self,
        module: nn.Module,
        *,
        placement: str = "auto",
        split: str = "auto",
        same_rng: bool = True,
    ) -> None:
        _check_choice("placement", placement, PLACEMENTS)
        _check_choice("split", split, SPLITS)
        self.__setstate__({"module": module, "placement": placement, "split": split})
        self._equalize(own_parameters(module, self._group.size), module.buffers())
        if same_rng:
            self._equalize_rng()

    def __getstate__(self) -> dict[str, Any]:
        """A copy or a pickle keeps the options and opens its own sessions on first use."""
        return {"module": self.module, "placement": self.placement, "split": self.split}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.module: nn.Module = state["module"]
        self.placement: str = state["placement"]
        self.split: str = state["split"]
        self._layers: Counter[Layer] = Counter()
        self._sessions = itertools.count()
        self._steps = 0
        self._step: Step | None = None
        self._stale_buckets = False

    @functools.cached_property
    def _name(self) -> str:
        number = next(_numbers)
        if number % 8 == 7:  # a daemon admits few jobs, and discarded models still hold theirs
            gc.collect()
        return f"model{number}"

    @functools.cached_property
    def _job(self) -> Job:
        return self._open([])

    @functools.cached_property
    def _group(self) -> Group:
        group = Group(self._job.session)
        _ranks[:] = group.rank, group.size
        return group

    @functools.cached_property
    def _gradients(self) -> Gradients:
        return Gradients(self._group)

    def _ranks(self) -> list[int]:
        self.close()
        return _ranks

    def step(
        self,
        lengths: int | Sequence[int] | Tensor,
        mask: Mask | Sequence[Mask] | None = None,
        *,
        context_lengths: Sequence[int] | None = None,
        batch: Any = None,
        placement: str | None = None,
    ) -> Step:
        """Plans a batch of sequences and returns its step, for use in a `with` statement.

        `mask` is one mask for all sequences or one for each; the default is full attention.
        `context_lengths` are the numbers of cross-attention tokens. The tensors in `batch` are
        compared across the ranks. The step ends with the block, or, if the block has produced a
        loss, with the backward pass of that loss. Collective.
        """
        sizes = _sizes("lengths", [lengths] if isinstance(lengths, int) else lengths, 1)
        mask = mask or Mask.full()
        masks = [mask] * len(sizes) if isinstance(mask, Mask) else list(mask)
        contexts = [0] * len(sizes) if context_lengths is None else context_lengths
        if not len(sizes) == len(masks) == len(contexts):
            raise Error(
                f"the step has {len(sizes)} lengths, {len(masks)} masks and "
                f"{len(contexts)} context_lengths; they must be as many"
            )
        placement = placement or self.placement
        _check_choice("placement", placement, PLACEMENTS)
        self._prepare()
        if batch is not None:
            _batch.check_equal(self._group, batch)
        # The search needs to know the layers. It also trades tokens for attention work when it cuts
        # causal sequences, which makes ranks wait at every layer and use unequal memory.
        cuts_causal = len(sizes) < self._group.size and set(masks) == {Mask.causal()}
        if placement == "auto" and (cuts_causal or not self._layers):
            placement = "zigzag"
        described = Batch(sizes, masks, _sizes("context_lengths", contexts, 0), placement)
        return self._begin(described)

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Backward passes inside leave `.grad` unaveraged until the next one outside, as in DDP."""
        enabled, self._gradients.enabled = self._gradients.enabled, False
        try:
            yield
        finally:
            self._gradients.enabled = enabled

    @contextlib.contextmanager
    def local_rng(
        self, device: torch.device | str = "cpu", *, seed: int | None = None
    ) -> Iterator[None]:
        """Gives each rank a random stream of its own inside the block, for dropout on shards.

        Without `seed`, it takes one number from the common stream. That stream is otherwise left
        as it was, and so stays equal on all ranks.
        """
        seed = int(torch.randint(1 << 62, ())) if seed is None else seed
        seed = zlib.crc32(repr((seed, self._group.rank)).encode())
        device = torch.device(device)
        devices = [] if device.type == "cpu" else [device]
        with torch.random.fork_rng(devices, device_type=device.type):
            torch.default_generator.manual_seed(seed)
            for accelerator in devices:
                state = torch.Generator(accelerator).manual_seed(seed).get_state()
                torch.get_device_module(accelerator).set_rng_state(state, accelerator)
            yield

    def close(self) -> None:
        """Releases the shared memory of this context. A later step opens a new session."""
        if self._step:
            self._step._commit()
        self._group.session.close()

    def _prepare(self) -> None:
        """Ends the previous step, and follows what has changed in the module since."""
        step, self._step = self._step, None
        if step and step._in_block and step._open:
            self._step = step
            raise Error("the previous step is still open; steps of one context cannot be nested")
        try:
            if step:
                step._commit()
        except BaseException as error:
            assert step
            step._abort(error)
            raise
        if self._job.session.closed:
            self._reopen()
        parameters = own_parameters(self.module, self._group.size)
        self._equalize(p for p in parameters if not hasattr(p, "_seqsync_equal"))
        if torch.is_grad_enabled():
            self._stale_buckets |= self._gradients.track(parameters)

    def _begin(self, batch: Batch) -> Step:
        if self._stale_buckets or Counter(self._job.layers) != self._layers:
            self._group.barrier()
            self._reopen()
        try:
            self._job.begin(batch, self._group)
        except BaseException as error:
            self._job.session.abort(error)
            raise
        self._steps += 1
        self._gradients.attach(self._job)
        self._gradients.sharded = False
        self._step = Step(self, self._job, batch)
        return self._step

    def _open(self, layers: list[Layer], buckets: Sequence[_c.BucketShape] = ()) -> Job:
        job = Job(f"{self._name}.{next(self._sessions)}", layers, buckets)
        weakref.finalize(job, job.session.close).atexit = False
        return job

    def _reopen(self) -> None:
        self._job.session.close()
        self._job = self._open(list(self._layers.elements()), self._gradients.shapes())
        self._group.session = self._job.session
        self._stale_buckets = False
        self._gradients.attach(None)

    def _extend(self, used: Counter[Layer], layer: Layer) -> Job:
        """A session with more exchanges for `layer`. Their number doubles with each session."""
        layers = self._layers | used
        spaces(list(layers))
        if layers.total() > _c.EXCHANGES_MAX:
            raise UnsupportedError(
                f"a step may make at most {_c.EXCHANGES_MAX} attention calls and halo exchanges; "
                "use one step for each pass through the model"
            )
        self._group.barrier()  # a rank that has failed is noticed here, and not by a timeout
        return self._open([layer] * min(used[layer] + 3, _c.EXCHANGES_MAX))

    def _equalize(self, *groups: Iterable[Tensor]) -> None:
        """Gives every rank the values of rank 0."""
        tensors = [x for x in itertools.chain(*groups) if not x.is_meta]
        if not tensors:
            return
        shapes = {
            "the shapes of the model's parameters": repr([(x.shape, x.dtype) for x in tensors])
        }
        _batch.check_equal(self._group, shapes, "build the same model on every rank")
        for x in tensors:
            self._group.broadcast(x)
            if isinstance(x, nn.Parameter):
                x._seqsync_equal = True  # type: ignore[attr-defined]

    def _equalize_rng(self) -> None:
        numpy = sys.modules.get("numpy")
        seeds = self._group.objects(torch.initial_seed())
        if len(set(seeds)) > 1:
            torch.manual_seed(seeds[0])  # which also seeds the accelerators
        state = torch.get_rng_state()
        self._group.broadcast(state)
        torch.set_rng_state(state)
        states = random.getstate(), numpy.random.get_state() if numpy else None
        python_state, numpy_state = self._group.objects(states if rank() == 0 else None)[0]
        random.setstate(python_state)
        if numpy and numpy_state:
            numpy.random.set_state(numpy_state)


def _check_choice(name: str, value: str, choices: Iterable[str]) -> None:
    if value not in choices:
        raise Error(f"{name} is {value!r}; it must be one of {', '.join(choices)}")


def _sizes(name: str, values: Iterable[Any], least: int) -> list[int]:
    sizes = [operator.index(value) for value in values]
    if not sizes or not all(least <= size <= _c.TOKENS_MAX for size in sizes):
        raise Error(f"{name} is {sizes}; it must have numbers from {least} to {_c.TOKENS_MAX}")
    return sizes
