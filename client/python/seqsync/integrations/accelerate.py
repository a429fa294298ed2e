"""`parallelize(model, accelerator=accelerator)`: the accelerator counts groups, not processes."""

from __future__ import annotations

import copy
import functools
import gc
import itertools
import math
import sys
import traceback
import weakref
from collections.abc import Iterator
from typing import Any

import torch
from accelerate import utils
from accelerate.data_loader import DataLoaderShard, prepare_data_loader
from accelerate.utils.deepspeed import DummyScheduler
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR, LRScheduler
from torch.utils.data import IterableDataset

import seqsync.torch
from seqsync.errors import Error, UnsupportedError
from seqsync.integrations import require

require("accelerate")


def attach(accelerator: Any, model: nn.Module) -> None:
    """Changes `accelerator` in place for the groups of the parallelized `model`."""
    groups, processes = seqsync.torch.data_parallel_size(model), accelerator.state.num_processes
    if processes != seqsync.torch.world_size():
        raise Error(
            f"accelerate sees {processes} of {seqsync.torch.world_size()} processes; launch with "
            "torchrun or accelerate launch, and on CPUs pass Accelerator(cpu=True) or use_cpu=True"
        )
    if getattr(accelerator.parallelism_config, "non_data_parallel_size", 1) > 1:
        raise UnsupportedError("remove tp_size, cp_size and sp_size from the parallelism_config")
    if isinstance(accelerator, Groups):
        if accelerator.cp_size != processes // groups:
            raise Error(f"another model has cp_size={accelerator.cp_size}; give all the same one")
        return
    # A schedule whose length was multiplied by the number of processes cannot be told from others.
    callers = (frame for frame, _ in traceback.walk_stack(None))
    scripts = (x for x in callers if not str(x.f_globals.get("__name__")).startswith("seqsync."))
    counts = groups < processes and any("num_processes" in x.f_code.co_names for x in scripts)
    earlier = (x for x in (gc.get_objects() if counts else ()) if issubclass(type(x), LRScheduler))
    accelerator.earlier_schedulers = weakref.WeakSet(earlier)
    accelerator.cp_size, accelerator.parallelized = processes // groups, model
    accelerator.__class__ = type(type(accelerator).__name__, (Groups, type(accelerator)), {})


def _is_internal() -> bool:
    """Whether accelerate itself reads a property, as for the files of FSDP or for DeepSpeed."""
    return str(sys._getframe(2).f_globals.get("__name__")).partition(".")[0] == "accelerate"


