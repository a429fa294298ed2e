"""A process in which the kernel libraries can be imported, and from which ranks are forked.

pytest's own process must not see them, because transformers would then use them in other tests.
"""

import functools
import importlib
import sys
import tempfile
from pathlib import Path

from conftest import run_ranks
from suite.server import Server
from suite.warm import PRELOAD

INSTALLED = Path(sys.prefix) / "kernel-libraries"  # by deploy/test
STAND_INS = Path(__file__).parent / "stand_ins"


def enable():
    """Lets this process import the libraries and run their kernels."""
    sys.path[:0] = [str(STAND_INS), str(INSTALLED)]
    importlib.import_module("_sharded.kernels.interpreter")
    importlib.import_module("cuda_operators")
    PRELOAD[:] = [name for name in PRELOAD if not name.startswith("transformers")]


def fork_ranks(function, *arguments, imports=(), **options):
    """Like the fixture `ranks`. The modules in `imports` are imported once, before the fork."""
    for name in imports:
        importlib.import_module(name)
    with tempfile.TemporaryDirectory() as folder:
        return run_ranks(Path(folder), function, *arguments, **options)


@functools.cache
def comparison_of(sample):
    """Forked ranks inherit it, so one run in one process serves all launches."""
    import torch

    from seqsync.torch._samples.comparison import SampleComparison

    return SampleComparison(sample, torch.device("cpu"))


def compare(sample, transport="auto", **options):
    return fork_ranks(comparison_of(sample).run_split, transport, **options)


class Libraries(Server):
    def __init__(self):
        super().__init__(enable)

    def ranks(self, function, *arguments, **options):
        return self.call(fork_ranks, function, *arguments, **options)

    def compare(self, sample, **options):
        """Returns each rank's `Outcome`."""
        return self.call(compare, sample, **options)

    def assert_split(self, sample, **options):
        """Asserts that the ranks get the numbers of one process, without gathering."""
        for outcome in self.compare(sample, **options):
            assert outcome.is_right and not outcome.gathers, outcome
