"""The losses of TRL and FlashAttention under SEQSYNC_SPLIT.

TRL's own kernels run in Triton's interpreter. FlashAttention's is a stand-in.
"""

import contextlib
import functools
import importlib
import os
import runpy
from unittest import mock

import pytest
import torch
from suite.server import Server
from support.versions import needs

from _sharded.kernels.libraries import STAND_INS, fork_ranks

pytestmark = [pytest.mark.thorough, pytest.mark.slow, needs("trl", "1.20", "its Triton kernels")]
pytestmark.append(pytest.mark.xdist_group("row losses"))

CLASSES = 192
TOKENS = 20


def interpreter():
    """Must precede the import of Triton, so this file imports TRL's tests only in functions."""
    return importlib.import_module("_sharded.kernels.interpreter").launched


def in_group(function, folder):
    from support.groups import gloo

    os.environ.update(LOCAL_RANK=os.environ["RANK"], LOCAL_WORLD_SIZE="2", DS_ACCELERATOR="cpu")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="1")  # never used
    gloo(folder)
    function(folder)


@pytest.fixture(scope="module")
def interpreted():
    """Unlike in `libraries`, transformers sees no stand-ins here."""
    imports = ["support.frameworks.trl_runs", "trl.trainer.sft_trainer"]
    with contextlib.closing(Server(interpreter)) as server:
        yield functools.partial(server.call, fork_ranks, in_group, imports=imports, workers=2)


def of_trl(logits, labels):
    from trl.kernels import selective_log_softmax_and_entropy

    picked, entropy = selective_log_softmax_and_entropy(logits[:, 1:], labels, 0.7, labels > 2)
    return -picked.mean() - entropy.square().mean()


def of_flash_attention(loss, logits, labels):
    options = {"label_smoothing": 0.1, "lse_square_scale": 0.01, "inplace_backward": True}
    losses, z_losses = loss(logits[0, 1:], labels[0], ignore_index=4, **options)
    assert not z_losses.requires_grad
    return losses.mean() * z_losses.mean()


def training(loss_of, job):
    """The loss is outside the call, and then inside."""
    from support.split.jobs import WIDTH, Net

    from seqsync.torch._split.outputs.logits.tensor import is_deferred

    class WithHead(Net):
        def __init__(self):
            super().__init__()
            self.last = torch.nn.Linear(WIDTH, CLASSES)

        def forward(self, x, labels):
            logits = super().forward(x)
            return logits, None if labels is None else loss_of(logits, labels)

    def step(_, number):
        labels = torch.arange(TOKENS - 1)[None]
        logits, loss = model(job.batch(TOKENS), labels if number else None)
        loss = loss if number else loss_of(logits, labels)
        assert is_deferred(logits) == ("SEQSYNC_SPLIT" in os.environ)
        return loss

    model = job.wrap(WithHead)
    job.train(model, step, steps=2)


def losses_on_logits(_):
    from support.split.jobs import compare

    name = "flash_attn.ops.triton.cross_entropy"
    module = runpy.run_path(f"{STAND_INS}/{name.replace('.', '/')}.py", run_name=name)
    losses = of_trl, functools.partial(of_flash_attention, module["cross_entropy_loss"])
    with (
        mock.patch("seqsync.torch._sharded.logits.head.SMALL_BYTES", 0),
        mock.patch("seqsync.torch._models.call.outputs.WHOLE_BYTES", 0),
    ):
        compare(2, [("DDP", functools.partial(training, loss)) for loss in losses])


def test_a_loss_on_logits_leaves_them_uncomputed(interpreted, tmp_path):
    interpreted(losses_on_logits, tmp_path)


def sft(folder):
    """The plain run takes TRL's route for CPUs, so the comparison also checks the kernels."""
    from support.frameworks.trl_runs import case

    def use_triton(device):
        return "SEQSYNC_SPLIT" in os.environ

    with (
        mock.patch("trl.kernels.chunked_logprob._use_triton", use_triton),
        mock.patch("trl.trainer.utils._use_triton", use_triton),
    ):
        options = {"per_device_train_batch_size": 2}
        return {"SFT": case("SFT", lambda dataset: dataset(text=[24, 9, 17, 21]), options)(folder)}


def fused_head(folder):
    from support.split.trainer_runs import compare

    lines = compare(sft, folder)
    assert interpreter().programs
    assert torch.distributed.get_rank() or any("splits" in line for line in lines)


@pytest.mark.prerelease
def test_the_default_loss_of_trl_for_gpus(interpreted, tmp_path):
    interpreted(fused_head, tmp_path)
