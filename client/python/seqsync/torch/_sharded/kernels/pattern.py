"""Patterns that name the arguments of a kernel, and the calls that fit them.

    q:bTh* k:b*h* v:b*h* slopes:h/bh -> bTh* bhT | scale causal softcap=0

Each tensor argument and each result has a term, with a character for each axis:

    b, ...  The kernel keeps the indices of this axis apart, so it may be split.
    h       The same, but some operands may have fewer, as with grouped heads. Results have all.
    T       The kernel needs this axis whole. The first result returns to its split along it.
    *       The kernel needs this axis whole.
    h/bh    Either term, depending on the number of axes.
    +       This result is a sum over the split axis.
    _       This result is passed on as it is, such as the state of a random generator.

The options after `|` may have any value, or the one after `=`. Every other argument must be unused.
A new argument in a later version of the kernel can so make a call slow, but not wrong.
"""

from __future__ import annotations

import ast
import inspect
import re
from typing import Any, NamedTuple, NoReturn

from torch import Tensor

from seqsync.errors import Error, warn
from seqsync.torch._sharded.call import source_line
from seqsync.torch._sharded.kernels.gradients import with_dense_gradients
from seqsync.torch._sharded.operators import Op, each_tensor, tensors_in
from seqsync.torch._sharded.rules.labels import Labels, parse_terms
from seqsync.torch._sharded.tensor import full_tensor, is_split

SUMMED = ["+"]
UNCHANGED = ["_"]
NO_DEFAULT = inspect.Parameter.empty

TERM = r"[a-zA-Z*]*(\.\.\.)?[a-zA-Z*]*"
_OPERAND = re.compile(rf"\w+:{TERM}(/{TERM})*")
_RESULT = re.compile(rf"{TERM}|\+|_")
_OPTION = re.compile(r"\w+(=.+)?")
_ANY_VALUE = object()


class Pattern(NamedTuple):
    text: str
    terms: dict[str, list[str]]  # the alternatives for each tensor argument
    results: list[str]
    options: dict[str, object]  # the value that each must have, or `_ANY_VALUE`


def parse(text: str) -> Pattern:
    """Returns the pattern that `text` spells. Raises `Error` if it is malformed."""
    tensors, _, options = text.partition("|")
    operands, _, results = tensors.replace(",", " ").partition("->")
    pattern = Pattern(text, {}, _words(text, results, _RESULT), {})
    for word in _words(text, operands, _OPERAND):
        name, terms = word.split(":")
        pattern.terms[name] = terms.split("/")
    for word in _words(text, options.replace(", ", " "), _OPTION):
        name, _, value = word.partition("=")
        pattern.options[name] = _literal(value) if value else _ANY_VALUE
    if not (pattern.terms and pattern.results):
        raise Error(f"the pattern {text!r} is not of the form 'x:...* weight:* -> ...* | eps'")
    return pattern


def _words(text: str, part: str, form: re.Pattern[str]) -> list[str]:
    for word in part.split():
        if not form.fullmatch(word):
            raise Error(
                f"{word!r} is invalid in the pattern {text!r}, which must be of the form "
                "'x:...* weight:* -> ...* | eps'"
            )
    return part.split()


def _literal(text: str) -> object:
    """Returns the Python value that `text` spells. Strings need no quotes."""
    try:
        return ast.literal_eval(text)
    except (ValueError, SyntaxError):
        return text


class Signature(NamedTuple):
    """The parameters of a kernel."""

    defaults: dict[str, object]  # `NO_DEFAULT` for those that have none
    positional: list[str]
    variadic: str = "args"  # further positional arguments are named "args0", "args1" and so on

    def names(self, count: int) -> list[str]:
        """Returns the names of the first `count` positional arguments."""
        further = range(count - len(self.positional))
        return self.positional[:count] + [f"{self.variadic}{i}" for i in further]


class Operand(NamedTuple):
    tensor: Tensor
    labels: Labels  # the characters of its term, and None for `*`


class Mismatch(Exception):
    """A call does not fit a pattern. The message says why."""


class Declined(Exception):
    """A call fits its pattern, but must run on whole tensors. A message becomes a warning."""


