"""Sends every dtype of PyTorch through every collective."""

import warnings

import pytest
import torch
from torch import nn

import seqsync
from seqsync.torch import Context
from seqsync.torch._plan.shapes import SUMMABLE
from seqsync.torch._transport.memory import checksums

ALL = sorted({x for x in vars(torch).values() if isinstance(x, torch.dtype)}, key=str)
WITH_SCALE = [x for x in ALL if str(x).startswith("torch.q")]  # such a tensor is more than bytes
DTYPES = [x for x in ALL if x not in WITH_SCALE]
WORDS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64, 16: torch.complex128}


def random_bytes(seed, dtype, *shape):
    """Any bits, also those of NaN. The last axis has the bytes of one element."""
    generator = torch.Generator().manual_seed(seed)
    end = 2 if dtype == torch.bool else 256
    return torch.randint(end, (*shape, dtype.itemsize), generator=generator, dtype=torch.uint8)


def typed(data, dtype, device="cpu", transposed=False):
    """A new tensor of `dtype` with the bytes `data`."""
    words = data.flatten().view(WORDS[dtype.itemsize]).view(data.shape[:-1]).to(device, copy=True)
    return (words.mT.contiguous().mT if transposed else words).view(dtype)


def assert_bytes(x, dtype, data):
    assert x.dtype == dtype and x.shape == data.shape[:-1], dtype
    words = x.view(WORDS[dtype.itemsize]).cpu().contiguous()
    assert words.flatten().view(torch.uint8).equal(data.flatten()), dtype


def moves(transport, dtype, device, transposed):
    rank, size = transport.rank, transport.size
    data = [random_bytes(r, dtype, 3 * size, 5) for r in range(size)]

    def own(rows=None):
        return typed(data[rank][:rows], dtype, device, transposed)

    transport.broadcast(x := own())
    assert_bytes(x, dtype, data[0])
    counts = [2 * r + 1 for r in range(size)]
    gathered = transport.all_gather(own(counts[rank]), counts)
    assert_bytes(gathered, dtype, torch.cat([x[:n] for x, n in zip(data, counts, strict=True)]))
    received = transport.all_to_all(own(), [3] * size, [3] * size)
    assert_bytes(received, dtype, torch.cat([x.split(3)[rank] for x in data]))


def sums(group, dtype, device):
    transport, size = group.transport, group.size
    if dtype in SUMMABLE:
        x = torch.full((size, 3), 1 + group.rank, dtype=dtype, device=device)
        total = torch.full((size, 3), size * (size + 1) // 2, dtype=dtype)
        assert transport.all_reduce(x).cpu().equal(total)
        assert transport.all_reduce(x, "max").cpu().eq(size).all()
        assert transport.reduce_scatter(x, [1] * size).cpu().equal(total[:1])
        return
    x = typed(random_bytes(0, dtype, size, 3), dtype, device, transposed=True)
    with pytest.raises(seqsync.UnsupportedError, match=f"cannot sum {dtype}"):
        transport.all_reduce(x)
    with pytest.raises(seqsync.UnsupportedError, match=f"cannot sum {dtype}"):
        transport.reduce_scatter(x, [1] * size)


def every_dtype(device="cpu"):
    warnings.simplefilter("ignore")  # some dtypes are experimental
    for choice in ("daemon", "device"):
        context = Context(nn.Module(), transport=choice)  # its session ends with it
        group = context.runtime.group
        for dtype in DTYPES:
            moves(group.transport, dtype, device, transposed=False)
            moves(group.transport, dtype, device, transposed=True)
            sums(group, dtype, device)
        quarters = torch.full((3,), 0.25 + group.rank / 2).to(torch.float8_e4m3fn).to(device)
        assert group.mean(quarters).cpu().float().tolist() == [group.size / 4] * 3
        conjugate = torch.full((2,), 1j * (1 + group.rank)).to(device).conj()
        group.transport.broadcast(conjugate)
        assert conjugate.cpu().tolist() == [-1j, -1j]
        for dtype in WITH_SCALE:
            x = torch.quantize_per_tensor(torch.ones(2, 4), 0.5, 0, dtype)
            with pytest.raises(seqsync.UnsupportedError, match="without its scale"):
                group.transport.all_gather(x, [2] * group.size)
            with pytest.raises(seqsync.UnsupportedError, match="cannot sum"):
                group.transport.all_reduce(x)


def checksums_of_every_dtype(device="cpu"):
    for dtype in DTYPES:
        data = random_bytes(0, dtype, 3, 5)
        other = data.clone()
        other[1, 2, 0] ^= 1
        tensors = [typed(data, dtype, device, transposed) for transposed in (False, True)]
        first, transposed, changed = checksums([*tensors, typed(other, dtype, device)])
        assert first == transposed != changed, dtype
