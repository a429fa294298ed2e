"""Attention for the dry run. The simulated kernels check their arguments, and this counts."""

from typing import NamedTuple

import numpy as np
import torch
from simulated_gpu import kernels


class Work(NamedTuple):
    """FLOPs of the forward pass, in segments without a mask and in those with one."""

    full: int
    masked: int


calls = []  # one for each launch of an attention kernel in the simulator's trace


class Counted:
    """Stands in for `formula.Attention`."""

    def __init__(self, q, k, v, scale, dropout, seed):
        self.q, self.k, self.v = q, k, v

    def forward(self, segments, out):
        self.count(segments)
        shapes = (self.q[segment.queries].shape for segment in segments)
        return [torch.empty(heads, rows) for rows, heads, _ in shapes]

    def backward(self, segments, lses, out, grad):
        self.count(segments)
        return *map(torch.empty_like, (self.q, self.k, self.v)), None

    def count(self, segments):
        full = masked = 0
        for segment in segments:
            rows, columns = len(self.q[segment.queries]), len(self.k[segment.keys])
            first = np.clip(np.arange(rows) + segment.low, 0, columns)
            end = np.clip(np.arange(rows) + segment.high + 1, 0, columns)
            pairs = int((end - first).sum())
            if pairs == rows * columns:
                full += pairs
            else:
                masked += pairs
        of_pair = 2 * self.q.shape[-2] * (self.q.shape[-1] + self.v.shape[-1])
        calls.append(Work(full * of_pair, masked * of_pair))


def install():
    kernels.Attention = Counted
