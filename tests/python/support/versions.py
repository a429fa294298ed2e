"""The installed versions, for tests of what needs more than the oldest supported ones."""

import importlib.metadata

import pytest
from packaging.version import Version


def has(library, version):
    return Version(importlib.metadata.version(library)).release >= Version(version).release


def needs(library, version, what):
    """Skips a test on older versions."""
    return pytest.mark.skipif(not has(library, version), reason=f"{what} needs {library} {version}")


needs_fsdp = needs("torch", "2.6", "FSDP2 on CPUs")
