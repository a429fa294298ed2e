"""A hash changes with any byte and with their order, and with nothing else."""

from unittest import mock

import mock_gpu
import pytest
import torch

from seqsync.torch._internals import compat
from seqsync.torch._transport import hashes


def changed_copies(x):
    """Sums of rows, columns or words miss each of these."""
    rows, columns = x.shape
    for first, second in (0, 1), (0, rows - 1), (rows // 2, rows // 2 + 32):
        yield x.index_copy(0, torch.tensor([first, second]), x[[second, first]])
    yield torch.cat([-x[:, :1], x[:, 1:]], 1)
    yield x.roll(1, 1)
    for row, column in (0, 0), (rows // 3, 5), (rows - 1, columns - 1):
        y = x.clone()
        y.view(torch.int16)[row, column] ^= 1
        yield y


def check(hash_of, device):
    torch.manual_seed(0)
    before, after = torch.randn(7).to(device), torch.ones(3, dtype=torch.bool).to(device)
    for rows in 70, 1301, 9000:
        x = torch.randn(rows, 256).bfloat16()
        expected = hash_of([before, x.to(device), after])
        others = [hash_of([before, y.to(device), after]) for y in changed_copies(x)]
        assert len({expected, *others}) == 1 + len(others)
        assert hash_of([before, x.to(device), ~after]) != expected

        shifted = torch.cat([x.new_zeros(1), x.flatten()]).to(device)[1:].view_as(x)
        for same in x, shifted, x.to(device).T.contiguous().T:
            assert hash_of([before, same, after]) == expected


def test_on_the_host():
    check(hashes.on_host, "cpu")


def on_a_gpu():
    device = torch.device("cuda", torch.cuda.current_device())
    sizes = {"_JOINED": 1 << 17, "_BLOCK": 1 << 20, "_REST": 1 << 16}  # for all branches
    with mock.patch.multiple(hashes, **sizes):
        check(lambda tensors: int(hashes.on_gpu(tensors, device)), device)
        tensors = [torch.randn(n, device=device) for n in (1 << 19, *[30_001] * 9, 5)]
        expected = int(hashes.on_gpu(tensors, device))
        with mock.patch.object(compat, "has_int8_products", return_value=False):
            with torch.autocast("cuda"):
                assert int(hashes.on_gpu(tensors, device)) == expected


@pytest.mark.oldest
def test_on_a_gpu(gpus):
    gpus(on_a_gpu, workers=1)


def work_for_large_weights():
    device = torch.device("cuda", torch.cuda.current_device())
    weights = [torch.empty(4096, 4096, dtype=torch.bfloat16, device=device) for _ in range(16)]
    hashes.on_gpu(weights[:1], device)
    with mock_gpu.counting() as counts:
        hashes.on_gpu(weights, device)
    assert counts["syncs"] == counts["d2h"] == counts["h2d"] == 0
    assert counts["written"] < 0.1 * sum(x.nbytes for x in weights)
    assert counts["kernels"] < 3 * len(weights)


@pytest.mark.needs_mock("counters")
def test_a_gpu_reads_each_byte_once_and_the_host_does_not_wait(gpus):
    gpus(work_for_large_weights, workers=1, env=mock_gpu.settings(without_values=1))
