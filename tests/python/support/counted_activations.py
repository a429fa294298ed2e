"""Whether this PyTorch lets seqsync count the activations of a call."""

import pytest

from seqsync.torch._internals import compat

counts_activations = pytest.mark.skipif(
    not compat.SHOWS_SAVED_TENSORS, reason="this PyTorch does not show saved tensors"
)
