"""Training does not start if a change in transformers or accelerate has altered the loss scale."""

import os
from unittest import mock

import pytest
from accelerate import Accelerator
from support.groups import gloo
from support.tiny_models import text, tiny
from transformers import Trainer, TrainingArguments

import seqsync.torch
from seqsync.errors import UnsupportedError
from seqsync.integrations.accelerate import Groups

pytestmark = pytest.mark.oldest


def train(folder):
    os.environ.update(LOCAL_RANK=os.environ["RANK"], LOCAL_WORLD_SIZE=os.environ["WORLD_SIZE"])
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="1")  # never used
    gloo(folder)
    arguments = TrainingArguments(
        folder,
        per_device_train_batch_size=1,
        max_steps=1,
        use_cpu=True,
        save_strategy="no",
        report_to=[],
    )
    sample = {name: rows[0] for name, rows in text(1, 16).items()}
    trainer = Trainer(tiny(), arguments, train_dataset=[sample] * 2)
    seqsync.torch.parallelize(trainer, cp_size=2)
    assert trainer.train().global_step == 1

    with (
        mock.patch.dict(Trainer.compute_loss.__globals__, __name__="accelerate.loss"),  # has moved
        pytest.raises(UnsupportedError, match="the gradients by 2;"),
    ):
        trainer.train()
    with (
        mock.patch.object(Groups, "gather", Accelerator.gather),  # counts each rank's tokens
        pytest.raises(UnsupportedError, match=r"the gradients by 0\.5;"),
    ):
        trainer.train()


@pytest.mark.cases(thorough=["2"])
@pytest.mark.parametrize(
    "groups", [pytest.param(1, marks=pytest.mark.thorough), pytest.param(2, marks=pytest.mark.slow)]
)
def test_a_wrong_loss_scale_is_refused(ranks, tmp_path, groups):
    ranks(train, tmp_path, workers=2 * groups)
