"""Every dtype of PyTorch through every collective. test_gpu.py runs these cases on CUDA too."""

import pytest
import torch
from support.core.dtypes import (
    checksums_of_every_dtype,
    every_dtype,
)
from support.wrapped_tensors import Opaque, Quantized

from seqsync.torch._transport.memory import checksums


@pytest.mark.parametrize("nodes", [1, 2])
def test_transports_move_the_bits_of_every_dtype(ranks, nodes):
    ranks(every_dtype, nodes=nodes)


class Tagged(torch.Tensor):
    pass


@pytest.mark.filterwarnings("ignore")
def test_checksums_cover_every_kind_of_tensor():
    checksums_of_every_dtype()
    kinds = [
        Quantized.of,
        Opaque.of,
        lambda x: x.as_subclass(Tagged),
        lambda x: x.to_sparse(),
        lambda x: x.to_sparse_csr(),
        lambda x: x.to_sparse_csc(),
        lambda x: x.to_sparse_bsr((2, 2)),
        lambda x: torch.nested.nested_tensor([x[:1], x[1:]]),
        lambda x: torch.nested.nested_tensor([x[:1], x[1:]], layout=torch.jagged),
        lambda x: torch.quantize_per_tensor(x, float(x.max()) / 16, 0, torch.qint8),
    ]
    x = torch.arange(16.0).view(4, 4)
    for number, kind in enumerate(kinds):
        # Doubling changes only the scale of a quantized tensor, and flipping only its integers.
        first, again, *others = checksums([kind(y) for y in (x, x.clone(), 2 * x, x.flip(1))])
        assert first == again and first not in others, number
    assert checksums([x.to("meta"), x[:0]]) == [0, 0]
