"""The context of the explicit API: its options, and the checks of what a script passes.

The state behind it is in `runtime.py`, which the rest of the package uses directly.
"""

from __future__ import annotations

import contextlib
import operator
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from seqsync._launching import launch
from seqsync._patching import patched
from seqsync._session import claim, launched_ranks
from seqsync.errors import Error, UnsupportedError
from seqsync.torch import _released
from seqsync.torch._core import jobs, streams
from seqsync.torch._core.averaging import experts
from seqsync.torch._core.consistency import replicas
from seqsync.torch._core.consistency.inputs import check_equal
from seqsync.torch._core.runtime import Runtime
from seqsync.torch._core.settings import Settings
from seqsync.torch._core.step import Step
from seqsync.torch._internals import compat
from seqsync.torch._plan.mask import TOKENS_MAX, Mask, check_is_mask
from seqsync.torch._plan.shapes import PLACEMENTS, SPLITS, WIRE_FORMATS
from seqsync.torch._plan.workload import Speeds


def rank() -> int:
    """This process's rank, for logging and saving.

    If no model has been parallelized yet, all ranks must call it.

    Returns:
        A number from 0 to `world_size() - 1`. In an elastic job it can change between steps.
    """
    return _process_rank().rank


def world_size() -> int:
    """The number of ranks.

    If no model has been parallelized yet, all ranks must call it.

    Returns:
        1 or more. In an elastic job it can change between steps.
    """
    return _process_rank().world_size


def _process_rank() -> jobs.ProcessRank:
    """Returns the rank in the latest job. If there has been none, one is opened to find out."""
    if jobs.process_rank is None:
        Context(nn.Module(), same_rng=False).close()
    assert jobs.process_rank is not None
    return jobs.process_rank


