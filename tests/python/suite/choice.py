"""Chooses and orders the costly tests of a run: those of the changed folders, and then a share."""

import os
import time
from pathlib import Path

import pytest

from suite import shares

PACKAGE = "client/python/seqsync/"
TESTS = "tests/python/"
_VARIABLE = "_split/ turns/ gpu/test_turns combinations/"
_WRAPPERS = "_split/test_loops _split/test_wrappers _split/test_fsdp1 _split/test_sums"
# The beginning of a path in the package, and of the paths of its tests. The first match counts.
TESTS_OF = {
    "torch/_split/backward/": f"{_WRAPPERS} {_VARIABLE}",
    "torch/_split/": _VARIABLE,
    "torch/_sharded/operand_log": f"_split/test_noise {_VARIABLE}",
    "torch/_sharded/interop/": "_sharded/test_ _models/test_any_model turns/test_own_kernels",
    "torch/_sharded/offloading/": "_sharded/test_ _models/test_offloading",
    "torch/_sharded/kernels/": "_sharded/kernels/",
    "torch/_sharded/compiled/": "_sharded/test_ _models/test_compile _models/test_tiles",
    "torch/_sharded/": "_sharded/test_ _models/test_any_model",
    "torch/_samples/": "_sharded/kernels/",
    "torch/_models/batch_loop/": _VARIABLE,
    "torch/_models/sending/": f"{_VARIABLE} _models/test_separate",
    "torch/_models/": "_models/ release/",
    "torch/_core/": "_core/ gpu/",
    "torch/_transport/": "_transport/ gpu/",
    "torch/_kernels/": "_kernels/ gpu/",
    "torch/_plan/": "_plan/",
    "torch/_elastic/": "_elastic/ restarting/",
    "torch/_internals/": "test_private_names _models/test_compile _split/test_fsdp1",
    "torch/": "test_backend release/",
    "integrations/split/": "turns/ _split/test_wrappers",
    "integrations/": "test_integrations test_framework test_trainer test_variable test_zero_3",
    "compare/": "compare/",
    "_patch": f"{_VARIABLE} _models/ compare/",
    "_graphs": f"{_VARIABLE} _models/ compare/",
    "_packages": f"{_VARIABLE} _models/",
    "_startup": "turns/ test_variable",
    "_extensions": "turns/test_own_kernels _split/test_large_outputs",
    "": "test_",
}


def tests_of(path):
    """The beginnings of the names of the tests that belong to a changed file."""
    if path.startswith(PACKAGE):
        tests = next(x for start, x in TESTS_OF.items() if path.startswith(PACKAGE + start))
        return [TESTS + each for each in tests.split()]
    if path.startswith(f"{TESTS}mock_gpu/"):
        return [f"{TESTS}gpu/"]
    if path.startswith("tests/bench/"):
        return [f"{TESTS}benchmarks/"]
    folder, _, name = path.rpartition("/")
    is_shared_by_folder = folder.startswith(TESTS) and not name.startswith("test_")
    return [f"{folder}/" if is_shared_by_folder else path]


def changed_tests():
    """deploy/test names a file with the changed paths."""
    file = os.environ.get("SEQSYNC_TEST_CHANGES")
    paths = Path(file).read_text().splitlines() if file else []
    return tuple({start for path in paths for start in tests_of(path)})


def chosen_shares():
    """deploy/test always chooses. Without a choice, pytest runs whatever it is given."""
    words = os.environ.get("SEQSYNC_TEST_SHARE", "").split()
    if not words or os.environ.get("SEQSYNC_TEST_THOROUGH") == "1":
        return set(shares.SHARES)
    if unknown := set(words) - set(map(str, shares.SHARES)):
        raise pytest.UsageError(f"SEQSYNC_TEST_SHARE: there is no share {min(unknown)}")
    return set(map(int, words))


def name_of(item):
    """The node id, without the group that xdist appends to it."""
    return f"{os.path.relpath(item.path, shares.TOP)}::{item.name}"


def in_order(names, changed, wanted):
    """The costly tests to run. Time may run out, so the changed folders come first. Within them,
    the order is: files that are named for the change, the share, and the cheapest."""
    files = tuple(start for start in changed if not start.endswith("/"))
    order = {}
    for name in names:
        is_changed = name.startswith(changed)
        is_in_share = not shares.shares_of(name).isdisjoint(wanted)
        if is_changed or is_in_share:
            seconds = shares.times().get(name, 0)
            order[name] = not is_changed, not name.startswith(files), not is_in_share, seconds
    return sorted(order, key=order.get)


def select(config, items):
    """Marks the recorded tests as thorough, and removes the thorough ones that are not chosen."""
    for item in items:
        if name_of(item) in shares.times():
            item.add_marker(pytest.mark.thorough)
    costly = [name_of(x) for x in items if x.get_closest_marker("thorough")]
    changed = changed_tests()
    positions = {x: i for i, x in enumerate(in_order(costly, changed, chosen_shares()))}
    left_out = set(costly) - positions.keys()
    config.hook.pytest_deselected(items=[x for x in items if name_of(x) in left_out])
    items[:] = [x for x in items if name_of(x) not in left_out]
    if changed:
        items.sort(key=lambda item: positions.get(name_of(item), -1))


def is_out_of_time():
    return time.time() > float(os.environ.get("SEQSYNC_TEST_DEADLINE") or "inf")
