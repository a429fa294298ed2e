"""Finds the folders that a command names, and the files that a run has written there.

A trainer writes to its working folder, or to one that its arguments or its configuration file name.
The search is for a run without the guard, and also finds the files of other processes.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections import deque
from collections.abc import Iterator, Sequence
from pathlib import Path

_CONFIGURATIONS = ".yaml", ".yml", ".json", ".toml", ".sh"
_CONFIGURATION_CHARACTERS_MAX = 1 << 16
_ENTRIES_MAX = 20_000  # that are looked at below each folder, which may hold a data set


def named_folders(command: Sequence[str]) -> list[Path]:
    """Returns those that exist now, without the working folder and its parents."""
    words = [part for argument in command for part in (argument, argument.partition("=")[2])]
    for word in list(words):
        words += _words_in_configuration(word)
    paths = [os.path.expanduser(word) for word in words]
    folders = dict.fromkeys(Path(path).resolve() for path in paths if os.path.isdir(path))
    return [folder for folder in folders if not Path.cwd().is_relative_to(folder)]


def _words_in_configuration(name: str) -> list[str]:
    if not name.lower().endswith(_CONFIGURATIONS) or not os.path.isfile(name):
        return []
    try:
        with open(name, encoding="utf-8-sig", errors="replace") as file:
            text = file.read(_CONFIGURATION_CHARACTERS_MAX)
    except OSError:
        return []
    quoted = re.findall(r"""["']([^"'\n]+)["']""", text)
    values = [value.partition(" #")[0].strip() for value in re.findall(r"[:=](.+)", text)]
    return [*quoted, *values, *re.findall(r"[\w./~-]+", text)]


def written_since(command: Sequence[str], seconds: float) -> list[Path]:
    """Returns the files that have changed since that time of the system's clock."""
    folders = [Path.cwd(), *named_folders(command)]
    return sorted({path for folder in folders for path in _changed_below(folder, seconds)})


def _changed_below(top: Path, seconds: float) -> Iterator[Path]:
    """Goes level by level, so that a large data set hides nothing beside it."""
    pending = deque([str(top)])
    seen = 0
    while pending and seen < _ENTRIES_MAX:
        with contextlib.suppress(OSError), os.scandir(pending.popleft()) as entries:
            for _, entry in zip(range(_ENTRIES_MAX // 10), entries, strict=False):
                seen += 1
                if entry.name.startswith((".", "__pycache__")):
                    continue
                if entry.is_dir(follow_symlinks=False):
                    pending.append(entry.path)
                elif entry.stat(follow_symlinks=False).st_mtime >= seconds:
                    yield Path(entry.path)


def shown(path: Path) -> str:
    return str(path.relative_to(Path.cwd()) if Path.cwd() in path.parents else path)


def listed(paths: Sequence[Path], most: int = 5) -> str:
    more = f" and {len(paths) - most} more" if len(paths) > most else ""
    return ", ".join(map(shown, paths[:most])) + more


def first_of(paths: Sequence[Path]) -> str:
    return listed(list(dict.fromkeys(paths)), most=1)
