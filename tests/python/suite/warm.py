"""Does once, before the forks, what most ranks would otherwise repeat.

A forked rank pays twice for such work, since it also copies each page that it touches.
"""

import importlib
import sys
import sysconfig
import types

from seqsync import _patches

# What most ranks would import at its first use
PRELOAD = [
    "numpy.testing",
    "seqsync._startup",
    "seqsync.integrations.split.single",
    "seqsync.torch",
    "seqsync.torch._split.calls.finding",
    "seqsync.torch._split.calls.watching",
    "torch._dynamo",
    "torch.distributed.fsdp",
    "transformers.models.auto.modeling_auto",
    "transformers.models.llama.modeling_llama",
]
_LIBRARIES = sysconfig.get_path("stdlib"), sysconfig.get_path("purelib")

_searched = set()  # the names of modules
_without_aliases = set()


def in_parent():
    for name in PRELOAD:
        importlib.import_module(name)
    for name in sys.modules.keys() - _searched:
        _searched.add(name)
        module = sys.modules[name]
        if _is_of_library(module) and not _patches.aliases_in(module):
            _without_aliases.add(name)


def _is_of_library(module):
    """A test may yet give an alias to a module of its own."""
    path = vars(module).get("__file__") if type(module) is types.ModuleType else None
    return bool(path) and path.startswith(_LIBRARIES)


def in_child():
    """A script in a new process has the whole search for aliases."""
    _patches.loaded_modules = _modules_to_search
    # Each `manual_seed` formats its stack, which is deep under pytest, for each unused backend.
    for name in "torch.cuda", "torch.xpu", "torch.mtia":
        if backend := sys.modules.get(name):
            backend.traceback = types.SimpleNamespace(format_stack=list)


def _modules_to_search():
    return [sys.modules[name] for name in sys.modules.keys() - _without_aliases]
