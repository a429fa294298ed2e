"""The table of PyTorch's private names, against seqsync's source and the installed PyTorch."""

import ast
import contextlib
import importlib
import inspect
import re
import runpy
import warnings
from pathlib import Path
from types import FunctionType, ModuleType, SimpleNamespace
from unittest import mock

import pytest
import torch
from support.parity import assert_same_gradients, pair
from support.sources import PRIVATE, SOURCES, USE_PRIVATE_TORCH, defined
from support.tiny_models import compare, text, tiny
from support.versions import has, needs
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

import seqsync.torch
from seqsync import SeqsyncWarning
from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat, private_names, versions
from seqsync.torch._internals.private_names import (
    ESSENTIAL,
    MATCHED,
    Feature,
    exists,
    find,
    paths_of,
)
from seqsync.torch._sharded.compiled import capture
from seqsync.torch._sharded.interop import functions, traced
from seqsync.torch._split.turns import writes

FEATURES = {name: x for name, x in vars(private_names).items() if isinstance(x, Feature)}
NEWEST = versions.NEWEST_TESTED["torch"]
# Private names in these files that are not PyTorch's.
NOT_OF_PYTORCH = {
    *"_local_mapping _memory_efficient_attention _memory_efficient_attention_forward".split(),
    *("_gradient_checkpointing_func", "_preprocess_mask_arguments"),  # of transformers
    *("_model_registry", "_tracking_service"),  # of MLflow
    "_handler",  # of loguru
    *("_Environ", "_getframe"),  # of Python
    "_seqsync_fsdp1",
    *(part for name in SOURCES for part in name.split(".")),
}
# Parts of names, which the code completes or compares with a beginning or an end.
FRAGMENTS = "_global_ _hooks _raw_saved_ _saved_ _nesting _dynamo_ _has_dynamo_ _hook".split()


def listed(*tables):
    return {path for names in tables for paths in paths_of(names) for path in paths}


# The table is complete


def dotted(node, aliases):
    """The path of an expression such as `builder.TYPE_MATCH`, if it leads into PyTorch."""
    if isinstance(node, ast.Name):
        return aliases.get(node.id)
    if isinstance(node, ast.Attribute) and (owner := dotted(node.value, aliases)):
        return f"{owner}.{node.attr}"
    return None


def paths_in(tree):
    aliases = {"torch": "torch"}
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module.split(".")[0] == "torch":
            aliases |= {x.asname or x.name: f"{node.module}.{x.name}" for x in node.names}
    yield from aliases.values()
    for scope in tree.body:
        known = dict(aliases)
        for node in ast.walk(scope):
            if isinstance(node, ast.Assign | ast.AnnAssign):
                target = node.targets[0] if isinstance(node, ast.Assign) else node.target
                if isinstance(target, ast.Name) and (path := dotted(node.value, known)):
                    known[target.id] = path
        yield from filter(None, (dotted(node, known) for node in ast.walk(scope)))


def words_in(tree):
    """The names of attributes, and the words of strings other than docstrings."""
    docstrings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            yield node.attr
        elif isinstance(node, ast.Constant) and node not in docstrings:
            yield from re.findall(r"\w+", str(node.value))


def unlisted(source):
    """The private names in `source` that the table lacks."""
    tables = [MATCHED, *(names for x in FEATURES.values() for names in (x.names, x.attributes))]
    paths = {path.replace("()", "") for path in listed(*tables)}
    words = {word for path in paths for word in path.split(".")}
    words |= {*NOT_OF_PYTORCH, *FRAGMENTS}
    tree = ast.parse(source)
    words |= set(defined(tree))
    faults = {x for x in words_in(tree) if PRIVATE.fullmatch(x) and x not in words}
    for path in paths_in(tree):
        is_private = any(map(PRIVATE.fullmatch, path.split("."))) or ".experimental." in path
        is_listed = any(f"{x}.".startswith(f"{path}.") or path.startswith(f"{x}.") for x in paths)
        if is_private and not is_listed:
            faults.add(path)
    return faults


@pytest.mark.parametrize("module", [*USE_PRIVATE_TORCH, "_patches"])
def test_the_table_has_every_private_name_of_the_source(module):
    assert unlisted(SOURCES[module]) == set(), "add these to _internals/private_names.py"


@pytest.mark.parametrize(
    "source",
    [
        "torch._C.new_function()",
        "from torch.utils._pytree import tree_any",
        "from torch.utils import _pytree\nx = _pytree.tree_any",
        "def f():\n builder = torch._dynamo.guards.GuardBuilder\n builder.NONE_MATCH",
        "module._state_dict_pre_hooks",
        "getattr(x, '_grad')",
    ],
)
def test_a_name_that_is_not_in_the_table_is_found(source):
    assert unlisted(source)