class Context(Settings):
    """The explicit API, for a module that shards its inputs and calls seqsync's attention itself.

    A context plans each batch and averages the module's gradients. Create it on all ranks. They all
    get the parameters and buffers of rank 0. `parallelize` takes the same options, except for
    `same_rng`, and describes their values in full.

    Args:
        module: The module whose parameters get the gradients of one process.
        placement: Decides which rank gets which tokens: "auto", "contiguous", "zigzag", "whole"
            (data parallelism) or "measured" (by each rank's speed).
        split: Decides what the ranks exchange in attention: "auto", "keys" (K/V passing), "heads"
            (Ulysses) or "queries" (query passing).
        same_rng: If True, every rank gets the random state (torch, `random`, NumPy) of the first
            rank of its group.
        min_ranks: If greater than 0, the job continues after a failure as long as this many ranks
            are left. Creating the context then does not communicate, and `Elastic` runs its steps.
        average_gradients: Pass False if your optimizer averages the gradients over all ranks
            itself.
        cp_size: The number of consecutive ranks that share a batch. Steps and their collectives
            then cover this group, and gradients are averaged over all ranks.
        transport: Decides how tensors move: "auto", "device" (NCCL or Gloo), "daemon", or a process
            group of all ranks.
        speeds: A `Speeds` with the compute rate and the bandwidths for which batches are planned.
        wire_format: The format in which the daemons send gradients between nodes: "f32", or the
            less accurate "bf16" or "int8".

    Raises:
        Error: An argument is invalid, the ranks have built different modules, or not all of them
            join the job in time.
        UnsupportedError: The parameters are sharded other than by FSDP2 or ZeRO-3, or `min_ranks`
            is combined with `same_rng=False`, `average_gradients=False`, `cp_size`, a process group
            or another context. A step raises it if `wire_format` compresses gradients that the
            daemons do not average.

    Example:
        qkv = torch.nn.Linear(64, 3 * 64)
        context = seqsync.torch.Context(qkv)
        x = torch.randn(3000, 64)  # two sequences, end to end
        with context.step([1000, 2000], seqsync.torch.Mask.causal()) as step:
            q, k, v = qkv(step.shard(x)).unflatten(1, (3, 4, 16)).unbind(1)
            loss = step.mean(step.attention(q, k, v) ** 2)
        loss.backward()
    """

    def __init__(
        self,
        module: nn.Module,
        *,
        placement: str = "auto",
        split: str = "auto",
        same_rng: bool = True,
        min_ranks: int = 0,
        average_gradients: bool = True,
        cp_size: int | None = None,
        transport: str | torch.distributed.ProcessGroup = "auto",
        speeds: Speeds | None = None,
        wire_format: str = "f32",
    ) -> None:
        _check_choice("wire_format", wire_format, WIRE_FORMATS)
        _check_choice("placement", placement, PLACEMENTS)
        _check_choice("split", split, SPLITS)
        self.module = module
        self.placement = placement
        self.split = split
        compat.check_version("torch")
        _check_transport(transport)
        experts.check_no_other_parallelism(module)
        if not isinstance(speeds, Speeds | None):
            raise Error(f"speeds is {speeds!r}; pass a seqsync.torch.Speeds")
        self.average_gradients = average_gradients
        self.cp_size = cp_size
        self.transport = transport
        self.speeds = speeds or Speeds()
        self.wire_format = wire_format
        # For the rest of the package. It is no part of the public API.
        self.runtime: Runtime = Runtime(self, Counter())
        self.runtime.jobs.shares_streams = same_rng

        if isinstance(min_ranks, bool) or not isinstance(min_ranks, int) or min_ranks < 0:
            raise Error(f"min_ranks is {min_ranks!r}; it must be an int from 0 to the world size")
        if min_ranks:
            self._check_elastic_options(same_rng)
            claim(elastic=True)
            self.runtime.jobs.min_ranks = min_ranks
            return

        if cp_size is not None:
            _, launched_size = launched_ranks()
            jobs.check_cp_size(cp_size, launched_size)
        runtime = self.runtime
        self._make_ranks_equal()
        if same_rng:
            replicas.equalize_rng(runtime.group, runtime.device)
        runtime.jobs.compare_gpus()

    def _make_ranks_equal(self) -> None:
        self.runtime.equalize()

    def _check_elastic_options(self, same_rng: bool) -> None:
        if not same_rng:
            raise UnsupportedError("min_ranks needs same_rng=True; use local_rng for dropout")
        if not self.average_gradients:
            raise UnsupportedError("min_ranks needs average_gradients=True")
        if self.cp_size is not None:
            raise UnsupportedError("min_ranks needs one group of all ranks; remove cp_size")
        check_no_process_group()

    def __getstate__(self) -> dict[str, Any]:
        """A copy or a pickle keeps the options and opens its own sessions on first use."""
        return {
            "module": self.module,
            "placement": self.placement,
            "split": self.split,
            "average_gradients": self.average_gradients,
            "cp_size": self.cp_size,
            "speeds": self.speeds,
            "wire_format": self.wire_format,
            # Placements, and so the dropout masks of a resumed run, depend on the known layers.
            "layers": dict(self.runtime.jobs.layers),
            # Frozen weights of these names and shapes no longer come from rank 0.
            "weight_shapes": self.runtime.weights.shapes,
            "keep_attention": self.runtime.keeps_attention,
            "tile_tokens": self.runtime.tile_tokens,
            "same_rng": self.runtime.jobs.shares_streams,
            "transport": self.transport if isinstance(self.transport, str) else "device",
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        options = _released.CONTEXT_DEFAULTS | state
        self.runtime = Runtime(self, Counter(options.pop("layers")))
        self.runtime.jobs.shares_streams = options.pop("same_rng", False)
        self.runtime.keeps_attention = options.pop("keep_attention", False)
        self.runtime.tile_tokens = options.pop("tile_tokens", None)
        self.runtime.weights.shapes = options.pop("weight_shapes", {})
        vars(self).update(options)

    def step(
        self,
        lengths: int | Sequence[int] | Tensor,
        mask: Mask | Sequence[Mask] | None = None,
        *,
        context_lengths: Sequence[int] | None = None,
        batch: Any = None,
        placement: str | None = None,
    ) -> Step:
        """Plans a batch of sequences. Collective.

        The step ends with its `with` block, or, if the block has produced a loss, with the backward
        pass of that loss. Several steps may precede one backward pass.

        Args:
            lengths: The number of tokens of each sequence.
            mask: One mask for all sequences, or one for each. The default is full attention.
            context_lengths: The number of cross-attention tokens of each sequence.
            batch: A tensor, or a dict or list of tensors, that is compared across the ranks.
            placement: Replaces the context's placement for this step.

        Returns:
            The step, for use in a `with` statement.

        Raises:
            Error: The arguments are invalid or differ between ranks, a parameter differs between
                ranks, or the block of another step of this context is open.
            UnsupportedError: The trainable parameters of an elastic job have changed, or the step
                is inside a non-reentrant checkpoint.
        """
        sizes = checked_sizes("lengths", [lengths] if isinstance(lengths, int) else lengths, 1)
        masks = _mask_per_sequence(mask, len(sizes))
        contexts = [0] * len(sizes) if context_lengths is None else context_lengths
        if not len(sizes) == len(masks) == len(contexts):
            raise Error(
                f"the step has {len(sizes)} lengths, {len(masks)} masks and "
                f"{len(contexts)} context_lengths; they must be as many"
            )
        placement = placement or self.placement
        _check_choice("placement", placement, PLACEMENTS)

        runtime = self.runtime
        runtime.prepare()
        if batch is not None:
            check_equal(runtime.group, batch, "every rank must pass the same whole batch")

        context_sizes = checked_sizes("context_lengths", contexts, 0)
        return runtime.begin_step(runtime.jobs.describe(sizes, masks, context_sizes, placement))

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Skips gradient averaging, as in DDP.

        Returns:
            A context manager. Backward passes inside it leave `.grad` unaveraged until the next one
            outside.
        """
        with patched(self.runtime.backward.gradients, "enabled", False):
            yield

    @contextlib.contextmanager
    def local_rng(
        self, device: torch.device | str = "cpu", *, seed: int | None = None
    ) -> Iterator[None]:
        """Gives each rank a random stream of its own, for dropout on shards.

        Args:
            device: The device whose generator is replaced, in addition to that of the CPU.
            seed: A seed that is combined with the rank. By default it is drawn from the random
                stream of `device`, which the ranks share.

        Returns:
            A context manager. On exit it restores the shared stream, so that this stays equal on
            all ranks.
        """
        if seed is None:
            seed = streams.draw_seed(torch.device(device))
        with streams.seeded(torch.device(device), seed, self.runtime.group.rank) as usage:
            yield
        self.runtime.dropout.used_local_rng |= usage.was_used

    def close(self) -> None:
        """Releases the shared memory of this context. A later step opens a new session.

        With `min_ranks`, it leaves the job for good.
        """
        runtime = self.runtime
        if runtime.min_ranks and not runtime.jobs.has_joined:
            return
        runtime.serve_reads()
        runtime.jobs.close()


def check_no_process_group() -> None:
    if launch.distributed():
        raise UnsupportedError(
            "min_ranks cannot be combined with torch.distributed, whose process groups do not "
            "survive a failure; remove init_process_group, or, as FSDP jobs must, remove min_ranks "
            "and recover from checkpoints"
        )


def _check_transport(transport: str | torch.distributed.ProcessGroup) -> None:
    if not isinstance(transport, torch.distributed.ProcessGroup):
        _check_choice("transport", transport, ("auto", "device", "daemon"))
        return
    launched_rank, launched_size = launched_ranks()
    if transport.size() != launched_size or transport.rank() != launched_rank:
        raise Error("the process group in transport must have all ranks, in their order")


def _check_choice(name: str, value: str, choices: Iterable[str]) -> None:
    if value not in choices:
        raise Error(f"{name} is {value!r}; it must be one of {', '.join(choices)}")


def _mask_per_sequence(mask: object, sequences: int) -> list[Mask]:
    """Returns the `mask` argument of a step as a list, or raises if it holds something else."""
    if mask is None:
        mask = Mask.full()
    if isinstance(mask, Iterable) and not isinstance(mask, str | Tensor):
        masks = list(mask)
    else:
        masks = [mask] * sequences
    for candidate in masks:
        check_is_mask(candidate)
    return masks


def checked_sizes(name: str, values: Iterable[int] | Tensor, least: int) -> list[int]:
    """Returns the argument `name` as a list of token counts, each `least` or more."""
    sizes = [operator.index(value) for value in values]
    if not sizes or not all(least <= size <= TOKENS_MAX for size in sizes):
        raise Error(f"{name} is {sizes}; it must have numbers from {least} to {TOKENS_MAX}")
    return sizes
