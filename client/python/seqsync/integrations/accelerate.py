"""`parallelize(model, accelerator=accelerator)`: the accelerator counts groups, not processes."""

from __future__ import annotations

import contextlib
import copy
import functools
import gc
import inspect
import math
import traceback
import weakref
from collections.abc import Iterator, Mapping
from types import SimpleNamespace
from typing import Any

import torch
from accelerate import data_loader, utils
from accelerate.data_loader import DataLoaderDispatcher, DataLoaderShard
from accelerate.scheduler import AcceleratedScheduler
from accelerate.utils.deepspeed import DummyScheduler
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR, LRScheduler
from torch.utils.data import IterableDataset

import seqsync.torch
from seqsync import _patches
from seqsync.errors import Error, UnsupportedError, warn
from seqsync.integrations import collectives, require
from seqsync.integrations.collectives import script

require("accelerate")

_SHARES = (
    "split_between_processes() gives each rank a share, but accelerator.gather(), "
    "gather_for_metrics() and reduce() read one rank of each group; collect the results with the "
    "functions of accelerate.utils"
)
_BUILT_EARLIER = (
    "the learning-rate scheduler was built before parallelize(), by a script that reads "
    "accelerator.num_processes, which now counts groups; call it first"
)


def attach(accelerator: Any, model: nn.Module) -> None:
    """Changes `accelerator` in place for the groups of the parallelized `model`."""
    groups = seqsync.torch.data_parallel_size(model)
    processes = accelerator.state.num_processes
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
    accelerator.earlier_schedulers = weakref.WeakSet()
    accelerator.cp_size = processes // groups
    accelerator.parallelized = model
    _patches.accelerator_class(accelerator, Groups)
    if groups < processes:
        accelerator.earlier_schedulers.update(_schedulers_for_processes())
        script.groups = groups
        collectives.watch_for_groups()


def _schedulers_for_processes() -> list[LRScheduler]:
    """The existing schedulers, if the script may have scaled their length by `num_processes`.

    Nothing records an earlier read of that value, so this goes by the names in the callers' code.
    A wrong yes is an error with a remedy. With DeepSpeed and a scheduler of PyTorch, it is only a
    warning, and the schedule runs `cp_size` times too fast. Nothing catches a wrong no, as after a
    read in a function that has returned, or after `gc.freeze()`. docs/parallelize/integrations.md
    warns of such early reads.
    """
    callers = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    scripts = (x for x in callers if not str(x.f_globals.get("__name__")).startswith("seqsync."))
    if not any("num_processes" in x.f_code.co_names for x in scripts):
        return []
    return [x for x in gc.get_objects() if issubclass(type(x), LRScheduler | DummyScheduler)]


