"""Finds the GPUs that the user allows for SEQSYNC_SPLIT=single, and shows the script one of them.

The allowed GPUs are those of the latest list in CUDA_VISIBLE_DEVICES, whether the command, a
launcher or the script has set it. But to name one GPU of that list only chooses the script's own.
"""

from __future__ import annotations

import ctypes
import os
import re

VISIBLE = "CUDA_VISIBLE_DEVICES"
_ALLOWED = "_SEQSYNC_GPUS"  # is inherited by the child of a launcher
_ALL = "all"


def confine() -> None:
    """Shows the script one GPU. With more, Trainer would multiply its batch by their number."""
    visible = os.environ.get(VISIBLE)
    if _ALLOWED not in os.environ:
        os.environ[_ALLOWED] = _ALL if visible is None else visible
        os.environ[VISIBLE] = _first_allowed()
    elif visible is not None and visible != _first_allowed():
        note_list(visible)


def show_all(environment: dict[str, str]) -> None:
    """Undoes `confine` in the `environment` of a child."""
    if (allowed := environment.pop(_ALLOWED, None)) == _ALL:
        environment.pop(VISIBLE, None)
    elif allowed is not None:
        environment[VISIBLE] = allowed


def has_list() -> bool:
    """Returns whether anybody but `confine` has set the variable."""
    return os.environ.get(_ALLOWED) != _ALL


def note_list(text: str) -> None:
    """Learns that the script or its launcher sets the variable to `text`."""
    hides_all = text in ("", "-1")  # as it may do for one import
    if not hides_all and text not in os.environ.get(_ALLOWED, _ALL).split(","):
        os.environ[_ALLOWED] = text


def _first_allowed() -> str:
    return os.environ[_ALLOWED].split(",")[0] if has_list() else "0"


def allowed(count: int) -> list[str]:
    """Returns the names of the allowed ones among the machine's `count` GPUs."""
    return names_in(os.environ.get(_ALLOWED, "") if has_list() else None, count)


def names_in(text: str | None, count: int) -> list[str]:
    """Reads a value of the variable as CUDA does, which stops at the first invalid entry."""
    if text is None:
        return [str(index) for index in range(count)]
    names = []
    for entry in map(str.strip, text.split(",")):
        number = re.match(r"\+?[0-9]+", entry)
        if number and int(number[0]) < count:
            names.append(str(int(number[0])))
        elif count and entry.startswith(("GPU-", "MIG-")):
            names.append(entry)
        else:
            break
    return list(dict.fromkeys(names))


def count() -> int:
    """Asks NVML, since CUDA would fix the visible GPUs, and break the script's forks."""
    try:
        nvml = ctypes.CDLL("libnvidia-ml.so.1")
    except OSError:
        return 0
    found = ctypes.c_uint()
    has_failed = nvml.nvmlInit_v2() or nvml.nvmlDeviceGetCount_v2(ctypes.byref(found))
    return 0 if has_failed else found.value