class Groups:
    """Precedes `Accelerator` among the bases of its class. `state` still describes processes."""

    state: Any
    cp_size: int
    parallelized: nn.Module
    earlier_schedulers: weakref.WeakSet[LRScheduler]

    @property
    def num_processes(self) -> int:
        return int(self.state.num_processes) // (1 if _is_internal() else self.cp_size)

    @property
    def process_index(self) -> int:
        return int(self.state.process_index) // (1 if _is_internal() else self.cp_size)

    def gather(self, tensor: Any) -> Any:
        def each(x: Tensor) -> Tensor:
            x = torch.atleast_1d(seqsync.torch.whole(x)).detach()
            if self.num_processes == 1:
                return x
            rows: Tensor = utils.gather(x).view(self.num_processes, self.cp_size, *x.shape)
            return rows[:, 0].flatten(0, 1)

        return utils.recursively_apply(each, tensor, error_on_other_type=True)

    def gather_object(self, items: Any) -> list[Any]:
        """As `accelerate.utils.gather_object`."""
        is_first = self.state.process_index % self.cp_size == 0
        return list(utils.gather_object(items if is_first else []))

    def gather_for_metrics(self: Any, input_data: Any, use_gather_object: bool = False) -> Any:
        try:
            utils.recursively_apply(lambda x: x, input_data, error_on_other_type=True)
        except TypeError:
            use_gather_object = True
        if use_gather_object and self.state.process_index % self.cp_size:
            input_data = []
        return super().gather_for_metrics(input_data, use_gather_object)  # type: ignore[misc]

    def reduce(self: Any, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        if reduction not in ("mean", "max") and self.state.process_index % self.cp_size:
            tensor = utils.recursively_apply(torch.zeros_like, tensor)
        tensor = utils.recursively_apply(seqsync.torch.whole, tensor)
        return super().reduce(tensor, reduction, scale)  # type: ignore[misc]

    def prepare_data_loader(
        self: Any, data_loader: Any, device_placement: Any = None, slice_fn_for_dispatch: Any = None
    ) -> Any:
        if not getattr(data_loader, "_is_accelerate_prepared", False):
            places = self.device_placement if device_placement is None else device_placement
            data_loader = _prepared(self, copy.copy(data_loader), places)
        return super().prepare_data_loader(data_loader)  # type: ignore[misc]

    def prepare_scheduler(self: Any, scheduler: Any) -> Any:
        """It steps once for each group, where accelerate would step once for each process."""
        if scheduler in self.earlier_schedulers and not _is_constant(scheduler):
            raise Error(
                "the learning-rate scheduler was built before parallelize(), by a script that "
                "reads accelerator.num_processes, which now counts groups; call it first"
            )
        prepared = super().prepare_scheduler(scheduler)  # type: ignore[misc]
        if prepared.step_with_optimizer and not prepared.split_batches:
            prepared.split_batches = True  # with which it steps once
            prepared.step = functools.partial(_steps, prepared, self.num_processes)
        return prepared

    def prepare(self: Any, *args: Any, **kwargs: Any) -> Any:
        if any(isinstance(x, DummyScheduler) and not x.lr_scheduler_callable for x in args):
            raise UnsupportedError(
                "DeepSpeed would count the steps of a DummyScheduler by processes, not by groups; "
                "pass a scheduler of PyTorch"
            )
        return super().prepare(*args, **kwargs)  # type: ignore[misc]


def _is_constant(scheduler: LRScheduler) -> bool:
    factors = scheduler.lr_lambdas if isinstance(scheduler, LambdaLR) else [float]
    return all(factor(1 << i) == factor(0) for factor in factors for i in range(32))


def _steps(prepared: Any, count: int, *args: Any, **kwargs: Any) -> None:
    for _ in range(count if prepared.gradient_state.sync_gradients else 1):
        if prepared.scheduler.last_epoch < getattr(prepared.scheduler, "total_steps", math.inf):
            type(prepared).step(prepared, *args, **kwargs)


class _Stream(IterableDataset[Any]):
    """One group's samples, dealt as by accelerate's dispatcher. Every rank reads all of them."""

    def __init__(self, loader: Any, samples: int, groups: int, index: int) -> None:
        self.dataset, self.drops_last = loader.dataset, loader.drop_last
        self.samples, self.groups, self.index = samples, groups, index  # of all groups in a step
        self.remainder = -1  # the samples of a last, short step

    def __iter__(self) -> Iterator[Any]:
        source, first = iter(self.dataset), None
        while taken := list(itertools.islice(source, self.samples)):
            first = first or taken
            if len(taken) < self.samples:
                self.remainder = -1 if self.drops_last else len(taken)
                if self.drops_last:
                    return
            each = math.ceil(len(taken) / self.groups)
            yield from (taken + first * self.groups)[self.index * each : (self.index + 1) * each]

    def set_epoch(self, epoch: int) -> None:
        if hasattr(self.dataset, "set_epoch"):
            self.dataset.set_epoch(epoch)


class _Loader(DataLoaderShard):  # type: ignore[misc]
    """One rank may have drawn random numbers since the last batch, as for a validation sample."""

    def __iter__(self) -> Iterator[Any]:
        seqsync.torch.share_random_state(self.parallelized)
        for batch in super().__iter__():
            if self.end_of_dataloader and isinstance(self.dataset, _Stream):
                self.remainder = self.dataset.remainder  # for `gather_for_metrics`
            yield batch
            seqsync.torch.share_random_state(self.parallelized)


def _prepared(accelerator: Any, loader: Any, places: bool) -> Any:
    config, groups = accelerator.dataloader_config, accelerator.num_processes
    index, seeding = accelerator.process_index, loader.worker_init_fn
    if isinstance(seeding, functools.partial) and "rank" in seeding.keywords:  # as under Trainer
        loader.worker_init_fn = functools.partial(seeding, rank=index)
    is_stream = isinstance(loader.dataset, IterableDataset) and not hasattr(
        loader.dataset, "__len__"
    )
    keeps = config.split_batches or config.use_stateful_dataloader
    if is_stream and config.dispatch_batches is not False and not keeps:
        samples = (loader.batch_size or 1) * groups
        vars(loader)["dataset"], groups, index = _Stream(loader, samples, groups, index), 1, 0
    plain = prepare_data_loader(
        loader,
        accelerator.device,
        num_processes=groups,
        process_index=index,
        split_batches=config.split_batches,
        put_on_device=places,
        rng_types=accelerator.rng_types.copy(),
        dispatch_batches=False,  # or rank 0 would cut each batch into a part for every process
        even_batches=config.even_batches,
        use_seedable_sampler=config.use_seedable_sampler,
        data_seed=config.data_seed,
        non_blocking=config.non_blocking,
        use_stateful_dataloader=config.use_stateful_dataloader,
    )
    prepared: Any = _Loader.__new__(_Loader)
    vars(prepared).update(vars(plain))
    vars(prepared).update(parallelized=accelerator.parallelized, _is_accelerate_prepared=True)
    return prepared