def test_the_table_has_no_name_that_the_source_lacks():
    source = " ".join(SOURCES[module] for module in (*USE_PRIVATE_TORCH, "_patches"))
    tables = [MATCHED, *(names for x in FEATURES.values() for names in (x.names, x.attributes))]
    names = {path.rpartition(".")[2] for path in listed(*tables)}
    composed = {"_global_backward_pre_hooks", "_dynamo_dynamic_indices"}  # of fragments
    assert {name for name in names if name not in source} == composed


# PyTorch has the names


def has_name(path):
    """Whether the class has it, or the source of the module."""
    owner, _, name = path.rpartition(".")
    # A package may hide one of its modules behind a function of the same name.
    if not isinstance(find(owner), ModuleType | FunctionType) or owner.startswith("torch._C."):
        return exists(path)
    return bool(re.search(rf"\b{name}\b", inspect.getsource(importlib.import_module(owner))))


@needs("torch", NEWEST, "every feature")
def test_the_newest_pytorch_has_every_name():
    assert [x.missing for x in FEATURES.values() if x.missing] == []
    tables = MATCHED, *(x.attributes for x in FEATURES.values())
    entries = [paths for names in tables for paths in paths_of(names)]
    assert [paths for paths in entries if not any(map(has_name, paths))] == []


# Without a name


@contextlib.contextmanager
def hidden(path):
    """Makes a lookup of `path` raise. PyTorch's own code still finds its globals."""
    owner_path, _, name = path.removesuffix("()").rpartition(".")
    owner = find(owner_path)

    class Absent:
        def __get__(self, *args):
            raise AttributeError(name, name=name)

        def __set__(self, *args):
            pass

    if not isinstance(owner, ModuleType):
        kind = owner if isinstance(owner, type) else type(owner)
        if owner_path.endswith("_execution_engine"):  # whose class cannot be changed
            patch = mock.patch.object(torch.autograd.Variable, "_execution_engine", object())
        else:
            patch = mock.patch.object(kind, name, Absent(), create=True)
        with patch:
            yield
        return

    class Without(type(owner)):
        def __getattribute__(self, wanted):
            if wanted == name:
                raise AttributeError(name, name=name)
            return super().__getattribute__(wanted)

        def __getattr__(self, wanted):  # as that of `torch.ops.aten`
            if wanted == name or not hasattr(super(), "__getattr__"):
                raise AttributeError(wanted, name=wanted)
            return super().__getattr__(wanted)

    kind = type(owner)
    object.__setattr__(owner, "__class__", Without)
    try:
        yield
    finally:
        object.__setattr__(owner, "__class__", kind)


@contextlib.contextmanager
def imported_without(paths):
    """Yields `compat` as it is imported on a PyTorch that lacks `paths`."""
    with contextlib.ExitStack() as stack:
        for path in filter(exists, paths):
            stack.enter_context(hidden(path))
        stack.enter_context(mock.patch("seqsync.errors._issued", {}))
        for feature in FEATURES.values():
            stack.enter_context(mock.patch.dict(vars(feature)))
            vars(feature).pop("missing", None)
        with warnings.catch_warnings():
            warnings.simplefilter("error", SeqsyncWarning)
            names = runpy.run_path(compat.__file__)
        yield SimpleNamespace(**names)


def message_for(paths):
    return rf"\({re.escape(paths[0].replace('()', ''))}\).* tested with PyTorch 2\.4 to {NEWEST}"


def in_vmap(compat):
    def function(x):
        with compat.outside_transforms():
            pass
        return x

    return torch.vmap(function)(torch.ones(2))


def in_dispatch_mode(compat):
    with FlopCounterMode(display=False):
        assert compat.selective_policies() == []


# What needs each feature, given `compat`.
USES = {
    "DDP_BROADCASTS": lambda _: private_names.DDP_BROADCASTS.check(),
    "INT8_PRODUCTS": lambda _: private_names.INT8_PRODUCTS.check(),
    "PROFILER": lambda compat: compat.is_profiling(),
    "RETAIN_GRAPH": lambda compat: compat.may_retain_graph(),
    "SAVES": lambda _: writes.stopping_at_files(),
    "SELECTIVE": in_dispatch_mode,
    "STORAGE_USERS": lambda compat: compat.owns_storage(torch.ones(1)),
    "TRANSFORMS": in_vmap,
    # `train_without_optional_names` runs the callers of these.
    "CAPTURE": lambda _: private_names.CAPTURE.check(),
    "COMPILE": lambda _: private_names.COMPILE.check(),
}


