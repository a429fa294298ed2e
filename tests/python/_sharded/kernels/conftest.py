import contextlib

import pytest

from _sharded.kernels.libraries import Libraries


@pytest.hookimpl(tryfirst=True)  # before xdist reads the groups
def pytest_collection_modifyitems(items):
    """One worker runs all tests that need the libraries, which are slow to import."""
    for item in items:
        if "libraries" in item.fixturenames:
            item.add_marker(pytest.mark.xdist_group("libraries"))


@pytest.fixture(scope="session")
def libraries():
    with contextlib.closing(Libraries()) as process:
        yield process
