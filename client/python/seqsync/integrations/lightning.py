"""`lightning.Trainer(strategy=SeqSyncStrategy(cp_size=4))`, and likewise for `pytorch_lightning`.

The two packages have the same code, but each accepts only subclasses of its own classes. Both are
usually installed, and a script may import both. So the classes here derive from those of the
likelier package, and an object that a Trainer of the other one takes changes its base class.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import os
import pkgutil
import sys
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.distributed import ReduceOp

import seqsync.torch
from seqsync._patching import after_import
from seqsync.errors import Error, warn
from seqsync.integrations import require


class _Package(NamedTuple):
    distribution: str
    trainer: str  # the module that has its Trainer
    fabric: str

    def find(self, name: str) -> Any:
        """Returns an object below the module `trainer`, given as "submodule:name"."""
        return pkgutil.resolve_name(f"{self.trainer}.{name}")


_PACKAGES = (
    _Package("lightning", "lightning.pytorch", "lightning.fabric"),
    _Package("pytorch_lightning", "pytorch_lightning", "lightning_fabric"),
)


def _imported_packages() -> list[_Package]:
    return [package for package in _PACKAGES if sys.modules.get(package.trainer)]


def _likelier_package() -> _Package:
    """Returns the first package that the script has imported, or else that is installed."""
    for package in _imported_packages() or _PACKAGES:
        try:
            importlib.import_module(package.trainer)
        except ModuleNotFoundError as error:
            if not package.trainer.startswith(str(error.name)):  # a package that it needs
                raise
        else:
            return package
    raise ModuleNotFoundError(
        "SeqSyncStrategy needs lightning or pytorch_lightning; run pip install lightning",
        name="lightning",
    )


_DEFAULT = _likelier_package()
require(_DEFAULT.distribution)
Callback: Any = _DEFAULT.find("callbacks:Callback")
DDPStrategy: Any = _DEFAULT.find("strategies:DDPStrategy")


@functools.cache
def _rebased(cls: type, old: type, new: type) -> type:
    """Returns a subclass of `cls` in which the methods of `new` come before those of `old`."""

    def reduce(self: object) -> tuple[object, ...]:  # pickle could not find the class by its name
        return _new_rebased, (cls, old, new), vars(self)

    # The bases of `new` are named too, or Python would put those of `old` first.
    bases = cls, *(base for base in new.__mro__ if base not in old.__mro__), old
    return type(cls.__name__, bases, {"__module__": cls.__module__, "__reduce__": reduce})


def _new_rebased(cls: type, old: type, new: type) -> object:
    return object.__new__(_rebased(cls, old, new))


def _change_base(instance: object, old: type, new: type) -> None:
    cls: type = type(instance)
    if new in cls.__mro__:
        return
    instance.__class__ = _rebased(cls, old, new)
    for name, value in vars(new()).items():  # the versions of the packages may differ
        vars(instance).setdefault(name, value)


class _SharedRandomState(Callback):  # type: ignore[misc]
    """One rank may have drawn random numbers, as for a logged sample. Loaders draw next."""

    def share(self, trainer: Any, module: Any, *_: Any, **__: Any) -> None:
        seqsync.torch.share_random_state(module)

    on_train_epoch_start = on_train_batch_end = on_validation_start = on_validation_end = share


class SeqSyncStrategy(DDPStrategy):  # type: ignore[misc]
    """DDP in which each group of `cp_size` ranks shares a batch and splits its sequences.

    It serves the Trainer of `lightning` and that of `pytorch_lightning`.

    Args:
        cp_size: As for `seqsync.torch.parallelize`, which it calls on the `LightningModule`.
        keep_attention: As for `parallelize`.
        tile_tokens: As for `parallelize`.
        kwargs: Those of `DDPStrategy`.
    """

    _package = _DEFAULT

    def __init__(
        self,
        cp_size: int | None = None,
        *,
        keep_attention: bool = False,
        tile_tokens: int | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__(**kwargs)
        self.cp_size = cp_size
        self.keep_attention = keep_attention
        self.tile_tokens = tile_tokens

    @property
    def accelerator(self) -> Any:
        return super().accelerator

    @accelerator.setter
    def accelerator(self, accelerator: Any) -> None:
        """A Trainer sets this before it calls any method, and so reveals its package."""
        for package in _imported_packages():
            if isinstance(accelerator, package.find("accelerators:Accelerator")):
                require(package.distribution)
                _change_base(self, DDPStrategy, package.find("strategies:DDPStrategy"))
                self._package = package
        DDPStrategy.accelerator.fset(self, accelerator)

    @property
    def _size(self) -> int:
        return int(self.cp_size or self.world_size)

    @property
    def distributed_sampler_kwargs(self) -> dict[str, int]:
        return {
            "num_replicas": self.world_size // self._size,
            "rank": self.global_rank // self._size,
        }

    def setup_distributed(self) -> None:
        """DDP seeds again here. One process does not, and one group has its numbers."""
        isolate_rng = self._package.find("utilities.seed:isolate_rng")
        with isolate_rng() if self._size == self.world_size else contextlib.nullcontext():
            super().setup_distributed()

    def setup(self, trainer: Any) -> None:
        module: torch.nn.Module = self.lightning_module
        options: dict[str, Any] = {
            "keep_attention": self.keep_attention,
            "tile_tokens": self.tile_tokens,
        }
        groups = None
        with contextlib.suppress(Error):  # after `fit`, or by the script
            groups = seqsync.torch.data_parallel_size(module)
        if groups is None:
            seqsync.torch.parallelize(module, cp_size=self.cp_size, **options)
            vars(module)["_seqsync_options"] = options
        elif groups * self._size != self.world_size:
            raise Error("the script has parallelized the model for other groups; remove that call")
        elif any(options.values()) and options != vars(module).get("_seqsync_options"):
            warn(
                "keep_attention and tile_tokens of SeqSyncStrategy have no effect, since the model "
                "is already parallelized; pass them to the first strategy or call of parallelize"
            )
        if not any(isinstance(each, _SharedRandomState) for each in trainer.callbacks):
            callback = _SharedRandomState()
            _change_base(callback, Callback, self._package.find("callbacks:Callback"))
            trainer.callbacks.append(callback)
        if self._size == self.world_size:  # a DistributedSampler would shuffle, unlike one process
            trainer._accelerator_connector.use_distributed_sampler = False
        super().setup(trainer)

    def process_dataloader(self, dataloader: Any) -> Any:
        if int(os.environ.get("PL_SEED_WORKERS", 0)):  # Lightning would seed by the rank
            if getattr(dataloader, "worker_init_fn", True) is None:
                group = self.global_rank // self._size
                seeds = importlib.import_module(f"{self._package.fabric}.utilities.seed")
                seed_worker = functools.partial(seeds.pl_worker_init_function, rank=group)
                dataloader.worker_init_fn = seed_worker
        return super().process_dataloader(dataloader)

    def batch_to_device(self, batch: Any, *args: Any, **kwargs: Any) -> Any:
        seqsync.torch.share_random_state(self.lightning_module)
        return super().batch_to_device(batch, *args, **kwargs)

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        is_sum = reduce_op is None or reduce_op in ("sum", "SUM") or reduce_op is ReduceOp.SUM
        if is_sum and isinstance(tensor, Tensor) and self.global_rank % self._size:
            tensor = tensor.new_zeros(tensor.shape)
        return super().reduce(tensor, group, reduce_op)

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        votes = super().reduce(
            torch.tensor(int(decision), device=self.root_device), reduce_op=ReduceOp.SUM
        )
        return bool(votes == self.world_size if all else votes)

    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        rows: Tensor = super().all_gather(seqsync.torch.whole(tensor), group, sync_grads)
        if len(rows) == self.world_size:
            grouped = rows.reshape(len(rows) // self._size, self._size, *rows.shape[1:])
            rows = grouped.mean(1) if rows.requires_grad else grouped[:, 0]  # for equal gradients
        return rows


def _register(module: Any) -> None:
    """Lets the strategy pass the other Trainer's `isinstance`, before it has changed its base."""
    module.DDPStrategy.register(SeqSyncStrategy)


for _other in set(_PACKAGES) - {_DEFAULT}:
    after_import(f"{_other.trainer}.strategies.ddp", _register)
