"""Keeps seqsync's one note on an error. Python 3.10 has no notes, so there it ends the message."""

from __future__ import annotations

import sys
from typing import NamedTuple

# The attributes of an error. Their values are plain, so that it unpickles without seqsync.
_NOTE = "seqsync_note"
_TURN = "seqsync_turn"


class FailedTurn(NamedTuple):
    owner: int  # among all ranks
    module_id: int
    is_split: bool


def has(error: BaseException, start: str) -> bool:
    """Returns whether `error` has a note that begins with `start`."""
    return str(vars(error).get(_NOTE, "")).startswith(start)


def replace(error: BaseException, note: str) -> None:
    """Gives `error` the `note`, in place of an earlier one of seqsync."""
    earlier = vars(error).get(_NOTE)
    vars(error)[_NOTE] = note
    if sys.version_info >= (3, 11):
        others = [x for x in getattr(error, "__notes__", ()) if x != earlier]
        error.__notes__ = [*others, note]
    elif error.args and isinstance(error.args[0], str):
        message = error.args[0].removesuffix(f"\n{earlier}") if earlier else error.args[0]
        error.args = f"{message}\n{note}", *error.args[1:]


def set_turn(error: BaseException, turn: FailedTurn) -> None:
    vars(error)[_TURN] = tuple(turn)


def turn_of(error: BaseException) -> FailedTurn | None:
    """Returns the turn of SEQSYNC_SPLIT in which `error` was raised, if there is one."""
    fields = vars(error).get(_TURN)
    return FailedTurn(*fields) if fields else None
