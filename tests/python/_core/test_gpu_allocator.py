"""Shards that change their size, in PyTorch's caching allocator."""

import os
from unittest import mock

import mock_gpu
import pytest
import torch
from support.core.allocator import SETTING, allocate_too_much, expand_segments, failing, fragment
from torch import nn
from torch.cuda import OutOfMemoryError

import seqsync.torch
from seqsync.torch import Context, Mask
from seqsync.torch._core.gpu import allocator

WITHOUT_VALUES = mock_gpu.settings(without_values=1)


def growing_shards():
    context = Context(nn.Module())

    def step(tokens):
        """Returns whether it has emptied the cache. A token's activations take 1 MiB."""
        with mock.patch.object(torch.cuda, "empty_cache", wraps=torch.cuda.empty_cache) as empty:
            with context.step([tokens], Mask.causal()) as step:
                torch.empty(len(step.indices), 1 << 20, dtype=torch.uint8, device="cuda")
        return empty.called

    lengths = 4000, 3000, 4000, 5000, 4500, 6000
    assert [n for n in lengths if step(n)] == [5000, 6000]
    assert torch.cuda.max_memory_reserved() <= 1.05 * torch.cuda.max_memory_allocated()

    with torch.no_grad():
        assert not step(7000)
    with mock.patch.dict(os.environ, [SETTING.split("=")]):
        assert step(8000), "the allocator has read the variable long ago"
    torch.cuda.empty_cache()
    assert not step(9000), "a small cache is not worth the wait"
    expand_segments()
    assert step(10_000), "the cached segment is not expandable"
    assert not step(11_000)


def test_the_cache_is_emptied_for_the_largest_shard_so_far(gpus):
    gpus(growing_shards, env=WITHOUT_VALUES)


def out_of_memory():
    model = seqsync.torch.parallelize(nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8)).cuda())
    x = torch.ones(1, 64, 8, device="cuda")
    for cause in allocate_too_much, fragment:
        with failing(model[1], cause, 1), pytest.raises(OutOfMemoryError) as raised:
            model(x)
        message = str(raised.value)
        assert message.startswith("CUDA out of memory.")
        assert message.count(f"Set {SETTING}") == (cause is fragment), message
    assert not [name for name in os.environ if name.endswith("ALLOC_CONF")]


@pytest.mark.prerelease
def test_all_ranks_hear_of_fragmentation_only_if_there_is_some(gpus):
    gpus(out_of_memory, env=WITHOUT_VALUES)


def advice_on_fragmentation():
    on_cpu = "DefaultCPUAllocator: can't allocate memory"
    assert allocator.with_advice(on_cpu) == on_cpu
    shortage = allocator.Shortage(requested=20, capacity=80, free=10, allocated=55, cached=15)
    assert SETTING in allocator.advice(shortage)
    assert not allocator.advice(shortage._replace(requested=26))
    assert not allocator.advice(shortage._replace(allowed=70))
    expand_segments()
    torch.ones(1, device="cuda")
    assert not allocator.advice(shortage)


def test_the_error_names_no_setting_that_is_on_or_does_not_apply(gpus):
    gpus(advice_on_fragmentation)


@pytest.mark.parametrize(
    "processes, gibibytes",
    [
        ("", None),
        ("Including non-PyTorch memory, this process has 78.00 GiB memory in use. ", 0),
        ("Process 7 has 30.00 GiB memory in use. this process has 48.00 GiB memory in use. ", 30),
        ("Process 7 has 78.00 GiB memory in use. ", 0),  # as in a container
        ("Process 7 has 30.00 GiB memory in use. Process 8 has 48.00 GiB memory in use. ", 30),
    ],
)
def test_other_processes_are_read_from_the_error(processes, gibibytes):
    message = (
        "Tried to allocate 9.00 GiB. GPU 0 has a total capacity of 80.00 GiB of which 2.00 GiB is "
        f"free. {processes}Of the allocated memory 40.00 GiB is allocated by PyTorch, and "
        "1.00 GiB is reserved by PyTorch but unallocated."
    )
    found = allocator.bytes_of_other_processes(message, allocator.Shortage.of(message))
    assert found == (gibibytes and gibibytes << 30)