def remove_each_name():
    for paths in paths_of(ESSENTIAL.names):
        with pytest.raises(UnsupportedError, match=message_for(paths)), imported_without(paths):
            pass

    for paths in paths_of(private_names.ATTENTION.names):
        with imported_without(paths) as compat:
            functions = filter(inspect.isfunction, vars(compat).values())
            (refusing,) = (x for x in functions if x.__name__ == "refuse")
            with pytest.raises(UnsupportedError, match=message_for(paths)):
                refusing()

    for paths in paths_of(private_names.NCCL.names):
        with imported_without(paths) as compat:
            with pytest.raises(UnsupportedError, match=message_for(paths)):
                compat.nccl_group(None, 0, 1, None, None)

    for name, feature in FEATURES.items():
        for paths in paths_of(feature.names) if feature.fallback else ():
            with imported_without(paths) as compat, pytest.warns(SeqsyncWarning) as caught:
                USES[name](compat)
                USES[name](compat)
            (warning,) = caught
            assert re.search(message_for(paths), str(warning.message))


@needs("torch", NEWEST, "removing each name")
def test_each_missing_name_gives_an_error_or_one_warning(ranks):
    ranks(remove_each_name, workers=1)


def test_a_missing_attribute_of_an_object_gives_an_error():
    with pytest.raises(UnsupportedError, match=r"\(object\._get_zeros_like_grad_buckets\)"):
        compat.reduced_parameters(SimpleNamespace(reducer=object()))
    with pytest.raises(AttributeError), private_names.DDP.reading():
        object().of_the_script  # noqa: B018


def _stack():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 32), nn.GELU(), nn.Linear(32, 8))


def train_without_optional_names():
    optional = (x for x in FEATURES.values() if x.fallback)
    paths = [path for x in optional for path in next(paths_of(x.names))]
    with imported_without(paths) as reduced, pytest.warns(SeqsyncWarning) as caught:
        vars(compat).update(vars(reduced))
        capture.install.cache_clear()
        model, reference = pair(tiny())
        for _ in range(2):
            compare(model, reference, text(1, 40))
        assert not traced.is_enabled
    subjects = [re.search("that (.*) needs", str(x.message))[1] for x in caught]
    needed = "CAPTURE", "PROFILER"
    assert sorted(subjects) == sorted(FEATURES[name].subject for name in needed)


def test_a_model_trains_without_the_optional_names(ranks):
    ranks(train_without_optional_names)


def compile_layers():
    model, reference = pair(tiny())
    for layer in model.model.layers:
        layer.compile(backend="eager")
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(2):
            compare(model, reference, text(1, 40))
    warned = sum("the graph breaks at each operator" in str(x.message) for x in caught)
    return bool(seqsync.torch.explain(model).compiled), warned


@pytest.mark.prerelease
def test_compiled_layers_are_split_since_2_12_and_warn_once_before(ranks):
    assert ranks(compile_layers) == [(True, 0) if has("torch", "2.12") else (False, 1)] * 2


def read_storage():
    with imported_without(["torch._C._set_storage_access_error_msg"]) as reduced:
        vars(compat).update(vars(reduced))
    functions.install.cache_clear()
    model, reference = pair(_stack())
    model[1].register_forward_hook(lambda module, _, y: setattr(module, "kept", y))
    x = torch.randn(1, 200, 8)
    for each in model, reference:
        each(x).square().mean().backward()
    assert_same_gradients(model, reference)

    sharded = model[1].kept
    plain = torch.zeros(3)
    with pytest.raises(UnsupportedError, match=r"assignment to .data .*whole\(x\)"):
        plain.data = sharded
    plain.data = torch.ones(2)
    assert plain.data.tolist() == [1, 1]
    with torch._C.DisableTorchFunction():  # as in an extension
        with pytest.raises(RuntimeError, match="data pointer"):
            sharded.data_ptr()
        with pytest.raises(RuntimeError):
            sharded.untyped_storage()[0]


@pytest.mark.oldest
def test_without_the_guard_of_cuda_builds_a_read_of_the_storage_raises(ranks):
    ranks(read_storage)


# Versions


def test_the_newest_tested_versions_are_those_of_the_constraints():
    pins = (Path(__file__).parents[1] / "constraints.txt").read_text()
    for library, version in versions.NEWEST_TESTED.items():
        pinned = re.findall(rf"^{library}==(\d+)\.(\d+)", pins, re.M)
        assert ".".join(max(pinned, key=lambda pair: [*map(int, pair)])) == version


def parallelize_with_versions(**tested):
    versions.check_version.cache_clear()
    versions.NEWEST_TESTED.update(tested)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(2):
            seqsync.torch.parallelize(tiny())
    return sorted(str(x.message).split()[0] for x in caught if "is newer than" in str(x.message))


def test_a_newer_library_gets_one_warning(ranks):
    def main():
        assert parallelize_with_versions() == []
        warned = parallelize_with_versions(torch="2.3", transformers="4.9")
        assert warned == ["torch", "transformers"]

    ranks(main, workers=1)
