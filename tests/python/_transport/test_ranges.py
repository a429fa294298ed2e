"""Named ranges in torch.profiler."""

import functools
import os
from unittest import mock

import pytest
import torch
from support.parity import pair
from support.processes import until
from support.tiny_models import compare, text, tiny
from support.versions import has
from torch.profiler import ProfilerActivity, profile
from torch.utils import checkpoint

import seqsync.torch
from seqsync.torch import Context, Mask
from seqsync.torch._internals import compat

NAMES = {f"seqsync::{name}" for name in ("plan", "exchange", "attention", "wait")}


def profiled(transport):
    model, reference = pair(tiny(), transport=transport)
    options = {"use_reentrant": False}
    if has("torch", "2.5"):  # its selective checkpoints must not see the ranges
        create = checkpoint.create_selective_checkpoint_contexts
        options["context_fn"] = functools.partial(create, [torch.ops.aten.mm.default])
    model.gradient_checkpointing_enable(options)
    with mock.patch.object(compat, "profiler_range", side_effect=AssertionError):
        compare(model, reference, text(1, 64))
    with profile(activities=[ProfilerActivity.CPU]) as profiler:
        compare(model, reference, text(1, 64))
    counts = {x.key: x.count for x in profiler.key_averages() if x.key.startswith("seqsync::")}
    assert counts.keys() == NAMES
    assert counts["seqsync::attention"] == 3 * model.config.num_hidden_layers


@pytest.mark.prerelease
@pytest.mark.oldest
@pytest.mark.parametrize("transport", ["daemon", "device"])
def test_a_step_has_all_ranges_only_while_the_profiler_runs(ranks, transport):
    ranks(profiled, transport)


def late(folder):
    """Rank 0 publishes its keys only when rank 1 has begun to wait for them."""
    context, x = Context(torch.nn.Module(), placement="contiguous"), torch.randn(32, 2, 8)
    make = compat.profiler_range

    def noted(name):
        if name == "seqsync::wait":
            (folder / "waits").touch()
        return make(name)

    for is_profiled in (False, True):
        with context.step(64, Mask.causal()) as step, torch.no_grad():
            if not is_profiled or seqsync.torch.rank() == 0:
                until(lambda: not is_profiled or os.listdir(folder), "the wait")  # noqa: B023
                step.attention(x, x, x)
                continue
            with mock.patch.object(compat, "profiler_range", noted), profile() as profiler:
                step.attention(x, x, x)
            waits = [each for each in profiler.events() if each.name == "seqsync::wait"]
            assert waits and {each.cpu_parent.name for each in waits} == {"seqsync::attention"}


def test_a_wait_inside_the_kernel_has_a_range_of_its_own(ranks, tmp_path_factory):
    ranks(late, tmp_path_factory.mktemp("late"), nodes=2)
