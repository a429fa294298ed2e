"""The variables that give options of `parallelize` to SEQSYNC_SPLIT and SEQSYNC_CP_SIZE.

`_startup.py` imports this file, so it imports no other library.
"""

from __future__ import annotations

import functools
import os
from typing import Any

from seqsync.errors import Error, warn

DAEMON_SUMS = "SEQSYNC_DAEMON_SUMS"
KEEP_ATTENTION = "SEQSYNC_KEEP_ATTENTION"
TILE_TOKENS = "SEQSYNC_TILE_TOKENS"
SKIP_PADDING = "SEQSYNC_SKIP_PADDING"
SPLIT_ABOVE = "SEQSYNC_SPLIT_ABOVE"
SPLIT_CALLS = "SEQSYNC_SPLIT_CALLS"
SPLIT_PREDICTIONS = "SEQSYNC_SPLIT_PREDICTIONS"  # `parallelize(trainer)` reads it too
_CODECS = "bf16", "int8"


def values() -> dict[str, str]:
    """Returns the variables that all ranks must share, with "" for one that is not set."""
    names = KEEP_ATTENTION, TILE_TOKENS, SKIP_PADDING, SPLIT_ABOVE, SPLIT_CALLS, SPLIT_PREDICTIONS
    return {name: os.environ.get(name, "").strip() for name in (*names, DAEMON_SUMS)}


def memory_options() -> dict[str, Any]:
    """Returns the arguments of `parallelize` that the variables set."""
    keep_attention = values()[KEEP_ATTENTION]
    tile_tokens = values()[TILE_TOKENS]
    if keep_attention not in ("", "0", "1"):
        raise Error(f"{KEEP_ATTENTION} is {keep_attention!r}; set it to 1, or unset it", "CONFIG")
    if tile_tokens and not (tile_tokens.isdecimal() and int(tile_tokens) > 0):
        raise Error(
            f"{TILE_TOKENS} is {tile_tokens!r}; set it to the number of tokens in a tile, such as "
            "4096, or unset it",
            "CONFIG",
        )
    return {
        "keep_attention": keep_attention == "1",
        "tile_tokens": int(tile_tokens) if tile_tokens else None,
    }


def threshold() -> int | None:
    """Returns the most tokens that fit whole under SEQSYNC_SPLIT, if the user has said that."""
    text = values()[SPLIT_ABOVE]
    if text and not text.isdecimal():
        raise Error(
            f"{SPLIT_ABOVE} is {text!r}; set it to the most tokens that fit on one rank, such as "
            "8192, or unset it",
            "CONFIG",
        )
    return int(text) if text else None


def split_calls() -> str:
    """Returns which calls SEQSYNC_SPLIT splits: "training", "all", or "" for the default."""
    text = os.environ.get(SPLIT_CALLS, "").strip()
    if text not in ("", "training", "all"):
        raise Error(f"{SPLIT_CALLS} is {text!r}; set it to training or all, or unset it", "CONFIG")
    return text


def skips_padding() -> bool | None:
    """Returns whether a split call is to skip padding, if the user has said that."""
    text = os.environ.get(SKIP_PADDING, "").strip()
    if text not in ("", "0", "1"):
        raise Error(f"{SKIP_PADDING} is {text!r}; set it to 1 or 0, or unset it", "CONFIG")
    return text == "1" if text else None


def daemon_sums() -> str:
    """Returns whether the daemons sum DDP's gradients: "0", "1", a codec, or "" for the default."""
    text = os.environ.get(DAEMON_SUMS, "").strip()
    if text not in ("", "0", "1", *_CODECS):
        raise Error(
            f"{DAEMON_SUMS} is {text!r}; set it to 0, 1, bf16 or int8, or unset it", "CONFIG"
        )
    return text


def codec() -> str:
    """Returns the format that the user wants between nodes, or "" for exact sums."""
    text = os.environ.get(DAEMON_SUMS, "").strip()
    return text if text in _CODECS else ""


def asks_for_daemon_sums() -> bool:
    return values()[DAEMON_SUMS] not in ("", "0")


def warn_if_split_is_needed() -> None:
    """Names the variables that do nothing without SEQSYNC_SPLIT."""
    if text := values()[SPLIT_ABOVE]:
        warn(f"{SPLIT_ABOVE}={text} had no effect, since SEQSYNC_SPLIT is not set")
    warn_of_unused_sums("SEQSYNC_SPLIT is not set")


@functools.lru_cache(maxsize=8)
def warn_of_unused_sums(reason: str) -> None:
    if asks_for_daemon_sums():
        warn(f"{DAEMON_SUMS}={values()[DAEMON_SUMS]} had no effect, since {reason}")


@functools.lru_cache(maxsize=8)
def warn_if_set(reason: str) -> None:
    """Says once that the memory options are ignored, and gives the `reason`."""
    found = values()
    settings = [f"{name}={found[name]}" for name in (KEEP_ATTENTION, TILE_TOKENS) if found[name]]
    if settings:
        warn(f"{' and '.join(settings)} had no effect: {reason}")


def warn_if_overruled() -> None:
    warn_if_set("the script calls parallelize; pass keep_attention and tile_tokens to that call")
    warn_of_unused_sums("the script calls parallelize; pass wire_format to that call")
