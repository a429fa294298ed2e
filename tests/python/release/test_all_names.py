"""Each name without an underscore that any release had is still there, with its arguments.

The names come from the sources of the releases in Git, so nobody has to list them.
"""

import ast
import importlib
import inspect
import pickle
import subprocess
from pathlib import Path

import pytest

from seqsync.torch import _released

RELEASES = "a3e76d3 5f1cce2 022cc5ab a165be47 07dc2b9a dedd0721 0887eb71 8836ae37".split()
FOLDER = "client/python/"
# These were undocumented parts of mechanisms that no longer exist, and 0.6 was released without
# them. The first two are of 0.4. With the others, 0.5 ran a loop's body once for each turn.
WITHOUT_MEANING = (
    "seqsync.integrations.collectives.Script",
    "seqsync.integrations.collectives.watch(calling_package=)",
    "seqsync.integrations.axolotl",
    "seqsync.integrations.split",
    "seqsync.integrations.trl.Counters",
)


def git(*arguments):
    return subprocess.check_output(["git", *arguments], cwd=Path(__file__).parents[3], text=True)


def definitions(body):
    for node in body:
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            yield node.name, node
        elif isinstance(node, ast.Assign | ast.AnnAssign) and node.value:
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            yield from ((x.id, node) for x in targets if isinstance(x, ast.Name))


def missing(path, body, owner):
    """Yields what `owner` lacks of the definitions in `body`."""
    for name, node in definitions(body):
        if name.startswith("_") or name in getattr(owner, "__dataclass_fields__", ()):
            continue
        value = inspect.getattr_static(owner, name, missing)
        function = getattr(value, "__func__", value)
        if value is missing:
            yield f"{path}.{name}"
        elif isinstance(node, ast.ClassDef):
            yield from missing(f"{path}.{name}", node.body, value)
        elif isinstance(node, ast.FunctionDef) and callable(function):
            present = inspect.signature(function).parameters
            old = (x.arg for x in (*node.args.args, *node.args.kwonlyargs))
            yield from (f"{path}.{name}({x}=)" for x in old if x not in present and x[0] != "_")


def missing_since(release):
    for file in git("ls-tree", "-r", "--name-only", release, f"{FOLDER}seqsync").split():
        path = file.removeprefix(FOLDER).removesuffix(".py").removesuffix("/__init__")
        path = path.replace("/", ".")
        if file.endswith(".py") and "._" not in path and not path.startswith(WITHOUT_MEANING):
            body = ast.parse(git("show", f"{release}:{file}")).body
            yield from missing(path, body, importlib.import_module(path))


def test_no_released_name_is_gone(ranks):
    (gone,) = ranks(lambda: {x for each in RELEASES for x in missing_since(each)}, workers=1)
    assert gone <= set(WITHOUT_MEANING)


def load_moved_names():
    for module, names in _released._MOVED.items():
        for name in names:
            assert callable(pickle.loads(f"cseqsync.torch.{module}\n{name}\n.".encode()))


def test_every_moved_name_can_be_unpickled(ranks):
    ranks(load_moved_names, workers=1)


def load_regrouped_names():
    for folder, _, names in _released._REGROUPED:
        for module in (f"seqsync.torch.{folder}.{name}" for name in names.split()):
            source = git("show", f"8836ae37:{FOLDER}{module.replace('.', '/')}.py")
            for name, node in definitions(ast.parse(source).body):
                if isinstance(node, ast.FunctionDef | ast.ClassDef) and not name.startswith("_"):
                    assert callable(pickle.loads(f"c{module}\n{name}\n.".encode()))


def test_the_names_in_regrouped_modules_can_be_unpickled(ranks):
    ranks(load_regrouped_names, workers=1)


def test_a_lost_name_or_argument_is_found():
    body = ast.parse("GONE = 1\ndef definitions(body, old): ...").body
    module = inspect.getmodule(definitions)
    assert list(missing("m", body, module)) == ["m.GONE", "m.definitions(old=)"]


def test_require_takes_an_oldest_version():
    import seqsync.integrations

    assert seqsync.integrations.OLDEST == {"accelerate": "1.10", "lightning": "2.5", "trl": "0.24"}
    seqsync.integrations.require("pytest", oldest="1.0")
    with pytest.raises(seqsync.UnsupportedError, match="needs pytest 999.0 or later"):
        seqsync.integrations.require("pytest", oldest="999.0")
