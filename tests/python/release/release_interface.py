"""Describes the public interface, and finds what a later version has broken of it."""

import contextlib
import dataclasses
import importlib
import inspect
import io
import re
import sys
from unittest import mock

# Their constructors take private objects, so only seqsync can call them.
MADE_BY_SEQSYNC = ("Step", "ProcessGroup")
SPECIAL = ("__enter__", "__exit__")
POSITIONAL = ("POSITIONAL_ONLY", "POSITIONAL_OR_KEYWORD")
VARIADIC = ("VAR_POSITIONAL", "VAR_KEYWORD")


def arguments(function):
    """Each as "name KIND" or "name KIND default", in order."""
    return [
        f"{p.name} {p.kind.name}" + ("" if p.default is p.empty else f" {p.default!r}")
        for p in inspect.signature(function).parameters.values()
    ]


def _member(cls, name):
    value = inspect.getattr_static(cls, name)
    if isinstance(value, classmethod | staticmethod):
        return {"kind": "class method", "arguments": arguments(getattr(cls, name))}
    if callable(value):
        return {"kind": "method", "arguments": arguments(value)[1:]}
    return {"kind": "attribute"}


def describe(value):
    if inspect.isfunction(value):
        return {"kind": "function", "arguments": arguments(value)}
    if not inspect.isclass(value):
        return {"kind": "module" if inspect.ismodule(value) else "value"}
    ours = [base for base in value.__mro__ if base.__module__.startswith("seqsync")]
    names = {name for base in ours for name in vars(base) if name[0] != "_" or name in SPECIAL}
    members = {name: _member(value, name) for name in names}
    if dataclasses.is_dataclass(value):
        members |= {field.name: {"kind": "attribute"} for field in dataclasses.fields(value)}
    description = {
        "kind": "class",
        "bases": [base.__name__ for base in value.__mro__[1:] if base.__name__[0].isupper()],
        "members": dict(sorted(members.items())),
    }
    if value.__name__ not in MADE_BY_SEQSYNC:
        description["arguments"] = arguments(value)
    return description


def check_flags():
    """Whether each flag of `python -m seqsync.torch.check` is required."""
    main, text = importlib.import_module("seqsync.torch.check").main, io.StringIO()
    with mock.patch.object(sys, "argv", ["check", "--help"]), contextlib.redirect_stdout(text):
        with contextlib.suppress(SystemExit):
            main()
    usage = re.sub(r"\x1b\[[\d;]*m", "", text.getvalue()).partition("\n\n")[0]
    return {flag: not bracket for bracket, flag in re.findall(r"(\[?)(--[\w-]+)", usage)}


def broken_arguments(old, new):
    """The changes from `old` to `new` after which a call fails or means something else."""
    before, after = (
        {
            name: (i, kind, default)
            for i, (name, kind, *default) in enumerate(a.split(" ", 2) for a in listed)
        }
        for listed in (old, new)
    )
    for name, (position, kind, default) in before.items():
        if name not in after:
            yield f"{name} is gone"
            continue
        new_position, new_kind, new_default = after[name]
        if new_kind != kind and (kind in VARIADIC or new_kind != "POSITIONAL_OR_KEYWORD"):
            yield f"{name} was {kind} and is {new_kind}"
        elif kind in POSITIONAL and new_position != position:
            yield f"{name} has moved"
        if default and new_default != default:
            yield f"{name} had the default {default[0]}"
    for name, (_, kind, default) in after.items():
        if name not in before and kind not in VARIADIC and not default:
            yield f"{name} is new and has no default"


def broken(path, old, new):
    """What the description `new` lacks of `old`."""
    if new is None:
        yield f"{path} is gone"
    elif new["kind"] != old["kind"]:
        yield f"{path} was a {old['kind']} and is a {new['kind']}"
    else:
        if "arguments" in old:
            for problem in broken_arguments(old["arguments"], new["arguments"]):
                yield f"{path}: {problem}"
        for base in old.get("bases", ()):
            if base not in new["bases"]:
                yield f"{path} is no longer a {base}"
        for name, member in old.get("members", {}).items():
            yield from broken(f"{path}.{name}", member, new["members"].get(name))
