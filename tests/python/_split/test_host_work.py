"""A turn keeps the host ahead of the GPU: it makes no wait, and usually has no function mode."""

import functools
import os
import traceback
import warnings

import mock_gpu
import pytest
import torch
import torch.distributed as dist
from support.gpus import join
from support.split.jobs import WIDTH, Job, Net
from support.split.variable import set_variable
from support.tiny_models import packed, text, tiny
from torch import empty as allocate
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from transformers import LlamaModel

from seqsync.torch._internals import compat

pytestmark = pytest.mark.slow

STEPS = 3


def batches():
    """Each rank has other lengths, so that the values of the wrong owner would show."""
    extra = 8 * dist.get_rank()
    full = text(1, 64 + extra)
    return {
        "no mask": full,
        "ones": full | {"attention_mask": torch.ones_like(full["input_ids"])},
        "padding": text(2, 64 + extra, left=(0, 5), right=(9 + extra, 0)),
        "positions": full | {"position_ids": torch.arange(64 + extra)[None]},
        "documents": packed(20, 30 + extra, 14),
    }


def on_gpu(batch):
    return {name: x.cuda() if torch.is_tensor(x) else x for name, x in batch.items()}


def gradients(model, batch):
    model.zero_grad()
    model(**on_gpu(batch)).loss.backward()
    return torch.cat([p.grad.flatten() for p in model.parameters()])


def waits_in_passes(run):
    """Returns the result of `run`, and the place of each wait for the GPU in a turn's passes."""
    places = []

    def note(message, *_):
        stack = traceback.extract_stack()
        in_pass = any(x.filename.endswith(("turns/forward.py", "turns/backward.py")) for x in stack)
        compares_weights = any("consistency" in x.filename for x in stack)  # in the first turn
        if "synchronizing" in str(message) and in_pass and not compares_weights:
            places.append([f"{x.filename}:{x.lineno}" for x in stack[-6:-2]])

    with warnings.catch_warnings():
        warnings.simplefilter("always")
        warnings.showwarning = note
        torch.cuda.set_sync_debug_mode("warn")
        result = run()
        torch.cuda.set_sync_debug_mode("default")
    return result, places


def plain_and_split(make, inputs):
    model = DistributedDataParallel(make().cuda())
    expected = {name: gradients(model, batch) for name, batch in inputs.items()}
    os.environ["SEQSYNC_SPLIT_ABOVE"] = "0"
    set_variable(2)
    return DistributedDataParallel(make().cuda()), expected


def check_no_waits(folder):
    join(folder)
    inputs = batches()
    model, expected = plain_and_split(lambda: tiny(use_cache=False), inputs)
    for name, batch in inputs.items():
        gradients(model, batch)
        found, places = waits_in_passes(lambda batch=batch: gradients(model, batch))
        assert not places, (name, places)
        torch.testing.assert_close(found, expected[name], rtol=1e-3, atol=1e-5)


@pytest.mark.thorough
def test_no_turn_waits_for_a_mask_or_for_positions(gpus, tmp_path):
    gpus(check_no_waits, tmp_path)


class Rewriting(nn.Module):
    """Changes the mask or the positions before transformers gets them."""

    def __init__(self):
        super().__init__()
        self.inner = tiny(use_cache=False)

    def forward(self, input_ids, labels, attention_mask=None, position_ids=None):
        if attention_mask is not None:
            attention_mask.data[:, 10:14] = 0
        elif position_ids is not None:
            position_ids[:, 40:] -= 40
        else:
            position_ids = torch.arange(input_ids.shape[1], device="cuda")[None] % 24
        return self.inner(input_ids, attention_mask, position_ids, labels=labels)


def check_rewritten_inputs(folder):
    join(folder)
    inputs = batches()
    del inputs["documents"]
    model, expected = plain_and_split(Rewriting, inputs)
    for name, batch in inputs.items():
        torch.testing.assert_close(gradients(model, batch), expected[name], rtol=1e-3, atol=1e-5)


@pytest.mark.thorough
def test_a_turn_plans_with_the_values_that_the_model_has_written(gpus, tmp_path):
    gpus(check_rewritten_inputs, tmp_path)


def check_patched_class(folder):
    original = LlamaModel.forward

    @functools.wraps(original)
    def with_documents(self, input_ids, **options):
        positions = torch.arange(input_ids.shape[1], device="cuda")[None] % 24
        return original(self, input_ids, **options | {"position_ids": positions})

    join(folder)
    LlamaModel.forward = with_documents
    batch = batches()["no mask"]
    model, expected = plain_and_split(lambda: tiny(use_cache=False), {"": batch})
    torch.testing.assert_close(gradients(model, batch), expected[""], rtol=1e-3, atol=1e-5)


@pytest.mark.thorough
def test_a_patch_of_the_class_may_pass_its_own_positions(gpus, tmp_path):
    gpus(check_patched_class, tmp_path)


class CountsModes(Net):
    def forward(self, x):
        self.modes = len(compat.function_modes())
        return super().forward(x)


def padded(x):
    return torch.cat([x, 2 * allocate(1, 3, WIDTH, device=x.device)], 1)[:, :-3]


class AllocatesLater(CountsModes):
    is_late = False

    def forward(self, x):
        y = super().forward(x)
        return padded(y) if self.is_late else y


def modes_by_model(folder):
    join(folder)
    os.environ["SEQSYNC_SPLIT_ABOVE"] = "0"
    set_variable(2)
    job = Job("DDP", "cuda")
    modes = []
    for kind in CountsModes, AllocatesLater:
        model = job.wrap(kind)
        for step in range(STEPS):
            model.module.is_late = step == STEPS - 1
            model(job.batch()).sum().backward()
        modes.append(model.module.modes)
    return modes


@pytest.mark.thorough
def test_only_a_model_that_may_allocate_has_a_function_mode(gpus, tmp_path):
    """Without that mode, the ranks' leftovers in new memory would count as a fault."""
    assert gpus(modes_by_model, tmp_path, env=mock_gpu.settings(noise=1)) == [[0, 1]] * 2
