"""Every public name and argument of the first release is still there. Additions are allowed."""

import importlib
import importlib.metadata
import json
from pathlib import Path

import pytest
import torch
from release_interface import arguments, broken, broken_arguments, check_flags, describe

import seqsync.torch

RELEASE = json.loads((Path(__file__).parent / "interface.json").read_text())


@pytest.mark.parametrize("path", RELEASE["names"])
def test_names_and_arguments(path):
    module, problems = importlib.import_module(path), []
    for name, old in RELEASE["names"][path].items():
        new = describe(getattr(module, name)) if hasattr(module, name) else None
        problems += broken(f"{path}.{name}", old, new)
    assert not problems, "\n".join(problems)
    assert set(RELEASE["__all__"][path]) <= set(getattr(module, "__all__", ()))


def missing_attributes():
    instances = {"Error": seqsync.Error(""), "Context": seqsync.torch.Context(torch.nn.Module())}
    return [
        f"{cls}.{name}"
        for cls, names in RELEASE["instance attributes"].items()
        for name in names
        if not hasattr(instances[cls], name)
    ]


def test_instance_attributes(ranks):
    assert ranks(missing_attributes, workers=1) == [[]]


def test_flags_of_the_check():
    old, new = RELEASE["check flags"], check_flags()
    assert old.keys() <= new.keys()
    assert not [flag for flag, required in new.items() if required and not old.get(flag)]


def test_commands_and_extras():
    try:
        distribution = importlib.metadata.distribution("seqsync")
    except importlib.metadata.PackageNotFoundError:
        pytest.skip("seqsync is not installed")
    scripts = distribution.entry_points.select(group="console_scripts")
    assert all(callable(scripts[name].load()) for name in RELEASE["scripts"])
    assert set(RELEASE["extras"]) <= set(distribution.metadata.get_all("Provides-Extra"))


@pytest.mark.parametrize(
    "changed, problems",
    [
        (lambda a, b=1, new=0, *, other=0, c=2, **rest: 0, []),
        (lambda a=0, b=1, c=2: 0, []),
        (lambda a, b=1: 0, ["c is gone"]),
        (lambda a, new=0, b=1, *, c=2: 0, ["b has moved"]),
        (lambda a, b=3, *, c: 0, ["b had the default 1", "c had the default 2"]),
        (lambda a, *, b=1, c=2: 0, ["b was POSITIONAL_OR_KEYWORD and is KEYWORD_ONLY"]),
        (lambda a, b=1, *, c=2, new: 0, ["new is new and has no default"]),
    ],
)
def test_which_changes_of_arguments_count(changed, problems):
    old = arguments(lambda a, b=1, *, c=2: 0)
    assert list(broken_arguments(old, arguments(changed))) == problems
