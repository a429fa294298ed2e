"""The torch.distributed backend "seqsync". See docs/parallelize/torch-distributed.md."""

# The methods of the base class have overloads that c10d does not call.
# mypy: disable-error-code="override, assignment"

from __future__ import annotations

import ctypes
import functools
import hashlib
import itertools
import sys
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from seqsync import _c
from seqsync.errors import Error, UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._plan.shapes import FLOATS
from seqsync.torch._transport.parts import as_words, dense_words, is_dense, write_words
from seqsync.torch._transport.progress import AsyncSession, Operation, Work

_INTEGERS = {
    torch.int8: _c.I8,
    torch.uint8: _c.U8,
    torch.int16: _c.I16,
    torch.int32: _c.I32,
    torch.int64: _c.I64,
}
_COMPLEX = {torch.complex32: _c.F16, torch.complex64: _c.F32, torch.complex128: _c.F64}
_SUMS = {"SUM": _c.SUM, "PREMUL_SUM": _c.SUM, "AVG": _c.AVG}
_COMMON = {"MIN": _c.MIN, "MAX": _c.MAX, "PRODUCT": _c.PRODUCT}
_BITS = {"BAND": _c.BAND, "BOR": _c.BOR, "BXOR": _c.BXOR}
_REDUCTIONS = (
    (FLOATS, _SUMS | _COMMON),
    (_COMPLEX, _SUMS),
    (_INTEGERS, _COMMON | _BITS | {"SUM": _c.SUM_WRAP}),
    ({torch.bool: _c.U8}, _COMMON | _BITS | {"SUM": _c.MAX}),
)


def _plain(tensor: Tensor) -> Tensor:
    """`tensor` without autograd history, if it has dense memory of its own."""
    tensor = compat.awaited(tensor)
    if not is_dense(tensor):
        raise UnsupportedError(
            f"seqsync cannot communicate a {type(tensor).__name__} of {tensor.dtype} with layout "
            f"{tensor.layout} on {tensor.device}; pass a dense local tensor"
        )
    return tensor.detach()


def _source(tensors: Sequence[Tensor], dtype: torch.dtype) -> Tensor:
    """The elements of `tensors` in contiguous host memory."""
    parts = [dense_words(_plain(tensor).to(dtype), "cpu").view(-1) for tensor in tensors]
    return (parts[0] if len(parts) == 1 else torch.cat(parts)).view(dtype)


def _target(
    tensors: Sequence[Tensor], dtype: torch.dtype
) -> tuple[Tensor, Callable[[], None] | None]:
    """Contiguous host memory for `tensors`, and the function that copies it to them, if needed."""
    parts = [_plain(tensor) for tensor in tensors]
    first = parts[0]
    direct = first.is_cpu and first.is_contiguous() and not first.is_conj() and not first.is_neg()
    if len(parts) == 1 and direct and first.dtype == dtype:
        return first, None
    for device in {part.device for part in parts if not part.is_cpu}:
        # The copy runs on another thread's stream, after all earlier uses of the memory.
        torch.get_device_module(device).current_stream(device).synchronize()
    sizes = [part.numel() for part in parts]
    host = torch.empty(sum(sizes), dtype=dtype, device="cpu")

    def finish() -> None:
        with torch.inference_mode():
            for part, values in zip(parts, host.split(sizes), strict=True):
                write_words(part, as_words(values.to(part.dtype)).view(part.shape))

    return host, finish


def _dtype(call: str, tensors: Sequence[Tensor]) -> torch.dtype:
    dtypes = {tensor.dtype for tensor in tensors}
    if len(dtypes) != 1:
        raise Error(f"{call}: the tensors must have one dtype, not {sorted(map(str, dtypes))}")
    return dtypes.pop()


def _expect(call: str, what: str, value: int, expected: int) -> None:
    if value != expected:
        raise Error(f"{call}: {what} is {value}, not {expected}")


def _only(call: str, values: Sequence[Any]) -> Any:
    if isinstance(values, Tensor):
        raise UnsupportedError(f"{call}: pass a list of tensors, or call torch.distributed.{call}")
    _expect(call, "the length of the tensor list", len(values), 1)
    return values[0]


