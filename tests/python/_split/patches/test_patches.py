"""The registry has every patch of a process."""

import contextlib
import functools
import io
import os
import sys
import threading
import types
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
import torch
from support.frameworks.trl_runs import case, texts
from support.split.jobs import Job, error
from support.split.variable import set_variable

import seqsync
from seqsync import _extensions, _patches
from seqsync._patching import around, registry


def layers_of(value):
    """Yields `value` and the functions that it wraps. It runs no code of a proxy."""
    yield value
    kind = type(value)
    if kind is types.FunctionType and vars(value).get("__wrapped__", value) is not value:
        yield from layers_of(value.__wrapped__)
    elif kind in (classmethod, staticmethod, types.MethodType):
        yield from layers_of(value.__func__)
    elif kind is property:
        yield from layers_of(value.fget)
    elif issubclass(kind, functools.partial | functools.partialmethod):
        yield from layers_of(value.func)


def is_of_seqsync(value):
    if type(value) is types.FunctionType:
        home = value.__globals__.get("__name__")
    else:
        home = getattr(value if type(value) is type else type(value), "__module__", "")
    return str(home).startswith("seqsync.")


def foreign_attributes():
    """Yields the owner, its module's and class's name, and each attribute's name and value."""
    tests = str(Path(__file__).parents[3])
    classes = {}
    for name, module in sys.modules.copy().items():
        if name.startswith("seqsync") or not issubclass(type(module), types.ModuleType):
            continue
        attributes = object.__getattribute__(module, "__dict__") | {"__class__": type(module)}
        if str(attributes.get("__file__")).startswith(tests):
            continue
        for key, value in attributes.items():
            # Each module is scanned itself. Dynamo keeps its compiled graphs in globals.
            if issubclass(type(value), types.ModuleType) or key.startswith("__compiled_fn_"):
                continue
            yield module, name, "", key, value
            if issubclass(type(value), type) and not is_of_seqsync(value):
                classes[id(value)] = value
    for cls in classes.values():
        for key, value in type.__dict__["__dict__"].__get__(cls).copy().items():
            yield cls, str(getattr(cls, "__module__", "")), cls.__name__, key, value


def names(target, owner, module, class_name, name):
    if not fnmatchcase(name, target.name):
        return False
    if "*" in target.module:
        return fnmatchcase(module, target.module) and fnmatchcase(class_name, target.owner)
    return target.module in sys.modules and target.find_owner() is owner


def unregistered():
    """Returns the attributes of other libraries that have seqsync's code, but no entry."""
    targets = [x for patch in registry if patch.was_installed for x in patch.targets]
    registered = {id(_extensions.call)}  # `extension_loader` passes it to each extension
    others = {}
    for *place, value in foreign_attributes():
        if ours := list(filter(is_of_seqsync, layers_of(value))):
            if any(names(target, *place) for target in targets):
                registered.update(map(id, ours))
            else:  # it may be an imported name for a registered one
                first = ours[0].func if isinstance(ours[0], functools.partial) else ours[0]
                others[".".join(filter(None, place[1:]))] = first
    return [name for name, value in others.items() if id(value) not in registered]


def scan_once(*_):
    """Goes around seqsync, which would undo a hook's change of a variable."""
    if "UNREGISTERED" not in os.environ:
        os.environ["UNREGISTERED"] = " ".join(globals()["unregistered"]())


def train(wrapper):
    job = Job(wrapper)
    model = job.wrap()
    job.nets[0].last.register_forward_hook(scan_once)
    job.train(model, lambda x, _: error(model(x), x), steps=1)
    assert seqsync.torch.explain(job.nets[0]).split_calls


def with_ddp():
    os.environ["SEQSYNC_LOG"] = "debug"
    with contextlib.redirect_stderr(io.StringIO()) as log:
        set_variable(2)
        train("DDP")
    assert f"(during a call in turns): {_patches.ddp_forward.reason}" in log.getvalue()
    assert os.environ["UNREGISTERED"] == "", "during a pass"
    assert sum(map(is_of_seqsync, sys.meta_path)) == 1
    torch.nn.Module.cpu = around(torch.nn.Module.cpu, print)
    assert unregistered() == ["torch.nn.modules.module.Module.cpu"]


@pytest.mark.thorough
@pytest.mark.slow
def test_a_scan_finds_only_the_patch_that_is_not_registered(launch):
    launch(with_ddp)


def with_frameworks(folder):
    set_variable(2)
    threading.Thread(target=threading.Event().wait, daemon=True).start()
    for wrapper in "FSDP1", "FSDP2", "ZeRO-2", "Fabric":
        train(wrapper)
    os.environ["SEQSYNC_TILE_TOKENS"] = "8"
    case("SFT", texts)(folder)
    assert unregistered() == []


@pytest.mark.prerelease
def test_so_it_does_with_frameworks_threads_and_tiles(launch, with_deepspeed, tmp_path):
    launch(with_frameworks, tmp_path)
