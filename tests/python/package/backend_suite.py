"""The backend tests that ship with PyTorch, set up for backend_ranks."""

import inspect
import os
import re
import unittest

import torch.distributed as dist
from torch.testing._internal.common_distributed import TEST_SKIPS, DistTestCases

import seqsync.torch.backend  # noqa: F401
from package.backend_ranks import SKIPPED

# The suite keeps some tests to backends that it knows by name. Those for CPUs run here too.
OTHER_BACKENDS = re.compile("one of .*'gloo'|Only MPI|GLOO Batch|Gloo backend supports sparse")

for feature in ("ddp", "subgroup", "plugin"):
    DistTestCases.backend_feature[feature].add("seqsync")
DistTestCases.skip_collective["sendrecv anysource"].add("seqsync")

# The decorators of the suite read these sets on import.
from torch.testing._internal.distributed import distributed_test  # noqa: E402


class Suite(distributed_test.TestDistBackend, distributed_test.DistributedTest._DistTestBase):
    pass


def describe(name):
    """The number of ranks, the reason to skip or None, and whether the test is for Gloo or MPI."""
    test = getattr(Suite, name)
    source = inspect.getsource(test)
    size = 8 if "@skip_if_small_worldsize" in source else 4
    reason = getattr(test, "__unittest_skip_why__", None)
    borrowed = bool(reason and OTHER_BACKENDS.search(reason)) and "monitored_barrier" not in source
    if re.search("@skip_if_(no|lt_x)_gpu", source):
        reason = "the test needs accelerators"
    elif borrowed:
        reason = None
    return name, size, reason, borrowed


def tests():
    return [describe(name) for name in unittest.defaultTestLoader.getTestCaseNames(Suite)]


def run(rank, size, directory, name):
    for folder in ("barrier", "test_dir", "init_dir"):
        (directory / folder).mkdir(exist_ok=True)
    os.environ.update(
        WORLD_SIZE=str(size),
        TEMP_DIR=str(directory),
        INIT_METHOD=f"file://{directory}/init_dir/store",
    )
    test = Suite(name)
    test.rank, test.file_name = rank, str(directory / "store")
    dist.init_process_group("seqsync", test.init_method, rank=rank, world_size=size)
    code = 0
    try:
        getattr(test, name)()
    except unittest.SkipTest as skip:
        print(skip)
        code = SKIPPED
    except SystemExit as end:
        print({skip.exit_code: skip.message for skip in TEST_SKIPS.values()}[end.code])
        code = SKIPPED
    test._barrier()
    dist.destroy_process_group()
    return code