def _op(options: Any) -> Any:
    """The ReduceOp of `options`, which may also be the operation itself or None."""
    op = dist.ReduceOp.SUM if options is None else getattr(options, "reduceOp", options)
    return op if hasattr(op, "op") else dist.ReduceOp(op)


def _reduction(call: str, inputs: Sequence[Tensor], options: Any) -> tuple[Tensor, int, int]:
    """The host tensor to reduce, and its type and the operation in C."""
    op = _op(options)
    name = op.op.name
    dtype = _dtype(call, inputs)
    if name == "PRODUCT" and dtype in (torch.float16, torch.bfloat16):
        dtype = torch.float32
    for dtypes, ops in _REDUCTIONS:
        if dtype in dtypes and name in ops:
            source = _source(inputs, dtype)
            if name == "PREMUL_SUM":
                factor = op.__getstate__()[1]
                source = source * (factor.item() if isinstance(factor, Tensor) else factor)
            return source, dtypes[dtype], ops[name]
    raise UnsupportedError(
        f"{call}: ReduceOp.{name} is not defined for {dtype}; convert the tensor"
    )


def _split(call: str, tensor: Tensor, rows: Sequence[int] | None, size: int) -> list[int]:
    """The number of elements for each rank, if `tensor` is split along its first dimension."""
    length = tensor.shape[0] if tensor.dim() else 1
    if not rows:
        _expect(call, f"the first dimension ({length}) modulo the group size", length % size, 0)
        rows = [length // size] * size
    _expect(call, "the number of split sizes", len(rows), size)
    _expect(call, "the sum of the split sizes", sum(rows), length)
    if min(rows) < 0:
        raise Error(f"{call}: the split sizes {rows} must not be negative")
    return [count * (tensor.numel() // max(length, 1)) for count in rows]


def _sizes(tensors: Sequence[Tensor]) -> list[int]:
    return [tensor.numel() for tensor in tensors]


@functools.lru_cache(maxsize=1024)
def _tag(group: str, tag: int = 0) -> int:
    """A 62-bit tag that is the same on all ranks of a group."""
    digest = hashlib.blake2b(f"{group}/{tag}".encode(), digest_size=8).digest()
    return int.from_bytes(digest, "little") >> 2


def _chosen_timeout(options: Any) -> float | None:
    """The group's timeout in seconds. None for PyTorch's default, which leaves it to the job."""
    timeout: timedelta = options.timeout
    return None if timeout == dist.default_pg_timeout else timeout.total_seconds()


class ProcessGroup(dist.ProcessGroup):
    """A process group over libseqsync. All groups of a process share one session."""

    def __init__(self, options: Any, progress: AsyncSession, owner: bool) -> None:
        super().__init__(options.group_rank, options.group_size)
        self._progress = progress
        self._owner = owner
        self._name: str = options.group_id
        self._desc: str = getattr(options, "group_desc", "undefined")
        self._store = options.store
        # By default the daemon's timeout comes first, because its error names the late rank.
        default = max(2 * progress.step_timeout, options.timeout.total_seconds())
        self._timeout: float = _chosen_timeout(options) or default
        self._ranks = list(options.global_ranks_in_group or range(options.group_size))
        # C lists the members by ascending global rank.
        self._order = sorted(range(len(self._ranks)), key=self._ranks.__getitem__)
        members = (ctypes.c_int32 * len(self._ranks))(*sorted(self._ranks))
        self._group = ctypes.pointer(_c.Group(members, len(members)))

    # ---- operations of the C library; data that is only moved is counted in bytes ----

    def _submit(self, operations: list[Operation], result: list[Tensor], options: Any) -> Work:
        timeout = getattr(options, "timeout", options)
        seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else 0
        return self._progress.submit(operations, result, seconds if seconds > 0 else self._timeout)

    def _collective(self, name: str, finish: Callable[[], None] | None, *rest: Any) -> Operation:
        channel = "collective", _tag(self._name), 0
        return Operation(name, (self._group, *rest), channel, finish, self._ranks)

    def _member(self, call: str, rank: int) -> int:
        if not 0 <= rank < self.size():
            raise Error(f"{call}: the group rank is {rank}, not in 0 to {self.size() - 1}")
        return int(self._ranks[rank])

    def _counts(self, sizes: Sequence[int], scale: int) -> Any:
        return (ctypes.c_int64 * len(sizes))(*(sizes[i] * scale for i in self._order))

    def _views(self, sizes: Sequence[int], scale: int) -> Any:
        starts = [0, *itertools.accumulate(sizes)]
        views = [(starts[i] * scale, (1, 1, sizes[i] * scale), (0, 0, 1)) for i in self._order]
        return (_c.View * len(sizes))(*itertools.starmap(_c.View, views))

    def _only_at(self, root: int, size: int) -> list[int]:
        return [size if rank == root else 0 for rank in range(self.size())]

    def _all_reduce(self, tensor: Tensor, options: Any) -> Operation:
        source, dtype, op = _reduction("all_reduce", [tensor], options)
        target, finish = _target([tensor], source.dtype)
        count = 2 * source.numel() if source.is_complex() else source.numel()
        return self._collective("all_reduce", finish, source, target, count, dtype, op)

    def _reduce_scatter(
        self, output: Tensor, inputs: list[Tensor], sizes: list[int], options: Any
    ) -> Operation:
        call = "reduce_scatter"
        _dtype(call, [output, *inputs])
        _expect(call, "the number of inputs", len(sizes), self.size())
        _expect(call, "the size of the input", sum(_sizes(inputs)), sum(sizes))
        _expect(call, "the size of the output", output.numel(), sizes[self.rank()])
        source, dtype, op = _reduction(call, inputs, options)
        if self._order != sorted(self._order):
            parts = source.split(sizes)
            source = torch.cat([parts[i] for i in self._order])
        target, finish = _target([output], source.dtype)
        counts = self._counts(sizes, 1 + source.is_complex())
        return self._collective(call, finish, source, target, counts, dtype, op)

    def _all_gather(self, outputs: list[Tensor], sizes: list[int], tensor: Tensor) -> Operation:
        call = "all_gather"
        dtype = _dtype(call, [tensor, *outputs])
        _expect(call, "the number of outputs", len(sizes), self.size())
        _expect(call, "the size of the input", tensor.numel(), sizes[self.rank()])
        _expect(call, "the size of the output", sum(_sizes(outputs)), sum(sizes))
        target, finish = _target(outputs, dtype)
        layout = self._counts(sizes, dtype.itemsize), self._views(sizes, dtype.itemsize)
        return self._collective(call, finish, _source([tensor], dtype), target, *layout, _c.U8)

    def _all_to_all(
        self,
        call: str,
        outputs: list[Tensor],
        takes: list[int],
        inputs: list[Tensor],
        gives: list[int],
        options: Any,
    ) -> Work:
        dtype = _dtype(call, [*outputs, *inputs])
        _expect(call, "the number of outputs", len(takes), self.size())
        _expect(call, "the number of inputs", len(gives), self.size())
        _expect(call, "the size of this rank's output", takes[self.rank()], gives[self.rank()])
        source = _source(inputs, dtype) if inputs else None
        target, finish = _target(outputs, dtype) if outputs else (None, None)
        views = self._views(gives, dtype.itemsize), self._views(takes, dtype.itemsize)
        operation = self._collective(
            "all_to_all", finish, source, views[0], target, views[1], _c.U8
        )
        return self._submit([operation], outputs, options)

    def _transfer(self, kind: str, tensors: list[Tensor], rank: int, tag: int) -> Work:
        tensor = _only(kind, tensors)
        peer = self._member(kind, rank)
        if rank == self.rank():
            raise UnsupportedError(f"{kind}: the peer is this rank, {peer}; use Tensor.copy_()")
        if kind == "send":
            data = _source(tensors, tensor.dtype)
            finish = None
        else:
            data, finish = _target(tensors, tensor.dtype)
        tag = _tag(self._name, tag)
        operation = Operation(
            kind, (peer, tag, data, data.nbytes, _c.U8), (kind, tag, peer), finish
        )
        return self._submit([operation], tensors, None)

    def _sparse_sum(self, tensor: Tensor, options: Any) -> Work:
        """Reduces the rows that any rank has. It blocks, since their number is not known."""
        if _op(options).op.name != "SUM":
            raise UnsupportedError("all_reduce: sparse tensors support only ReduceOp.SUM")
        local = tensor.detach().coalesce().cpu()
        own = local.indices()
        counts = own.new_empty(self.size())
        self.all_gather_single(counts, own.new_tensor([own.shape[1]])).wait()
        gathered = [own.new_empty(own.shape[0], count) for count in counts.tolist()]
        self.allgather([gathered], [own]).wait()
        indices, rows = torch.cat([own, *gathered], 1).unique(dim=1, return_inverse=True)
        values = local.values().new_zeros(indices.shape[1], *local.values().shape[1:])
        values[rows[: own.shape[1]]] = local.values()
        self.allreduce([values]).wait()
        with torch.no_grad():
            tensor.copy_(
                torch.sparse_coo_tensor(
                    indices, values, tensor.shape, is_coalesced=True, check_invariants=False
                )
            )
        return self._submit([], [tensor], options)

    # ---- the interface of torch.distributed ----

    def allreduce(self, tensors: list[Tensor] | Tensor, opts: Any = None) -> Work:
        tensor = tensors if isinstance(tensors, Tensor) else _only("all_reduce", tensors)
        if tensor.is_sparse:
            return self._sparse_sum(tensor, opts)
        return self.allreduce_coalesced([tensor], opts)

    def allreduce_coalesced(self, tensors: list[Tensor], opts: Any = None) -> Work:
        return self._submit([self._all_reduce(tensor, opts) for tensor in tensors], tensors, opts)

    def reduce(self, tensors: list[Tensor], opts: Any) -> Work:
        tensor = _only("reduce", tensors)
        self._member("reduce", opts.rootRank)
        output = tensor if self.rank() == opts.rootRank else tensor.new_empty(0)
        sizes = self._only_at(opts.rootRank, tensor.numel())
        return self._submit([self._reduce_scatter(output, tensors, sizes, opts)], tensors, opts)

    def reduce_scatter(
        self, outputs: list[Tensor], inputs: list[list[Tensor]], opts: Any = None
    ) -> Work:
        output = _only("reduce_scatter", outputs)
        parts = _only("reduce_scatter", inputs)
        operation = self._reduce_scatter(output, parts, _sizes(parts), opts)
        return self._submit([operation], outputs, opts)

    def reduce_scatter_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Work:
        return self.reduce_scatter_single_coalesced([output], [tensor], opts)

    def reduce_scatter_single_coalesced(
        self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None
    ) -> Work:
        operations = [
            self._reduce_scatter(output, [tensor], [output.numel()] * self.size(), opts)
            for output, tensor in zip(outputs, inputs, strict=True)
        ]
        return self._submit(operations, outputs, opts)

    def allgather(
        self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any = None
    ) -> Work:
        if isinstance(inputs, Tensor):
            outputs = [outputs]
            inputs = [inputs]
        operations = [
            self._all_gather(parts, _sizes(parts), tensor)
            for parts, tensor in zip(outputs, inputs, strict=True)
        ]
        return self._submit(operations, list(itertools.chain(*outputs)), opts)

    def allgather_coalesced(
        self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any = None
    ) -> Work:
        for parts in outputs:
            _expect("all_gather_coalesced", "the length of an output list", len(parts), len(inputs))
        return self.allgather([[p[i] for p in outputs] for i in range(len(inputs))], inputs, opts)

    def all_gather_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Work:
        return self.all_gather_single_coalesced([output], [tensor], opts)

    def all_gather_single_coalesced(
        self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None
    ) -> Work:
        operations = [
            self._all_gather([output], [tensor.numel()] * self.size(), tensor)
            for output, tensor in zip(outputs, inputs, strict=True)
        ]
        return self._submit(operations, outputs, opts)

    def alltoall(self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None) -> Work:
        return self._all_to_all(
            "all_to_all", outputs, _sizes(outputs), inputs, _sizes(inputs), opts
        )

    def all_to_all_single(
        self,
        output: Tensor,
        tensor: Tensor,
        output_split_sizes: list[int] | None,
        input_split_sizes: list[int] | None,
        opts: Any = None,
    ) -> Work:
        call = "all_to_all_single"
        takes = _split(call, output, output_split_sizes, self.size())
        gives = _split(call, tensor, input_split_sizes, self.size())
        return self._all_to_all(call, [output], takes, [tensor], gives, opts)

    def gather(self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any) -> Work:
        self._member("gather", opts.rootRank)
        parts = _only("gather", outputs) if self.rank() == opts.rootRank else []
        takes = _sizes(parts) or [0] * self.size()
        gives = self._only_at(opts.rootRank, _only("gather", inputs).numel())
        return self._all_to_all("gather", parts, takes, inputs, gives, opts)

    def gather_single(self, output: Tensor, tensor: Tensor, opts: Any) -> Work:
        self._member("gather", opts.rootRank)
        outputs = [output] if self.rank() == opts.rootRank else []
        takes = [tensor.numel() * len(outputs)] * self.size()
        _expect("gather", "the size of the output", sum(_sizes(outputs)), sum(takes))
        gives = self._only_at(opts.rootRank, tensor.numel())
        return self._all_to_all("gather", outputs, takes, [tensor], gives, opts)

    def scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], opts: Any) -> Work:
        self._member("scatter", opts.rootRank)
        parts = _only("scatter", inputs) if self.rank() == opts.rootRank else []
        takes = self._only_at(opts.rootRank, _only("scatter", outputs).numel())
        gives = _sizes(parts) or [0] * self.size()
        return self._all_to_all("scatter", outputs, takes, parts, gives, opts)

    def broadcast(self, tensors: list[Tensor], opts: Any) -> Work:
        tensor = _only("broadcast", tensors)
        root = self._member("broadcast", opts.rootRank)
        if self.rank() == opts.rootRank:
            data = _source(tensors, tensor.dtype)
            finish = None
        else:
            data, finish = _target(tensors, tensor.dtype)
        operation = self._collective("broadcast", finish, root, data, data.nbytes, _c.U8)
        return self._submit([operation], tensors, opts)

    def barrier(self, opts: Any = None) -> Work:
        return self._submit([self._collective("barrier", None)], [], opts)

    def send(self, tensors: list[Tensor], rank: int, tag: int = 0) -> Work:
        return self._transfer("send", tensors, rank, tag)

    def recv(self, tensors: list[Tensor], rank: int, tag: int = 0) -> Work:
        return self._transfer("receive", tensors, rank, tag)

    def recv_anysource(self, tensors: list[Tensor], tag: int = 0) -> Work:
        raise UnsupportedError("seqsync cannot receive from any source; pass src")

    # The names that older versions of PyTorch call.
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced
    alltoall_base = all_to_all_single

    def shutdown(self) -> None:
        """Finishes the group's collectives, unless an exception is being handled."""
        cause = sys.exc_info()[1]
        if isinstance(cause, Exception | KeyboardInterrupt):
            if self._owner:
                self._progress.fail(cause)
            return
        try:
            for work in self._progress.collectives(_tag(self._name)):
                work.wait()
        finally:
            if self._owner:
                self._progress.close()

    def abort(self) -> None:
        self._progress.fail(Error("the process group was aborted", "JOB_FAILED"))

    def set_timeout(self, timeout: timedelta) -> None:
        self._timeout = timeout.total_seconds()

    # The base class takes the following from a c10d Backend, which this group does not have.

    def getBackendName(self) -> str:
        return "seqsync"

    def getGroupName(self) -> str:
        return self._name

    def setGroupName(self, name: str) -> None:
        pass

    def getGroupDesc(self) -> str:
        return self._desc

    def get_group_store(self) -> Any:
        return self._store


compat.add_private_methods(ProcessGroup)

_sessions = itertools.count()
_world: AsyncSession | None = None


def _create(options: Any, _backend_options: Any) -> ProcessGroup:
    global _world
    compat.check_version("torch")
    if not compat.has_version("torch", "2.7"):  # older ones drop our Work objects
        raise UnsupportedError(
            f'the backend "seqsync" needs PyTorch 2.7 or later, not {torch.__version__}; use '
            '"gloo" or "nccl", beside which parallelize and Context work'
        )
    ranks = list(options.global_ranks_in_group)
    if ranks and _world and not _world.closed:
        return ProcessGroup(options, _world, owner=False)
    if ranks and ranks != list(range(dist.get_world_size())):
        raise UnsupportedError(
            'a "seqsync" subgroup needs a "seqsync" group of all ranks; create that first'
        )
    _world = AsyncSession(
        f"dist{next(_sessions)}",
        options.group_rank,
        options.group_size,
        options.store,
        _chosen_timeout(options),
    )
    return ProcessGroup(options, _world, owner=True)


dist.Backend.register_backend("seqsync", _create, extended_api=True, devices=["cpu", "cuda"])
