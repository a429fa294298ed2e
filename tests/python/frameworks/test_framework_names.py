"""The table in seqsync/integrations/versions.py agrees with the frameworks and with our source."""

import importlib
import importlib.util
import re
import types
from pathlib import Path

import pytest
from support.sources import FOREIGN, SOURCES

import seqsync
from seqsync import _patches
from seqsync.integrations import versions

ATTRIBUTES = [
    (library, module_name, name)
    for library, framework in versions.FRAMEWORKS.items()
    for module_name, names in framework.attributes.items()
    for name in names.split()
]


def source_of(module_name):
    """Reads it without importing the package, which takes seconds."""
    package, *parts = module_name.split(".")
    path = Path(importlib.util.find_spec(package).origin).parent.joinpath(*parts)
    return (path / "__init__.py" if path.is_dir() else path.with_suffix(".py")).read_text()


@pytest.fixture
def unchecked():
    versions.check.cache_clear()
    yield
    versions.check.cache_clear()


@pytest.mark.slow
@pytest.mark.thorough
@pytest.mark.xdist_group("frameworks")
@pytest.mark.parametrize("library", versions.FRAMEWORKS)
def test_the_newest_tested_version_is_installed_and_has_the_names(library, monkeypatch, unchecked):
    monkeypatch.setenv("DS_ACCELERATOR", "cpu")
    versions.check(library)
    assert versions.installed(library).startswith(f"{versions.FRAMEWORKS[library].newest}.")


def test_each_attribute_is_in_the_framework_and_in_our_source():
    ours = "".join(text for module, text in SOURCES.items() if module != "integrations.versions")
    for library, module_name, name in ATTRIBUTES:
        assert re.search(rf"\b{name}\b", source_of(module_name)), (library, name)
        assert re.search(rf"\b{name}\b", ours), name


def test_the_private_names_that_the_integrations_use_are_in_the_table():
    used = " ".join(names for key, names in FOREIGN.items() if key.startswith("integrations"))
    of_python = {"_exit", "_getframe"}
    assert set(used.split()) - of_python <= {name for *_, name in ATTRIBUTES}


def test_a_missing_name_is_an_error(monkeypatch, unchecked):
    monkeypatch.delattr(importlib.import_module("accelerate").Accelerator, "pad_across_processes")
    with pytest.raises(seqsync.UnsupportedError, match="has no accelerate.Accelerator.pad_across"):
        versions.check("accelerate")


def test_replacing_a_name_that_does_not_exist_is_an_error():
    with pytest.raises(seqsync.UnsupportedError, match="has no compute_loss, which seqsync must"):
        _patches.trl_loss.replace(print, of=types.SimpleNamespace())
    with pytest.raises(seqsync.UnsupportedError, match="has no prepare, which seqsync must"):
        _patches.prepare.wrap(print, of=type("Accelerator", (), {}))


def test_a_newer_version_gets_one_warning(monkeypatch, unchecked):
    monkeypatch.setattr(importlib.import_module("accelerate"), "__version__", "99.0.1")
    with pytest.warns(seqsync.SeqsyncWarning, match="accelerate 99.0.1 is newer than") as caught:
        versions.check("accelerate")
        versions.check("accelerate")
    assert len(caught) == 1
