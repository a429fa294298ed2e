"""Walks autograd's graphs. It imports no PyTorch, so that the probe of a plain run can use it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any


def walk(first: Iterable[Any], enters: Callable[[Any], bool] | None = None) -> Iterator[Any]:
    """Yields the nodes in `first` and those that a backward pass reaches from them, each once.

    It neither yields nor passes a node for which `enters` returns False.
    """
    seen: set[Any] = {None}
    pending = list(first)
    while pending:
        node = pending.pop()
        if node not in seen and (enters is None or enters(node)):
            seen.add(node)
            for earlier, _ in node.next_functions:
                pending.append(earlier)
            yield node
