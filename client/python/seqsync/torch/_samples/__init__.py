"""Small calls of the kernels in the table, for `python -m seqsync.torch.check` and the tests."""

from __future__ import annotations

import importlib
import pkgutil

from seqsync.torch._samples.sample import SAMPLES, Sample


def all_samples() -> dict[str, Sample]:
    """Returns the samples of all files in this folder, by name. It imports no kernel library."""
    for module in pkgutil.iter_modules(__path__):
        importlib.import_module(f"{__name__}.{module.name}")
    return SAMPLES
