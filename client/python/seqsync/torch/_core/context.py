"""The context of the explicit API: a module, its parameters and its sessions."""

from __future__ import annotations

import contextlib
import functools
import gc
import itertools
import math
import operator
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from seqsync import _launch
from seqsync._session import Session, claim, launched_ranks, launched_world_size
from seqsync.errors import Error, UnsupportedError
from seqsync.torch import _compat
from seqsync.torch._core import owners, replicas, streams
from seqsync.torch._core.gradients import Gradients
from seqsync.torch._core.inputs import check_equal
from seqsync.torch._core.rounds import Rounds
from seqsync.torch._core.step import Step
from seqsync.torch._core.world import World
from seqsync.torch._plan.mask import TOKENS_MAX, Mask, check_is_mask
from seqsync.torch._plan.shapes import PLACEMENTS, SPLITS, WIRE_FORMATS, Batch, Bucket, Layer
from seqsync.torch._plan.workload import Speeds
from seqsync.torch._transport.base import Transport
from seqsync.torch._transport.device import DeviceTransport
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.host import HostTransport
from seqsync.torch._transport.job import Job

_CALLS_COUNTED = 256  # of one shape: their number only weighs the layers in the planner
_OUTPUT_WEIGHTS = 100  # on a CPU, the element-wise work on one output of a layer takes as long
_CHECK_INTERVAL = 3  # steps between two comparisons of the ranks
ZIGZAG_SEQUENCES = 2048  # beyond this, zigzag can make more tiles than a plan may have
_ASSUMED = Layer(
    16, 16, 128, 128, torch.bfloat16, on_device=True
)  # before the first attention call

OUTSIDE = (
    "with min_ranks, split calls belong inside the function that is passed to Elastic.steps(), "
    "which can repeat them; elsewhere, call the model inside `with seqsync.torch.unsplit(model)`"
)

_numbers = itertools.count()
_ranks: list[int] = []


def rank() -> int:
    """This process's rank, for logging and saving.

    If no model has been parallelized yet, all ranks must call it.

    Returns:
        A number from 0 to `world_size() - 1`. In an elastic job it can change between steps.
    """
    return (_ranks or Context(nn.Module(), same_rng=False)._ranks())[0]


def world_size() -> int:
    """The number of ranks.

    If no model has been parallelized yet, all ranks must call it.

    Returns:
        1 or more. In an elastic job it can change between steps.
    """
    return (_ranks or Context(nn.Module(), same_rng=False)._ranks())[1]


class _Backward:
    """A backward pass that has entered steps. Only autograd refers to it, as the callback at the
    end of the pass, so it also goes away if the pass raises."""

    def __init__(self, leave: Callable[[], None]) -> None:
        self.leave = leave
        self.steps: dict[Step, None] = {}

    def __call__(self) -> None:
        self.leave()


