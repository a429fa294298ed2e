"""Gives each half of the ranks a private daemon of its own, so that a codec acts between them."""

from __future__ import annotations

from typing import Any

from seqsync._patching import after_import


def emulate_two() -> None:
    after_import("seqsync._launching.launch", _divide)


def _divide(launch: Any) -> None:
    original = launch.DaemonLaunch.describe
    check_nodes = launch.DaemonLaunch.check_nodes

    def describe(meeting: Any) -> dict[str, str]:
        found: dict[str, str] = original(meeting)
        half = 2 * meeting.rank // meeting.world_size
        return found | {key: f"{found[key]} {half}" for key in ("node", "machine", "directory")}

    def check_other_nodes(meeting: Any, count: int) -> None:
        check_nodes(meeting, count - 1)  # The second half is no stranger's node.

    launch.DaemonLaunch.describe = describe
    launch.DaemonLaunch.check_nodes = check_other_nodes
