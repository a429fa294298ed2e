"""Names the objects of a model's state by paths, which are the same on all ranks."""

from __future__ import annotations

import functools
import types
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from typing import Any

from seqsync.torch._core.containers import SCALARS, has_dict
from seqsync.torch._split.sending import contents, objects
from seqsync.torch._split.sending.values import CONTAINERS

DEPTH_MAX = 100  # attributes and items between a module or a function and an object
OF_WEIGHT = " attributes"  # follows the path of a weight, in that of its attributes
OF_SLOTS = " slots"  # likewise follows that of an object


def shown(path: str) -> str:
    """Returns a path as the user would write it."""
    for table in (" buffers", OF_WEIGHT, OF_SLOTS):
        path = path.replace(table, "")
    return path.removeprefix("function ").lstrip(".")


def is_parent(path: str, others: Iterable[str]) -> bool:
    return any(x.startswith(f"{path}.") for x in others)


def named_hooks(hooks: list[Any]) -> Iterator[tuple[str, Any]]:
    """Names the hooks of one table by their code, since one rank may have a further hook."""
    names = list(map(_name_of_code, hooks))
    totals = Counter(names)
    seen: Counter[str] = Counter()
    for name, hook in zip(names, hooks, strict=True):
        seen[name] += 1
        yield f"{name} ({seen[name]} of {totals[name]})", hook


def _name_of_code(x: Any) -> str:
    while type(x) in (functools.partial, types.MethodType):
        x = x.func if type(x) is functools.partial else x.__func__
    if type(x) is types.FunctionType:
        return f"{x.__code__.co_name} in line {x.__code__.co_firstlineno}"
    return type(x).__name__


def mutables_in(path: str, x: Any) -> Iterator[tuple[str, Any]]:
    """Yields `x` and the objects inside it, if they can change. A copy of `x` has equal paths."""
    seen = set()
    pending = deque([(path, x, 0)])
    while pending:
        path, x, depth = pending.popleft()
        if id(x) in seen or depth > DEPTH_MAX or callable(x):
            continue
        seen.add(id(x))
        if not isinstance(x, (*contents.OPAQUE, *CONTAINERS)):
            if not (objects.is_plain(type(x)) and has_dict(x)):  # type: ignore[arg-type]
                continue
            x = vars(x)
        if not isinstance(x, tuple | frozenset):
            yield path, x
        inner = ((i, item) for i, item in items_of(x) if type(item) not in SCALARS)
        pending.extend((f"{path}[{i}]", item, depth + 1) for i, item in inner)


def items_of(x: object) -> Iterable[tuple[int, Any]]:
    """Returns the numbered values of a copy of `x`, which another thread may be changing."""
    if isinstance(x, dict):
        return enumerate(list(dict.values(x)))
    return enumerate(list(x)) if isinstance(x, list | tuple | deque) else ()
