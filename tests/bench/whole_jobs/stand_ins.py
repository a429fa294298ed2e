"""Replaces the Triton kernels of TRL's loss, which mock GPUs cannot run.

They allocate nothing, and TRL's code around them runs as on a GPU. Their time is left out.
"""

import sys


class _Kernel:
    def __init__(self, function):
        self._function = function

    def __getitem__(self, grid):
        return self._function


def _forward(_tile, _stride, _targets, largest, total, others, *_, **__):
    """Writes statistics from which a finite loss follows."""
    largest.zero_()
    total.fill_(2)
    others.fill_(1)


def install():
    if "trl" in sys.modules:
        from trl.kernels import chunked_logprob

        chunked_logprob._forward_kernel = _Kernel(_forward)
        chunked_logprob._backward_kernel = _Kernel(lambda *_, **__: None)
