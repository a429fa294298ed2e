"""Stand-ins for some bias objects of xformers 0.0.32."""

import itertools
import math
from types import SimpleNamespace

import torch


class LowerTriangularMask:
    def materialize(self, shape):
        return torch.full(shape, -math.inf).triu(1)

    def add_bias(self, bias):
        return LowerTriangularMaskWithTensorBias(bias)


class LowerTriangularMaskWithTensorBias(LowerTriangularMask):
    def __init__(self, bias):
        self._bias = bias

    def materialize(self, shape):
        return self._bias + super().materialize(shape)


class BlockDiagonalMask:
    def __init__(self, q_seqinfo, k_seqinfo):
        self.q_seqinfo = q_seqinfo
        self.k_seqinfo = k_seqinfo

    @classmethod
    def from_seqlens(cls, q_seqlen, kv_seqlen=None):
        sides = q_seqlen, kv_seqlen or q_seqlen
        return cls(*(SimpleNamespace(seqstart_py=[0, *itertools.accumulate(x)]) for x in sides))

    def make_causal(self):
        return BlockDiagonalCausalMask(self.q_seqinfo, self.k_seqinfo)

    def materialize(self, shape):
        assert shape[0] == 1, "the documents must be in one sample"
        sides = (torch.tensor(x.seqstart_py).diff() for x in (self.q_seqinfo, self.k_seqinfo))
        return torch.block_diag(*map(self._block, *sides)).log().expand(shape)

    def _block(self, queries, keys):
        return torch.ones(queries, keys)


class BlockDiagonalCausalMask(BlockDiagonalMask):
    def _block(self, queries, keys):
        return torch.ones(queries, keys).tril()