class Context:
    """Runs the steps of a module of your own across all ranks, and completes its gradients.

    Creating it is collective: every rank gets the parameters and buffers of rank 0.

    Args:
        module: The module whose parameters get the gradients of one process.
        placement: Which rank gets which tokens: "auto", "contiguous", "zigzag", "whole" (data
            parallelism) or "measured" (by each rank's speed).
        split: How attention is split: "auto", "keys" (K/V passing), "heads" (Ulysses) or "queries"
            (query passing). Cross-attention always uses K/V passing. So do, with the daemon's
            transport, accelerators and layers with a mask of their own, and with the device
            transport, "queries".
        same_rng: Every rank also gets the random state (torch, `random`, NumPy) of the first rank
            of its group.
        min_ranks: If not 0, the job is elastic: it goes on after a failure while it has so many
            ranks. Creating the context is then local, and `Elastic` runs its steps.
        average_gradients: If False, `.grad` is left to an optimizer that averages it over all ranks
            itself, such as ZeRO-2. DDP, FSDP2 and DeepSpeed are recognized without it.
        cp_size: So many consecutive ranks form a group, which shares a batch and a random state.
            Steps and their collectives then cover the group, and gradients are averaged over all
            ranks. The default is one group of all ranks.
        transport: How tensors move. "device" is torch.distributed, with NCCL for CUDA tensors and
            Gloo for those on the CPU. "daemon" is shared memory and the daemons' own connections.
            "auto" takes the first for CUDA tensors and the second for others. A process group of
            all ranks is like "device", but replaces the one that seqsync would create.
        speeds: Those that the planner assumes, as a `Speeds`.
        wire_format: How the daemons send gradients between nodes: "f32", or with a loss of
            accuracy "bf16" (half the bytes) or "int8" (a quarter, with error feedback). float64
            gradients stay exact.

    Raises:
        Error: An argument is invalid, the ranks have built different modules, or not all of them
            join the job in time.
        UnsupportedError: The parameters are sharded, but not by FSDP2, or `min_ranks` is combined
            with `same_rng=False`, `cp_size`, a process group or another context. A step raises it
            if `wire_format` is set and NCCL, DDP, FSDP2 or an optimizer averages the gradients.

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
        self.__setstate__({"module": module, "placement": placement, "split": split})
        if not isinstance(transport, torch.distributed.ProcessGroup):
            _check_choice("transport", transport, ("auto", "device", "daemon"))
        elif transport.size() != launched_ranks()[1] or transport.rank() != launched_ranks()[0]:
            raise Error("the process group in transport must have all ranks, in their order")
        if not isinstance(speeds, Speeds | None):
            raise Error(f"speeds is {speeds!r}; pass a seqsync.torch.Speeds")
        self.average_gradients, self.cp_size = average_gradients, cp_size
        self.transport, self.speeds, self.wire_format = transport, speeds or Speeds(), wire_format
        if isinstance(min_ranks, bool) or not isinstance(min_ranks, int) or min_ranks < 0:
            raise Error(f"min_ranks is {min_ranks!r}; it must be an int from 0 to the world size")
        if min_ranks:
            if not same_rng:
                raise UnsupportedError("min_ranks needs same_rng=True; use local_rng for dropout")
            if not average_gradients:
                raise UnsupportedError("min_ranks needs average_gradients=True")
            if cp_size is not None:
                raise UnsupportedError("min_ranks needs one group of all ranks; remove cp_size")
            check_no_process_group()
            claim(elastic=True)
            self._min_ranks = min_ranks
            return
        if cp_size is not None:
            _check_cp_size(cp_size, launched_ranks()[1])
        replicas.equalize(self._all, [*self._parameters().values(), *module.buffers()])
        if same_rng:
            replicas.equalize_rng(self._group, self._device)

    def __getstate__(self) -> dict[str, Any]:
        """A copy or a pickle keeps the options and opens its own sessions on first use."""
        keys = "module placement split average_gradients cp_size speeds wire_format".split()
        transport = self.transport if isinstance(self.transport, str) else "device"
        # Placements, and so the dropout masks of a resumed run, depend on the known layers.
        return {key: vars(self)[key] for key in keys} | {
            "layers": dict(self._layers),
            "transport": transport,
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.module: nn.Module = state["module"]
        self.placement: str = state["placement"]
        self.split: str = state["split"]
        self.average_gradients = state.get("average_gradients", True)
        self.cp_size = state.get("cp_size")
        self.transport = state.get("transport", "auto")
        self.speeds = state.get("speeds", Speeds())
        self.wire_format = state.get("wire_format", "f32")
        self._planned_for: Speeds | None = None  # of CPUs with a link between their nodes
        self._per_rank = False  # whether the ranks pass their own samples
        self._has_adapter = False
        self._rounds: Rounds | None = None  # of a parallelized model
        self._passes = 0  # backward passes through unsplit calls, or all with several groups
        self._trains = False  # whether the latest step has gradients
        self._upstream: list[nn.Parameter] = []  # outside the module, but averaged with it
        self._min_ranks = 0
        self._layers: Counter[Layer] = Counter(state.get("layers"))
        self._sessions = itertools.count()
        self._steps = 0
        self._step: Step | None = None  # the latest
        self._running: weakref.ref[_Backward] | None = None
        self._drew = False  # whether a local random stream has been used
        self._stale_buckets = False

    @functools.cached_property
    def _name(self) -> str:
        number = next(_numbers)
        if number % 8 == 7:  # a daemon admits few jobs, and discarded models still hold theirs
            gc.collect()
        return f"model{number}"

    @functools.cached_property
    def _job(self) -> Job:
        return self._open()

    @functools.cached_property
    def _groups(self) -> tuple[int, int]:
        """The number of this rank's group, and how many there are."""
        rank, size = launched_ranks() if self.cp_size else (0, 1)
        cp_size = min(self.cp_size or 1, size)  # a pickle may be loaded on fewer ranks
        _check_cp_size(cp_size, size)
        return rank // cp_size, size // cp_size

    @functools.cached_property
    def _world(self) -> World | None:
        if self._groups[1] == 1:
            return None
        make = functools.partial(_transport, self.transport, is_world=True)
        return World(self._name, type(self.module).__name__, launched_ranks()[1], make)

    @functools.cached_property
    def _group(self) -> Group:
        """The ranks that share this rank's batch."""
        world, group = self._world, Group(self._transport())
        _ranks[:] = (world.group.rank, world.group.size) if world else (group.rank, group.size)
        return group

    @property
    def _all(self) -> Group:
        group = self._group
        return self._world.group if self._world else group

    @property
    def _differs(self) -> bool:
        """Whether ranks have different samples, so that even unsplit calls need averaging."""
        return self._per_rank or self._groups[1] > 1

    @functools.cached_property
    def _gradients(self) -> Gradients:
        context = weakref.ref(self)  # the hooks on the parameters may outlive it

        def without_step() -> None:
            if (alive := context()) and alive._world:  # another group may have split its call
                alive._enter_backward(None)
            else:
                _compat.after_backward(gradients.finish)
                _compat.after_backward(compare)

        def compare() -> None:
            if (alive := context()) and alive._per_rank and not alive._backward:
                alive._passes += 1
                alive._compare(alive._passes, alive._parameters(), alive._all)

        gradients = Gradients(self._all, self._group, bool(self.average_gradients), without_step)
        gradients.wire_format = self.wire_format
        return gradients

    @property
    def _device(self) -> torch.device:
        """The module's accelerator, if it is on one."""
        devices = (p.device for p in self.module.parameters() if not (p.is_cpu or p.is_meta))
        return next(devices, torch.device("cpu"))

    def _wants(self, device: torch.device) -> bool:
        """Whether the user has chosen the device transport for tensors on `device`."""
        return self.transport != "daemon" and (device.type == "cuda" or self.transport != "auto")

    @functools.cached_property
    def _weights(self) -> int:
        """The work of a token outside attention, as the parameters that it is multiplied with."""
        modules = (m for m in self.module.modules() if not isinstance(m, nn.Embedding))
        used = [p for m in modules for p in m.parameters(recurse=False)]
        outputs = sum(len(p) for p in used if p.ndim > 1 and p.is_cpu)
        return sum(p.numel() for p in used) + _OUTPUT_WEIGHTS * outputs

    @property
    def _has_joined(self) -> bool:
        return "_job" in vars(self)

    @property
    def _backward(self) -> _Backward | None:
        return self._running() if self._running else None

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
        sizes = _sizes("lengths", [lengths] if isinstance(lengths, int) else lengths, 1)
        mask = Mask.full() if mask is None else mask
        listed = isinstance(mask, Iterable) and not isinstance(mask, str | Tensor)
        masks: list[Any] = list(mask) if listed else [mask] * len(sizes)  # type: ignore[arg-type]
        for each in masks:
            check_is_mask(each)
        contexts = [0] * len(sizes) if context_lengths is None else context_lengths
        if not len(sizes) == len(masks) == len(contexts):
            raise Error(
                f"the step has {len(sizes)} lengths, {len(masks)} masks and "
                f"{len(contexts)} context_lengths; they must be as many"
            )
        placement = placement or self.placement
        _check_choice("placement", placement, PLACEMENTS)
        own = self._prepare()
        replicas.check_trainable(self._group, own)
        if batch is not None:
            check_equal(self._group, batch, "every rank must pass the same whole batch")
        self._compare(self._steps, own, self._group)
        described = self._describe(sizes, masks, _sizes("context_lengths", contexts, 0), placement)
        self._step = Step(self, described)
        self._steps += 1
        self._gradients.sharded = self._drew = False
        return self._step

    def _describe(
        self, sizes: list[int], masks: list[Mask], contexts: list[int], placement: str
    ) -> Batch:
        # The search needs to know the layers. It also trades tokens for attention work when it cuts
        # causal sequences, which makes ranks wait at every layer and use unequal memory.
        cuts_causal = len(sizes) < self._group.size and set(masks) == {Mask.causal()}
        searches = self._layers and (not cuts_causal or self._cpu_speeds())
        if placement == "auto" and not (searches or self._devices_span_nodes()):
            placement = "zigzag" if len(sizes) <= ZIGZAG_SEQUENCES else "contiguous"
        return Batch(sizes, masks, contexts, placement)

    def _is_on_device(self) -> bool:
        if not self._layers:
            return self._group.transport.serves(self._device)
        return any(layer.on_device for layer in self._layers)

    def _devices_span_nodes(self) -> bool:
        """Whether the device transport has several nodes. Only the search keeps samples on one."""
        return self._is_on_device() and len({*self._job.hardware(self._group).nodes}) > 1

    def _cpu_speeds(self) -> Speeds | None:
        """For ranks on CPUs with a link between their nodes. Collective."""
        if self._is_on_device() or self._device.type != "cpu":
            return None
        return self._job.cpu_speeds(self._group, self.speeds)

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Skips gradient averaging, as in DDP.

        Returns:
            A context manager. Backward passes inside it leave `.grad` unaveraged until the next one
            outside.
        """
        enabled, self._gradients.enabled = self._gradients.enabled, False
        try:
            yield
        finally:
            self._gradients.enabled = enabled

    @contextlib.contextmanager
    def local_rng(
        self, device: torch.device | str = "cpu", *, seed: int | None = None
    ) -> Iterator[None]:
        """Gives each rank a random stream of its own, for dropout on shards.

        Args:
            device: The device whose generator is replaced, beside that of the CPU.
            seed: Is combined with the rank. The default is one number from the common stream.

        Returns:
            A context manager. It restores the common stream, which so stays equal on all ranks.
        """
        seed = int(torch.randint(1 << 62, (), device="cpu")) if seed is None else seed
        with streams.seeded(torch.device(device), seed, self._group.rank) as drew:
            yield
        self._drew |= drew[0]

    def close(self) -> None:
        """Releases the shared memory of this context. A later step opens a new session.

        With `min_ranks`, it leaves the job for good.
        """
        if self._min_ranks and not self._has_joined:
            return
        self._serve_reads()
        self._commit()
        self._job.session.close()
        if self._world:
            self._world.close()

    def _prepare(self) -> dict[str, nn.Parameter]:
        """Ends the previous step, follows what has changed since, and returns `_parameters`."""
        if self._min_ranks:
            self._job.session.check_usable()
        elif (size := launched_world_size()) not in (None, self._all.size):
            raise Error(
                f"seqsync was set up with a world size of {self._all.size}, but the launch now "
                f"has {size}; start the processes with torchrun or srun, or call parallelize after "
                "they have started, or in Lightning use SeqSyncStrategy",
                "CONFIG",
            )
        if self._step and self._step._in_block and not self._job.session.closed:
            raise Error("the previous step is still open; steps of one context cannot be nested")
        if _compat.in_non_reentrant_recomputation():
            # Its tensors would go to the graph of the first step, whose plan may differ.
            raise _around("needs use_reentrant=True")
        self._serve_reads()
        self._commit()
        self._gradients.queued &= _compat.in_backward()  # a backward pass that raised leaves it set
        self._revive()
        parameters = self._parameters()
        new = (p for p in parameters.values() if not hasattr(p, "_seqsync_equal"))
        replicas.equalize(self._all, new)
        self._trains = torch.is_grad_enabled()
        self._gradients.after_call |= not _compat.in_backward()
        if self._trains or self._differs:  # a head may be trained on outputs without gradients
            self._track(list(parameters.values()))
        if self._min_ranks and self._stale_buckets:
            raise UnsupportedError(
                "the trainable parameters of a job with min_ranks cannot change; set "
                "requires_grad and the dtype before Elastic.steps(), or go on from a checkpoint"
            )
        return parameters

    def _serve_reads(self) -> None:
        """Waits for the ranks that still read a sharded tensor, and sends them its shards."""
        if self._rounds:
            self._rounds.before_collective()

    def _revive(self) -> None:
        """Opens new jobs after an error or `close`. Collective."""
        if self._world:
            self._world.revive()
        if self._job.session.closed:
            buckets = self._gradients.buckets
            is_open = any(self._wants(each.device) for each in buckets)  # where they are averaged
            self._reopen(() if is_open else buckets)
            self._stale_buckets = is_open and not self._world

    def _parameters(self) -> dict[str, nn.Parameter]:
        upstream = {replicas.outside(i, p): p for i, p in enumerate(self._upstream)}
        return owners.own_parameters(self.module, self._all.size) | upstream

    def _track(self, parameters: list[nn.Parameter]) -> None:
        self._gradients.averages &= not owners.is_in_zero(parameters)
        self._stale_buckets |= self._gradients.track(parameters) and not self._world
        by_ddp = owners.averaged_by_ddp(self._all.size)
        self._gradients.delegate(by_ddp, torch.is_grad_enabled())
        if self.wire_format != "f32" and (other := self._averager(bool(by_ddp))):
            raise UnsupportedError(
                f"wire_format applies to gradients that the daemons average, but here {other}"
            )

    def _averager(self, by_ddp: bool) -> str | None:
        if by_ddp:
            return "DDP does; remove wire_format, and register a compression hook with DDP"
        if not self._gradients.averages or _compat.is_marked_by_fsdp(self.module.modules()):
            return "FSDP or the optimizer does; remove wire_format, and set the dtype of its sums"
        if self._wants(self._device) and not self._min_ranks:
            return "the device transport does; remove wire_format, or pass transport='daemon'"
        return None

    def _adopt(self, inputs: Any) -> None:
        """Takes on the parameters that `inputs` come from, if nothing else averages them."""
        if self.average_gradients and (found := owners.without_owner(owners.upstream(inputs))):
            inside = set(map(id, self.module.parameters()))
            for p in (p for p in found if id(p) not in inside):
                p._seqsync_equal = True  # type: ignore[attr-defined]  # too late to overwrite it
                self._upstream.append(p)
            owners.claim(found)

    def _compare(self, number: int, own: dict[str, nn.Parameter], group: Group) -> None:
        """Compares the ranks' parameters, if that is due at the step with `number`. Collective."""
        if number % _CHECK_INTERVAL == 0:
            replicas.check_parameters(group, own)
            if self._has_adapter and self._gradients.averages:
                differs = self._per_rank or group is not self._group
                replicas.check_outside(group, own.values(), differs)

    def _check_repeatable(self) -> None:
        """At the end of a forward pass, which may be the recomputation of an earlier one."""
        if self._drew and _compat.in_backward():
            error = _around("cannot repeat its dropout")
            self._abort(error)  # a rank without tokens has drawn nothing
            raise error

    def _note(self, layer: Layer, calls: int) -> None:
        self._layers[layer] = max(self._layers[layer], min(calls, _CALLS_COUNTED))

    def _plan(self, batch: Batch, layer: Layer | None = None) -> Job:
        """Opens a step of the C library for `batch`, in place of the one that is open.

        One `Step` may take several: when it meets a new layer, and when other batches run between
        its forward and its backward pass. Collective.
        """
        self._commit()
        try:
            if self._stale_buckets and self._trains:
                self._group.transport.barrier()
                buckets = self._group.transport.staged(self._gradients.buckets)
                if buckets or self._job.has_buckets:
                    self._reopen(buckets)
                self._stale_buckets = False
            if layer:
                self._note(layer, 1)
            for each, count in self._layers.items():
                self._job.add(each, count)
            assumed = _ASSUMED if not self._layers and self._devices_span_nodes() else None
            # With "measured", the daemons follow the speed of each rank and link themselves.
            self._planned_for = None if batch.placement == "measured" else self._cpu_speeds()
            speeds = self._planned_for or self.speeds
            self._job.begin(batch, self._group, self._weights, speeds, assumed)
        except BaseException as error:
            if layer:
                self._layers.pop(layer, None)
            self._abort(error)
            raise
        if not self._world:
            self._gradients.rewind(in_step=not self._stale_buckets)
        return self._job

    def _commit(self) -> None:
        """Ends the step of the C library, if one is open."""
        job, step = self._job, self._step
        if job.batch is None or job.session.closed:
            return
        try:
            if not self._world:
                if self._gradients.queued:
                    self._gradients.withdraw()
                self._gradients.rewind(in_step=False)
            job.commit(step._loss if step and step._batch is job.batch else math.nan)
        except BaseException as error:
            self._abort(error)
            raise

    def _abort(self, cause: BaseException) -> None:
        self._running = None
        self._gradients.rewind(in_step=False)
        self._job.session.abort(cause)
        if self._world:
            self._world.abort(cause)

    def _enter_backward(self, step: Step | None) -> None:
        backward = self._backward
        if backward is None:
            self._serve_reads()
            if self._world:
                self._begin_buckets(self._world)
            elif step and self._job.batch is None:  # for the gradient buckets
                self._plan(step._batch)
            backward = _Backward(self._leave_backward)
            self._running = weakref.ref(backward)
            _compat.after_backward(backward)
        self._gradients.queued = True
        if step:
            backward.steps[step], self._gradients.sharded = None, False

    def _begin_buckets(self, world: World) -> None:
        if not self._gradients.is_due:
            return
        try:
            own = self._parameters()
            replicas.check_trainable(world.group, own)
            self._compare(self._passes, own, world.group)
            world.begin(self._gradients.buckets)
        except BaseException as error:
            self._abort(error)
            raise
        self._passes += 1
        self._gradients.rewind(in_step=True)

    def _leave_backward(self) -> None:
        steps, self._running = list(self._backward.steps if self._backward else ()), None
        try:
            for step in steps:
                step._awaits_backward = False
                if call := step._call and step._call():
                    call.after_backward()
            self._gradients.finish()
            self._gradients.end_delegation()
            if self._world:
                self._gradients.rewind(in_step=False)
                self._world.commit()
        except BaseException as error:
            self._abort(error)
            raise
        if not (self._step and self._step._in_block):
            self._commit()

    def _open(self, buckets: Sequence[Bucket] = ()) -> Job:
        if self._min_ranks:
            raise Error(OUTSIDE)
        name, cp_size = self._name, 0
        if self._world:
            name, buckets, cp_size = f"{name}.group{self._groups[0]}", (), self.cp_size or 0
        name = f"{name}.{next(self._sessions)}"
        job = Job.open(name, buckets, type(self.module).__name__, cp_size)
        self._closer = weakref.finalize(self, job.session.close)
        self._closer.atexit = False
        return job

    def _transport(self) -> Transport:
        """Chooses how the tensors of the current job move."""
        choice = "daemon" if self._min_ranks else self.transport
        return _transport(choice, self._job, world=self._world.group if self._world else None)

    def _reopen(self, buckets: Sequence[Bucket]) -> None:
        self._closer.detach()
        self._job.session.close()
        self._job = self._open(buckets)
        self._group.transport = self._transport()
        self._gradients.rewind(in_step=False)

    def _join(self, session: Session) -> None:
        if self._step:
            self._step._aborted = True
        self._job, self._step, self._running = Job(session), None, None
        self._group.transport = self._transport()
        _ranks[:] = session.rank, session.world_size
        self._gradients.reset()
        parameters = list(self._parameters().values())
        self._gradients.track(parameters)
        for p in parameters:  # `Elastic` synchronizes them
            p._seqsync_equal = True  # type: ignore[attr-defined]
        self._job.register(self._gradients.buckets)


