"""The table of kernels. They go by name, so that seqsync need not import their libraries.

An autograd function is known by the last part of its module's name and by its class, so that a
copy from the Hugging Face Hub fits too. Its package must be one of `_LIBRARIES`. An operator is
known as "namespace::name". A Python function is named like a class; see python_functions.py.
"""

from __future__ import annotations

import functools
import inspect
import re
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from torch.autograd import Function

from seqsync.torch._internals import compat
from seqsync.torch._sharded.kernels.pattern import (
    NO_DEFAULT,
    Declined,
    KernelCall,
    Mismatch,
    Pattern,
    Signature,
    decline,
    parse,
)
from seqsync.torch._sharded.kernels.run import OPERAND_OF, run_split
from seqsync.torch._sharded.operators import Op, Rule

# Returns the result or `NotImplemented`, or raises `Declined`.
KernelRule = Callable[[KernelCall], object]

_LIBRARIES = """apex bitsandbytes causal_conv1d cut_cross_entropy deepspeed fla flash_attn liger
    mamba_ssm modeling_bloom torchao trl""".split()
_HASH = re.compile("[0-9a-f]{8,}")


class Entry(NamedTuple):
    pattern: Pattern
    rule: KernelRule = run_split  # gets the calls that fit the pattern


ENTRIES: dict[str, list[Entry]] = {}  # a call takes the first that it fits
FUNCTIONS: dict[str, str] = {}  # for each Python function, its key in `ENTRIES`
# These read attributes of an argument that their caller may have set just before.
READ_STATE: set[str] = set()


def entry(names: str, pattern: str, rule: KernelRule = run_split) -> None:
    """Adds an entry for each kernel in `names`, which spaces separate."""
    for name in names.split():
        ENTRIES.setdefault(name, []).append(Entry(parse(pattern), rule))


def function_entry(names: str, pattern: str, rule: KernelRule = run_split) -> None:
    """Adds one entry that the Python functions in `names` share, under the first name."""
    key, *_ = names.split()
    entry(key, pattern, rule)
    FUNCTIONS.update(dict.fromkeys(names.split(), key))


def name_of(kernel: object) -> str:
    """Returns the key of an autograd function or an operator, and "" for anything else."""
    if isinstance(kernel, type):
        _, _, module = kernel.__module__.rpartition(".")
        return f"{module}.{kernel.__name__}"
    schema = compat.schema_of(kernel)
    return str(schema.name) if schema else ""


def rule_of(kernel: object) -> Rule | None:
    """Returns the rule that the table has for an autograd function or an operator, if any."""
    name = name_of(kernel)
    if name not in ENTRIES:
        return None
    if isinstance(kernel, type) and not is_in_library(kernel.__module__):
        return None
    return Rule(lambda op: apply_entries(kernel, ENTRIES[name], op), "own")


@functools.lru_cache(1024)
def is_in_library(module: str) -> bool:
    """A model may have its own `layernorm.LayerNormFunction`, which mixes other axes.

    The Hub names a package after the library and a hash, as in "flash_attn3_9f3c1a2b", or after the
    hash alone.
    """
    package, _, _ = module.partition(".")
    if _HASH.fullmatch(package):
        return True
    return any(re.search(rf"(?<![a-z]){name}(?![a-z])", module) for name in _LIBRARIES)


def is_from_hub(package: str) -> bool:
    """Returns whether the name of a package ends in a hash. See `is_in_library`."""
    return bool(_HASH.fullmatch(package.rpartition("_")[2]))


def apply_entries(kernel: Any, entries: Sequence[Entry], op: Op) -> object:
    """Runs `op`, which is a call of `kernel`, by the first of `entries` that it fits."""
    reasons = []
    for pattern, rule in entries:
        op.call.operator = OPERAND_OF + op.name
        try:
            return rule(KernelCall(op, kernel, signature_of(kernel), pattern))
        except Mismatch as mismatch:
            reasons.append(str(mismatch))
        except Declined as declined:
            return decline(op, str(declined)) if str(declined) else NotImplemented
        finally:
            op.call.operator = op.name
    return decline(op, ", or ".join(dict.fromkeys(reasons)))


@functools.lru_cache(1024)
def signature_of(kernel: Any) -> Signature:
    """Returns the parameters of an operator, an autograd function or a Python function."""
    schema = compat.schema_of(kernel)
    if schema:
        return _operator_signature(schema.arguments)
    if not (isinstance(kernel, type) and issubclass(kernel, Function)):
        return _python_signature(kernel, skipped=0)
    takes_ctx = kernel.setup_context is Function.setup_context
    return _python_signature(kernel.forward, skipped=int(takes_ctx))


def _operator_signature(arguments: Sequence[Any]) -> Signature:
    defaults = {x.name: x.default_value if x.has_default_value() else NO_DEFAULT for x in arguments}
    return Signature(defaults, [x.name for x in arguments if not x.kwarg_only])


def _python_signature(function: Callable[..., object], skipped: int) -> Signature:
    signature = Signature({}, [])
    for parameter in list(inspect.signature(function).parameters.values())[skipped:]:
        if parameter.kind is parameter.VAR_POSITIONAL:
            signature = signature._replace(variadic=parameter.name)
        elif parameter.kind is not parameter.VAR_KEYWORD:
            signature.defaults[parameter.name] = parameter.default
            if parameter.kind is not parameter.KEYWORD_ONLY:
                signature.positional.append(parameter.name)
    return signature
