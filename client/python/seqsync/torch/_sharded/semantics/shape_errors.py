"""Shows the whole shapes in an error that PyTorch raises on shards.

The user has never seen the sizes of a shard. So the operator is repeated on stand-ins with the
whole shapes, without communication, and the error gets the message of that run:

    mat1 and mat2 shapes cannot be multiplied (32x8 and 9x4)  # on each of two ranks
    mat1 and mat2 shapes cannot be multiplied (64x8 and 9x4)  # what the user sees

If that does not give the same error, the message gets a line that lists the whole shapes.
"""

from __future__ import annotations

import re

import torch
from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._sharded.operators import BY_TARGET, Op, each_tensor, is_builtin
from seqsync.torch._sharded.semantics import geometry
from seqsync.torch._sharded.tensor import Sharded

# Only these exact types: their subclasses are seqsync's own errors, or have another meaning.
_ARGUMENT_ERRORS = RuntimeError, ValueError, IndexError, AssertionError
_OUT_OF_MEMORY = re.compile("out of memory|can't allocate memory|bad_alloc|ALLOC_FAILED")
_NUMBER = re.compile(r"\d+")
_NOTE = "\nseqsync ran "
_MAX_CPU_BYTES = 256 << 20  # of the stand-ins


def show_whole_shapes(op: Op, error: Exception) -> None:
    """Changes the message of `error`, which the rule of `op` raised, but not its type."""
    has_plain_message = len(error.args) == 1 and isinstance(error.args[0], str)
    if type(error) not in _ARGUMENT_ERRORS or not has_plain_message:
        return
    # A rule may call other operators, but the user knows only the outermost one.
    message, _, _ = str(error).partition(_NOTE)
    if _OUT_OF_MEMORY.search(message):
        return
    whole_message = _message_of_one_process(op, type(error), message)
    if whole_message is None:
        with_shape = (x for x in op.operands() if type(x) is Sharded or not x.is_nested)
        shapes = ", ".join(str(list(x.shape)) for x in with_shape)
        whole_message = f"{message}{_NOTE}{op.name} on shards; the whole shapes are {shapes}"
    error.args = (whole_message,)


def _message_of_one_process(op: Op, kind: type[Exception], message: str) -> str | None:
    """Returns `message` with the sizes of the whole tensors, or None if they do not give it."""
    is_users_code = op.name != getattr(op.func, "__name__", None) or not is_builtin(op.func)
    if is_users_code or op.func in BY_TARGET:  # it may have side effects
        return None
    error = _error_on_stand_ins(op, "meta")
    if error is None or isinstance(error, NotImplementedError):  # the shapes may be right
        return None
    if _differs_only_in_numbers(str(error), message):
        return str(error)

    # Many meta kernels word their errors differently from the real ones.
    error = _error_on_stand_ins(op, "cpu") if _can_repeat_on_cpu(op) else None
    if type(error) is not kind:
        return None
    # A shard may take another kernel, with other words. But if the operands are on a GPU, other
    # words may also mean an error that only the CPU has.
    is_on_cpu = all(x.device.type == "cpu" for x in op.operands())
    return str(error) if is_on_cpu or _differs_only_in_numbers(str(error), message) else None


def _differs_only_in_numbers(first: str, second: str) -> bool:
    return _NUMBER.split(first) == _NUMBER.split(second)


def _can_repeat_on_cpu(op: Op) -> bool:
    """Whether stand-ins in real memory are cheap, and their values cannot show in a message."""
    if "attention" in op.name:  # it may compute all scores before it fails
        return False
    operands = op.operands()
    if not all(x.dtype.is_floating_point for x in operands):  # indices or a mask
        return False
    return sum(x.numel() * x.dtype.itemsize for x in operands) <= _MAX_CPU_BYTES


@compat.unrecorded
def _error_on_stand_ins(op: Op, device: str) -> Exception | None:
    """Returns what `op` raises on uninitialized tensors with the whole shapes."""

    def stand_in(x: Tensor) -> Tensor:
        # `matmul` chooses its kernel by whether a weight has a gradient.
        requires_grad = type(x) is not Sharded and x.requires_grad
        return geometry.stand_in(x, device).requires_grad_(requires_grad)

    try:
        with torch.no_grad(), torch.random.fork_rng(devices=[]):
            args, kwargs = each_tensor((op.args, op.kwargs), stand_in)
            op.func(*args, **kwargs)
    except Exception as error:
        return error.with_traceback(None)  # whose frames would keep the operands alive
    return None
