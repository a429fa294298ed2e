"""Gives each half of the ranks a private daemon of its own, so that a codec acts between them."""

from __future__ import annotations

from typing import Any

from seqsync._patching import after_import


def emulate_two() -> None:
    after_import("seqsync._launching.launch", _divide)


def _divide(launch: Any) -> None:
    original = launch.DaemonLaunch.describe

    def describe(meeting: Any) -> dict[str, str]:
        found: dict[str, str] = original(meeting)
        half = 2 * meeting.rank // meeting.world_size
        return found | {key: f"{found[key]} {half}" for key in ("node", "machine", "directory")}

    launch.DaemonLaunch.describe = describe
