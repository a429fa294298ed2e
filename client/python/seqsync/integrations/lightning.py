"""`lightning.Trainer(strategy=SeqSyncStrategy(cp_size=4))`."""

from __future__ import annotations

import contextlib
import functools
import os
from typing import Any

import torch
from lightning.fabric.utilities.seed import pl_worker_init_function
from lightning.pytorch import Callback
from lightning.pytorch.strategies import DDPStrategy
from lightning.pytorch.utilities.seed import isolate_rng
from torch import Tensor
from torch.distributed import ReduceOp

import seqsync.torch
from seqsync.errors import Error, warn
from seqsync.integrations import require

require("lightning")


class _SharedRandomState(Callback):  # type: ignore[misc]
    """One rank may have drawn random numbers, as for a logged sample. Loaders draw next."""

    def share(self, trainer: Any, module: Any, *_: Any, **__: Any) -> None:
        seqsync.torch.share_random_state(module)

    on_train_epoch_start = on_train_batch_end = on_validation_start = on_validation_end = share


class SeqSyncStrategy(DDPStrategy):  # type: ignore[misc]
    """DDP in which each group of `cp_size` ranks shares a batch and splits its sequences.

    Args:
        cp_size: As for `seqsync.torch.parallelize`, which it calls on the `LightningModule`.
        keep_attention: As for `parallelize`.
        tile_tokens: As for `parallelize`.
        kwargs: Those of `DDPStrategy`.
    """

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
            trainer.callbacks.append(_SharedRandomState())
        if self._size == self.world_size:  # a DistributedSampler would shuffle, unlike one process
            trainer._accelerator_connector.use_distributed_sampler = False
        super().setup(trainer)

    def process_dataloader(self, dataloader: Any) -> Any:
        if int(os.environ.get("PL_SEED_WORKERS", 0)):  # Lightning would seed by the rank
            if getattr(dataloader, "worker_init_fn", True) is None:
                group = self.global_rank // self._size
                dataloader.worker_init_fn = functools.partial(pl_worker_init_function, rank=group)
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
