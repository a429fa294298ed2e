"""Trains a drawn script in its own loop, with Trainer, or with Lightning."""

import copy
import importlib
import os
import tempfile
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

from support.split.jobs import WIDTH, error


def own_loop(script, job, loss_of):
    model = job.wrap(script.model, script.accumulation)
    optimizer = job.optimizers[model]
    for i, length in enumerate(script.lengths(job.rank, len(script.between))):
        is_first = i % script.accumulation == 0
        is_last = (i + 1) % script.accumulation == 0
        with job.no_sync(model, script.skips_sync and not is_last):
            if is_first and script.clears == "before the call":
                model.zero_grad()
            loss = loss_of(model, job.batch(length))
            if is_first and script.clears == "after the call":
                model.zero_grad()
            job.backward(loss, model)
            if is_last or job.is_zero or job.wrapper == "accelerate":
                optimizer.step()
            if is_last and script.clears == "after the step":
                model.zero_grad()


def model_and_clips(script, job):
    """A framework deals the clips to the ranks, so all ranks have the same list."""
    torch.manual_seed(0)
    net = script.model()
    clips = [torch.randn(length, WIDTH) for length in script.lengths(0, 5 * dist.get_world_size())]
    job.watch(net)
    return net, clips


def train_on(job, net, batches, loss_of, callbacks=None, **options):
    """Has Trainer run through this rank's `batches`, in their order."""
    import transformers

    class Trainer(transformers.Trainer):
        def get_train_dataloader(self):
            return torch.utils.data.DataLoader([{"x": x} for x in batches], batch_size=None)

        def compute_loss(self, model, inputs, **_):
            return loss_of(model, inputs["x"])

    with tempfile.TemporaryDirectory() as folder:
        arguments = transformers.TrainingArguments(
            folder, use_cpu=job.device.type == "cpu", report_to=[], save_strategy="no",
            disable_tqdm=True, optim="sgd", learning_rate=0.1, num_train_epochs=1,
            logging_steps=1, **{"ddp_find_unused_parameters": False} | options,
        )  # fmt: skip
        trainer = Trainer(net, arguments, callbacks=callbacks)
        trainer.remove_callback(transformers.PrinterCallback)
        trainer.train()
    job.log += [x["loss"] for x in trainer.state.log_history if "loss" in x]


def with_long_batch_at_each_position(script, job, loss_of):
    """A step with short batches follows those with a long one, which the ranks have in turn."""
    net, _ = model_and_clips(script, job)
    lengths = script.lengths_by_position(job.rank, dist.get_world_size())
    batches = list(map(job.batch, lengths))
    train_on(job, net, batches, loss_of, gradient_accumulation_steps=script.accumulation)


def with_trainer(script, job, loss_of):
    import transformers

    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, **_):
            loss = loss_of(model, inputs["x"])
            return (loss, {}) if return_outputs else loss

    class WithOwnStep(Trainer):
        def training_step(self, model, inputs, *_):
            loss = self.compute_loss(model.train(), inputs)
            loss.backward()
            job.log.append(float(nn.utils.clip_grad_norm_(model.parameters(), 0.5)))
            return loss.detach()

    net, clips = model_and_clips(script, job)
    rows = [{"x": x} for x in clips]
    with tempfile.TemporaryDirectory() as folder:
        arguments = transformers.TrainingArguments(
            folder, use_cpu=True, report_to=[], save_strategy="no", disable_tqdm=True,
            optim="sgd", learning_rate=0.1, num_train_epochs=1, logging_steps=1, label_names=["x"],
            per_device_train_batch_size=1, per_device_eval_batch_size=1, eval_strategy="epoch",
            gradient_accumulation_steps=script.accumulation, ddp_find_unused_parameters=False,
        )  # fmt: skip
        kind = WithOwnStep if script.has_own_step else Trainer
        trainer = kind(net, arguments, train_dataset=rows, eval_dataset=rows[:3])
        trainer.critic = loss_of.teacher
        trainer.remove_callback(transformers.PrinterCallback)
        trainer.train()
    history = trainer.state.log_history
    job.log += [x[key] for x in history for key in ("loss", "eval_loss") if key in x]


def with_lightning(script, job, loss_of):
    lightning = importlib.import_module(script.driver)
    net, clips = model_and_clips(script, job)

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net
            self.teacher = loss_of.teacher.requires_grad_(False)
            self.average = copy.deepcopy(net).requires_grad_(False)
            self.automatic_optimization = not script.has_own_step

        def on_before_zero_grad(self, _):
            for p, q in zip(self.average.parameters(), net.parameters(), strict=True):
                p.data.lerp_(q.data, 0.5)

        def forward(self, x, notes):
            y = self.net(x, notes)
            if "counts" in script.habits:
                self.log("size", y.detach().abs().mean(), on_epoch=True, reduce_fx="sum")
            return y

        def training_step(self, x):
            loss = loss_of(self, x)
            self.log("loss", loss, on_epoch=True, sync_dist=True)
            if not script.has_own_step:
                return loss
            self.optimizers().zero_grad()
            self.manual_backward(loss)
            self.optimizers().step()

        def validation_step(self, x):
            self.log("validation", error(self.net(x, []), x), sync_dist=True)

        def configure_optimizers(self):
            return torch.optim.SGD(self.net.parameters(), 0.1)

    trainer = lightning.Trainer(
        accelerator="cpu", devices=dist.get_world_size(), strategy="ddp", max_epochs=1,
        accumulate_grad_batches=1 if script.has_own_step else script.accumulation, logger=False,
        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    with mock.patch.dict(os.environ):  # Lightning removes WORLD_SIZE at its end
        trainer.fit(Module(), DataLoader(clips), DataLoader(clips[:3]))
    job.log += [x.item() for x in trainer.callback_metrics.values()]


FRAMEWORKS = {
    "Trainer": with_trainer,
    "Trainer by position": with_long_batch_at_each_position,
    "lightning": with_lightning,
    "pytorch_lightning": with_lightning,
}
