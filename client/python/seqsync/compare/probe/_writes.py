"""Asks the guard before this process changes a file, on a system where no seccomp filter does.

Python announces its own changes as audit events, also those of `shutil` and `pathlib`. `torch.save`
and safetensors write from C++ and Rust, so they are wrapped.
"""

from __future__ import annotations

import functools
import os
import sys
from types import ModuleType
from typing import Any

from seqsync import _patches
from seqsync.compare._guard import changes, questions

# The module, the function, and the name of its second parameter, which is the file
_NATIVE_WRITERS = (
    ("torch.serialization", "save", "f"),
    ("safetensors", "serialize_file", "filename"),
)


def install(socket_name: str) -> None:
    try:
        questions.ask(socket_name, [])
    except OSError:  # This process is on another node, or in another container.
        return
    events = changes.AUDIT_EVENTS  # The hook outlives this module's globals.

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if event in events and (found := changes.changes_of_event(event, arguments)):
            questions.ask(socket_name, found)

    sys.addaudithook(audit)
    for module, function, parameter in _NATIVE_WRITERS:
        _patches.after_import(module, functools.partial(_wrap, socket_name, function, parameter))


def _wrap(socket_name: str, function: str, parameter: str, module: ModuleType) -> None:
    def save(original: _patches.Function, *args: Any, **kwargs: Any) -> Any:
        file = args[1] if len(args) > 1 else kwargs.get(parameter)
        if isinstance(file, str | os.PathLike):
            questions.ask(socket_name, changes.changes_of_save(file))
        return original(*args, **kwargs)

    _patches.framework_methods(module, {function: save})
