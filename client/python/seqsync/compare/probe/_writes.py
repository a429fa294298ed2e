"""Asks the guard before this process changes a file, unless it has the seccomp filter.

Python announces its own changes as audit events, also those of `shutil` and `pathlib`. `torch.save`
and safetensors write from C++ and Rust, so they are wrapped.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Any

from seqsync import _patches
from seqsync.compare._guard import changes, questions, seccomp, srun


def install(socket_name: str) -> None:
    if seccomp.is_filtered():
        return
    try:
        questions.ask(socket_name, [])
    except OSError:  # This process is on another node, or in another container.
        place = f"on {os.uname().nodename}, outside the tool's node or container"
        print(f"{srun.UNGUARDED} {place}. {srun.REMEDY}.", file=sys.stderr, flush=True)
        os._exit(1)  # Python would report an exception from a .pth file, and run the script.
    events = changes.AUDIT_EVENTS  # The hook outlives this module's globals.

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if event in events and (found := changes.changes_of_event(event, arguments)):
            questions.ask(socket_name, found)

    def save(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        file = args[1] if len(args) > 1 else kwargs.get("f", kwargs.get("filename"))
        if isinstance(file, str | os.PathLike):
            questions.ask(socket_name, changes.changes_of_save(file))
        return original(*args, **kwargs)

    _patches.audit_hook(audit)
    _patches.saves.wrap(save)
