"""Makes a rank run out of memory."""

import contextlib
import warnings

import torch

from seqsync.torch import rank


@contextlib.contextmanager
def failing(module, fail, *ranks):
    """`module` runs out of memory on `ranks`."""
    with module.register_forward_pre_hook(fail if rank() in ranks else lambda *_: None):
        yield


SETTING = "PYTORCH_CUDA_ALLOC_CONF=expandable_segments:True"


def expand_segments():
    """Does what a library may do without the variable."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", FutureWarning)  # Its successor is missing in PyTorch 2.4.
        torch.cuda.memory._set_allocator_settings("expandable_segments:True")


def mebibytes(count):
    return torch.empty(count << 20, dtype=torch.uint8, device="cuda")


def allocate_too_much(*_):
    mebibytes(1 << 20)


def fragment(*_):
    """Leaves a small tensor in a large block, and asks for more than the rest of that block."""
    torch.cuda.empty_cache()
    mebibytes(50_000)
    return mebibytes(1000), mebibytes(60_000)
