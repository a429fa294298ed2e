"""Freed activations go back to the system once they are worth the page faults."""

from unittest import mock

import torch

from seqsync.torch._split.turns import heap

MIB = 1 << 20
CPU = torch.device("cpu")


def released_by_trims():
    heap.trim(CPU)
    blocks = [torch.ones(64 << 10, dtype=torch.uint8) for _ in range(2048)]  # 128 MiB
    del blocks[:-1]  # the last one keeps glibc from shrinking the heap by itself
    released = []
    for growth_bytes in heap._resident_bytes(), 64 * MIB:
        before = heap._resident_bytes()
        with mock.patch.object(heap, "_GROWTH_BYTES", growth_bytes):
            heap.trim(CPU)
        released.append(before - heap._resident_bytes())
    return released


def test_the_heap_is_trimmed_only_after_it_has_grown(ranks):
    ((after_little_growth, after_much_growth),) = ranks(released_by_trims, workers=1)
    assert after_little_growth < MIB
    assert after_much_growth > 100 * MIB