def _transport(choice: Any, job: Job, **options: Any) -> Transport:
    return HostTransport(job) if choice == "daemon" else DeviceTransport(job, choice, **options)


def check_no_process_group() -> None:
    if _launch.distributed():
        raise UnsupportedError(
            "min_ranks cannot be combined with torch.distributed, whose process groups do not "
            "survive a failure; remove init_process_group, or, as FSDP jobs must, remove min_ranks "
            "and recover from checkpoints"
        )


def _around(problem: str) -> UnsupportedError:
    return UnsupportedError(
        f"a checkpoint around the whole model or step {problem}; checkpoint its layers, for "
        "example with gradient_checkpointing_enable()"
    )


def _check_cp_size(cp_size: Any, size: int) -> None:
    if isinstance(cp_size, bool) or not isinstance(cp_size, int) or cp_size < 1 or size % cp_size:
        raise Error(
            f"cp_size is {cp_size!r}; it must be an int that divides the world size, {size}"
        )


def _check_choice(name: str, value: str, choices: Iterable[str]) -> None:
    if value not in choices:
        raise Error(f"{name} is {value!r}; it must be one of {', '.join(choices)}")


def _sizes(name: str, values: Iterable[Any], least: int) -> list[int]:
    sizes = [operator.index(value) for value in values]
    if not sizes or not all(least <= size <= TOKENS_MAX for size in sizes):
        raise Error(f"{name} is {sizes}; it must have numbers from {least} to {TOKENS_MAX}")
    return sizes
