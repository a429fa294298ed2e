"""Keeps a run from changing the Hugging Face Hub, or a remote store that it reaches by fsspec.

Neither library has a switch that leaves downloads on. A push to the Hub is skipped, since no
trainer reads it back. A trainer may read back from fsspec, so a write there raises an error.
"""

from __future__ import annotations

import functools
import inspect
import re
import sys
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from seqsync import _patches
from seqsync._patching import after_import

# Any other method of `HfApi` counts as a write. `sync_bucket` writes only through others.
_HUB_READ = re.compile(
    r"(get|list|fetch|inspect|parse|read|resolve|search|verify|wait)_.*|.*_(info|exists)"
    r"|.*download.*|auth_check|run_as_future|sync_bucket|whoami"
)
# These file systems are local, or write through another one or through `HfApi`.
_UNCHANGED_PROTOCOLS = frozenset(
    "file local memory dir zip tar blockcache filecache simplecache asyncwrapper generic hf".split()
)
_FILE_SYSTEM_WRITES = """
    copy cp_file mv pipe pipe_file put put_file rm rm_file rmdir touch
    _copy _cp_file _mv_file _pipe _pipe_file _put _put_file _rm _rm_file _rmdir _touch
""".split()


def make_read_only() -> None:
    after_import("huggingface_hub.hf_api", lambda x: _patches.hub_writes(x, _is_write, _skip))
    _patches.new_file_system.wrap(_initialize_file_system)


def _is_write(name: str) -> bool:
    return not name.startswith("_") and not _HUB_READ.fullmatch(name)


def _skip(method: Callable[..., Any], api: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Returns only what a trainer needs to go on."""
    print(f"seqsync-compare: skipped {method.__name__} of the Hugging Face Hub", file=sys.stderr)
    given = inspect.signature(method).bind(api, *args, **kwargs).arguments
    if method.__name__ == "create_repo":
        name = given["repo_id"]
        if "/" not in name:
            name = api.get_full_repo_name(name, token=given.get("token"))
        if (kind := given.get("repo_type")) not in (None, "model"):
            name = f"{kind}s/{name}"
        return sys.modules[method.__module__].RepoUrl(f"{api.endpoint}/{name}", api.endpoint)
    if given.get("run_as_future"):
        done: Future[None] = Future()
        done.set_result(None)
        return done
    return None


def _initialize_file_system(
    original: Callable[..., None], system: Any, /, *args: Any, **kwargs: Any
) -> None:
    """Sets attributes of the object, since each subclass has its own methods."""
    original(system, *args, **kwargs)
    protocols = system.protocol if isinstance(system.protocol, tuple | list) else [system.protocol]
    if not _UNCHANGED_PROTOCOLS.isdisjoint(protocols):
        return
    refuse = functools.partial(_refuse, protocols[0])
    for name in _FILE_SYSTEM_WRITES:
        if hasattr(system, name):
            setattr(system, name, refuse)
    for name in "open", "_open", "open_async":
        if hasattr(system, name):
            setattr(system, name, functools.partial(_open, getattr(system, name), refuse))


def _open(
    original: Callable[..., Any], refuse: Callable[..., None], /, *args: Any, **kwargs: Any
) -> Any:
    mode = args[1] if len(args) > 1 else kwargs.get("mode", "rb")
    return refuse() if set(mode) & set("wax+") else original(*args, **kwargs)


def _refuse(protocol: str, /, *args: Any, **kwargs: Any) -> None:
    raise PermissionError(
        f"seqsync-compare lets no run write to {protocol}://, since it could not undo that. Give "
        "the command a local output folder"
    )