class _Arguments(dict[str, Any]):
    """A rule that reads an argument which this version of the kernel lacks does not fit it."""

    def __missing__(self, name: str) -> NoReturn:
        raise Mismatch(f"its rule is for a version that has the argument {name}")


class KernelCall:
    """A call that fits a pattern. Otherwise, the constructor raises `Mismatch`."""

    def __init__(self, op: Op, function: Any, signature: Signature, pattern: Pattern) -> None:
        self.op = op
        self.function = function  # the class of an autograd function, or an operator
        self.pattern = pattern
        self._signature = signature
        positional = zip(signature.names(len(op.args)), op.args, strict=True)
        self.arguments = _Arguments({**signature.defaults, **dict(positional), **op.kwargs})
        for name, value in self.arguments.items():
            self._check(name, value)

        names = [name for name in pattern.terms if isinstance(self.arguments.get(name), Tensor)]
        if not names:
            raise Mismatch("its rule names none of its tensors")
        tensors = [self.arguments[name] for name in names]
        labels, self.results = parse_terms(map(self._term, names), tensors, pattern.results)
        self.operands = dict(zip(names, map(Operand, tensors, labels), strict=True))

    @property
    def first(self) -> Operand:
        """The first operand of the pattern, whose split the others follow."""
        return next(iter(self.operands.values()))

    def require(self, *names: str) -> dict[str, Any]:
        """Returns these arguments. Raises `Mismatch` if this version of the kernel lacks one."""
        return {name: self.arguments[name] for name in names}

    def run(self, /, **changes: object) -> Any:
        """Calls the kernel with `changes` to its arguments. It gets all other tensors whole."""
        op = self.op
        arguments = each_tensor({**self.arguments, **changes}, full_tensor)

        # Older autograd functions take no keywords, so changes go by position where they can.
        count = len(op.args)
        for position, name in enumerate(self._signature.positional):
            if name in changes and name not in op.kwargs:
                count = max(count, position + 1)
        positional = self._signature.names(count)
        keywords = {x: arguments[x] for x in (*op.kwargs, *changes) if x not in positional}
        return with_dense_gradients(op.func(*[arguments[name] for name in positional], **keywords))

    def _check(self, name: str, value: object) -> None:
        """Raises `Mismatch` unless the pattern allows this argument."""
        if value is NO_DEFAULT:
            raise Mismatch(f"its argument {name} is missing")
        if name in self.pattern.terms and (value is None or isinstance(value, Tensor)):
            return
        if any(x.ndim for x in tensors_in([value], [])):
            raise Mismatch(f"its rule does not know the tensor {name}")
        if name in self.pattern.options:
            required = self.pattern.options[name]
            is_allowed = required is _ANY_VALUE or required == value
        else:
            default = self._signature.defaults.get(name, NO_DEFAULT)
            is_allowed = _is_off(value) and (default is NO_DEFAULT or _is_off(default))
        if not is_allowed:
            raise Mismatch(f"its rule does not know the argument {_describe(name, value)}")

    def _term(self, name: str) -> str:
        """Returns the term that has as many axes as the tensor `name`."""
        ndim = self.arguments[name].ndim
        terms = self.pattern.terms[name]
        for term in terms:
            letters = len(term.replace("...", ""))
            if letters == ndim or ("..." in term and letters < ndim):
                return term
        raise Mismatch(f"{name} has {ndim} axes, but its rule expects {'/'.join(terms)!r}")


def _is_off(value: object) -> bool:
    """Zero does not count, as it may be an axis or an offset."""
    return value is None or value is False


def _describe(name: str, value: object) -> str:
    """Leaves out values that may change with each call, so that the warning is shown once."""
    return f"{name}={value!r}" if value is None or isinstance(value, bool | str) else name


def decline(op: Op, reason: str) -> Any:
    """Returns `NotImplemented`, with a warning if the kernel of `op` has to gather then."""
    if op.call.group.size > 1 and op.call.in_forward and any(map(is_split, op.operands())):
        warn(
            f"{op.name} at {source_line()} runs on the whole sequence on every rank, because "
            f"{reason}; seqsync.torch.register_rule can give it another rule"
        )
    return NotImplemented
