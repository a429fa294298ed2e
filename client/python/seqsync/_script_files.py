"""Tells the script's own Python files from those of libraries, for SEQSYNC_SPLIT=single.

A helper imports libraries as usual. It never imports a file of the script, whose top-level code may
do anything, and must do it only once. So the answer depends on where a file is, and not on its
name: many scripts have a folder `datasets` or `kernels` of their own.
"""

from __future__ import annotations

import functools
import json
import os
import sys
import sysconfig
from collections.abc import Sequence
from importlib import machinery, metadata
from pathlib import Path

from seqsync import _packages

_KNOWN = _packages.UNWATCHED_GLOBALS | _packages.KNOWN_FUNCTIONS


def is_of_library(module_name: object) -> bool:
    """Returns whether a helper may import the loaded module with this name."""
    package = _packages.package_of(str(module_name))
    if package == "__main__" or package in sys.builtin_module_names:
        return package != "__main__"
    for name in str(module_name), package:  # A native submodule may have no file of its own.
        variables = getattr(sys.modules.get(name), "__dict__", {})
        file = variables.get("__file__") or next(iter(variables.get("__path__") or ()), None)
        if isinstance(file, str) and os.path.isabs(file):
            return _is_library_file(package, file)
    return False


@functools.lru_cache(maxsize=8192)
def _is_library_file(package: str, file: str) -> bool:
    if package == "seqsync" or _packages.is_installed(file):
        return True
    if Path(file).is_relative_to(sysconfig.get_path("stdlib")):
        return True
    return package in _KNOWN and any(map(Path(file).is_relative_to, _folders_of(package)))


@functools.cache
def _folders_of(package: str) -> list[str]:
    """Returns where pip has put a package with `--target` or `--editable`."""
    try:
        distribution = metadata.distribution(package)
    except metadata.PackageNotFoundError:
        return []
    origin = json.loads(distribution.read_text("direct_url.json") or "{}")
    is_editable = origin.get("dir_info", {}).get("editable")
    sources = [origin["url"].removeprefix("file://")] if is_editable else []
    return [str(distribution.locate_file(package)), *sources]


class OnlyLibraries:
    """Is the first finder of a helper's modules, and refuses the script's files."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> None:
        later = [x for x in sys.meta_path if x is not self and hasattr(x, "find_spec")]
        # A finder of seqsync would search through all finders again.
        specs = (x.find_spec(name, path) for x in later if not x.__module__.startswith("seqsync."))
        spec: machinery.ModuleSpec | None = next(filter(None, specs), None)
        if spec and spec.has_location and spec.origin:
            if not _is_library_file(_packages.package_of(name), os.path.abspath(spec.origin)):
                text = f"a helper imports no file of the script, such as {spec.origin}"
                raise ModuleNotFoundError(text, name=name)