class Groups:
    """Precedes `Accelerator` among the bases of its class. `state` still describes processes."""

    state: Any
    cp_size: int
    parallelized: nn.Module
    earlier_schedulers: weakref.WeakSet[LRScheduler]

    @property
    def num_processes(self) -> int:
        package = collectives.calling_package()
        if package == "accelerate":  # as for the files of FSDP, or for DeepSpeed
            return int(self.state.num_processes)
        return self._in_groups(self.state.num_processes, package)

    @property
    def process_index(self) -> int:
        package = collectives.calling_package()
        if package == "accelerate":
            return int(self.state.process_index)
        script.knows_group |= collectives.is_script(package)
        return self._in_groups(self.state.process_index, package)

    def _in_groups(self, ranks: int, package: str) -> int:
        number = ranks // self.cp_size
        if 1 < self.cp_size < self.state.num_processes and collectives.is_script(package):
            return collectives.GroupNumber(number)
        return number

    def _check_shares(self, data: Any) -> None:
        """Refuses to drop results of `split_between_processes`. Collective after that method."""
        if not script.has_shares:
            return
        script.has_shares = False
        ranks = utils.gather_object([_comparable(data)])
        firsts = (ranks[rank - rank % self.cp_size] for rank in range(len(ranks)))
        if not all(map(_is_close, ranks, firsts)):
            raise UnsupportedError(f"the ranks of a group pass different values: {_SHARES}")

    def gather(self, tensor: Any) -> Any:
        self._check_shares(tensor)

        def each(x: Tensor) -> Tensor:
            x = torch.atleast_1d(seqsync.torch.whole(x)).detach()
            if self.num_processes == 1:
                return x
            rows: Tensor = utils.gather(x).view(self.num_processes, self.cp_size, *x.shape)
            return rows[:, 0].flatten(0, 1)

        return utils.recursively_apply(each, tensor, error_on_other_type=True)

    def gather_object(self, items: Any) -> list[Any]:
        """As `accelerate.utils.gather_object`."""
        self._check_shares(items)
        is_first = self.state.process_index % self.cp_size == 0
        return list(utils.gather_object(items if is_first else []))

    def gather_for_metrics(self: Any, input_data: Any, use_gather_object: bool = False) -> Any:
        self._check_shares(input_data)
        try:
            utils.recursively_apply(lambda x: x, input_data, error_on_other_type=True)
        except TypeError:
            use_gather_object = True
        if use_gather_object and self.state.process_index % self.cp_size:
            input_data = []
        return super().gather_for_metrics(input_data, use_gather_object)  # type: ignore[misc]

    def reduce(self: Any, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        if reduction not in ("mean", "max"):
            self._check_shares(tensor)
            if self.state.process_index % self.cp_size:
                tensor = utils.recursively_apply(torch.zeros_like, tensor)
        tensor = utils.recursively_apply(seqsync.torch.whole, tensor)
        return super().reduce(tensor, reduction, scale)  # type: ignore[misc]

    def check_trigger(self: Any) -> bool:
        """Any rank may have set the trigger, but `reduce` reads only the first of each group."""
        is_set = self.flag_tensor is not None and bool(self.flag_tensor)
        self.flag_tensor = utils.reduce(torch.tensor(int(is_set), device=self.device), "sum")
        return bool(super().check_trigger())  # type: ignore[misc]

    def split_between_processes(self, inputs: Any, apply_padding: bool = False) -> Any:
        if self.cp_size > 1:
            script.has_split = True
            script.has_shares = True
            warn(_SHARES, key="shares")
        return super().split_between_processes(inputs, apply_padding)  # type: ignore[misc]

    def prepare_data_loader(
        self: Any, data_loader: Any, device_placement: Any = None, slice_fn_for_dispatch: Any = None
    ) -> Any:
        if not getattr(data_loader, "_is_accelerate_prepared", False):
            places = self.device_placement if device_placement is None else device_placement
            data_loader = _prepared(self, copy.copy(data_loader), places, slice_fn_for_dispatch)
        return super().prepare_data_loader(data_loader)  # type: ignore[misc]

    def skip_first_batches(self, dataloader: Any, num_batches: int = 0) -> Any:
        return skip_first_batches(dataloader, num_batches)

    def prepare_scheduler(self: Any, scheduler: Any) -> Any:
        if self._may_count_processes(scheduler):
            raise Error(_BUILT_EARLIER)
        return self._stepping_for_groups(super().prepare_scheduler(scheduler))  # type: ignore[misc]

    def prepare(self: Any, *args: Any, **kwargs: Any) -> Any:
        """With DeepSpeed, accelerate wraps a scheduler without `prepare_scheduler`."""
        results = super().prepare(*map(self._length_for_groups, args), **kwargs)  # type: ignore[misc]
        if self.state.deepspeed_plugin is None:
            return results
        for prepared in results if len(args) != 1 else [results]:
            if type(prepared) is not AcceleratedScheduler:  # DeepSpeed steps the others itself
                continue
            if self._may_count_processes(prepared.scheduler):
                warn(f"{_BUILT_EARLIER}; as it is, the scheduler steps once for each process")
            else:
                self._stepping_for_groups(prepared)
        return results

    def _may_count_processes(self, scheduler: Any) -> bool:
        return scheduler in self.earlier_schedulers and not _is_constant(scheduler)

    def _stepping_for_groups(self, prepared: Any) -> Any:
        """It steps once for each group, where accelerate would step once for each process."""
        if prepared.step_with_optimizer and not prepared.split_batches:
            prepared.split_batches = True  # with which it steps once
            prepared.step = functools.partial(_steps, prepared, self.num_processes)
        return prepared

    def _length_for_groups(self: Any, scheduler: Any) -> Any:
        """Makes up for accelerate, which divides the length of a `DummyScheduler` by processes."""
        if not isinstance(scheduler, DummyScheduler) or scheduler.lr_scheduler_callable:
            return scheduler
        if scheduler.total_num_steps is None or self.split_batches:  # Trainer's has no length
            return scheduler
        if self._may_count_processes(scheduler):
            raise Error(_BUILT_EARLIER)
        longer = copy.copy(scheduler)
        longer.total_num_steps *= self.cp_size
        return longer


def _comparable(data: Any) -> list[Any]:
    """The texts and numbers in `data`. A tensor counts as its shape and its norm."""
    if isinstance(data, Tensor):
        return [*data.shape, seqsync.torch.whole(data).detach().abs().float().norm().item()]
    if isinstance(data, Mapping):
        data = list(data.values())
    if isinstance(data, list | tuple):
        return [len(data), *(leaf for each in data for leaf in _comparable(each))]
    return [data] if isinstance(data, str | int | float) else []


def _is_close(ours: list[Any], theirs: list[Any]) -> bool:
    """GPUs may round the same computation differently."""
    if len(ours) != len(theirs):
        return False
    for a, b in zip(ours, theirs, strict=True):
        if isinstance(a, float) and isinstance(b, float):
            if math.isfinite(a + b) and not math.isclose(a, b, rel_tol=1e-2):
                return False
        elif a != b:
            return False
    return True


def _is_constant(scheduler: LRScheduler) -> bool:
    factors = scheduler.lr_lambdas if isinstance(scheduler, LambdaLR) else [float]
    return all(factor(1 << i) == factor(0) for factor in factors for i in range(32))


def _steps(prepared: Any, count: int, *args: Any, **kwargs: Any) -> None:
    for _ in range(count if prepared.gradient_state.sync_gradients else 1):
        end = getattr(prepared.scheduler, "total_steps", None)  # OneCycleLR raises beyond it
        if end is None or prepared.scheduler.last_epoch < end:
            type(prepared).step(prepared, *args, **kwargs)


class _Sharing:
    """One rank may have drawn random numbers since the last batch, as for a validation sample."""

    groups: Groups
    end_of_dataloader: bool
    replaces_dispatcher = False

    def __iter__(self) -> Iterator[Any]:
        model = self.groups.parallelized
        seqsync.torch.share_random_state(model)
        for batch in super().__iter__():  # type: ignore[misc]
            if isinstance(self, _Dispatcher):  # rank 0 alone has loaded it
                seqsync.torch.share_random_state(model)
            elif self.end_of_dataloader and self.replaces_dispatcher:
                with contextlib.suppress(TypeError, ValueError):  # it has no tensor
                    self.remainder = utils.find_batch_size(batch)  # for `gather_for_metrics`
            yield batch
            seqsync.torch.share_random_state(model)


class _Shard(_Sharing, DataLoaderShard):  # type: ignore[misc]
    pass


class _Dispatcher(_Sharing, DataLoaderDispatcher):  # type: ignore[misc]
    """Rank 0 loads a batch for each group, and every rank cuts out that of its group."""


def _for_groups(plain: Any, groups: Groups) -> Any:
    cls = _Dispatcher if isinstance(plain, DataLoaderDispatcher) else _Shard
    loader: Any = cls.__new__(cls)
    vars(loader).update(vars(plain), groups=groups, _is_accelerate_prepared=True)
    if cls is _Dispatcher:
        loader.state = SimpleNamespace(
            num_processes=groups.num_processes,
            process_index=groups.state.process_index,
            device=groups.state.device,
        )
    return loader


def _cut(groups: Groups, cut: Any, batch: Any, rows: slice, **ranks: int) -> Any:
    if ranks["num_processes"] != groups.num_processes:
        raise Error("call accelerator.skip_first_batches(), not the function of that name")
    size = rows.stop - rows.start
    rank = rows.start // size if size else 0
    start = rank // groups.cp_size * size
    return cut(batch, slice(start, start + size), **ranks | {"process_index": groups.process_index})


def skip_first_batches(dataloader: Any, num_batches: int = 0) -> Any:
    """As the function of accelerate, which would return a loader for processes."""
    rest = data_loader.skip_first_batches(dataloader, num_batches)
    if isinstance(dataloader, _Dispatcher):  # accelerate 1.10 drops it
        rest.slice_fn = dataloader.slice_fn
    return _for_groups(rest, dataloader.groups) if isinstance(dataloader, _Sharing) else rest


def _prepared(accelerator: Any, loader: Any, places: bool, cut: Any) -> Any:
    config = accelerator.dataloader_config
    groups = accelerator.num_processes
    index = accelerator.process_index
    seeding = loader.worker_init_fn
    if isinstance(seeding, functools.partial) and "rank" in seeding.keywords:  # as under Trainer
        loader.worker_init_fn = functools.partial(seeding, rank=index)
    plain = data_loader.prepare_data_loader(
        loader,
        accelerator.device,
        num_processes=groups,
        process_index=index,
        split_batches=config.split_batches,
        put_on_device=places,
        rng_types=accelerator.rng_types.copy(),
        dispatch_batches=groups > 1 and config.dispatch_batches,  # it can send only tensors
        even_batches=config.even_batches,
        slice_fn_for_dispatch=functools.partial(_cut, accelerator, cut or utils.slice_tensors),
        use_seedable_sampler=config.use_seedable_sampler,
        data_seed=config.data_seed,
        non_blocking=config.non_blocking,
        use_stateful_dataloader=config.use_stateful_dataloader,
    )
    is_stream = isinstance(loader.dataset, IterableDataset) and config.dispatch_batches is None
    vars(plain)["replaces_dispatcher"] = places and (is_stream or config.dispatch_batches)
    return _for_groups(plain, accelerator)
