"""Subclasses of Trainer and Lightning modules with drawn habits."""

import copy
import dataclasses
import importlib
import os
import random
from unittest import mock

import torch
import torch.distributed as dist
import transformers
from torch import nn
from torch.utils.data import DataLoader

from support.split.drawn import THRESHOLDS, draw_length
from support.split.jobs import WIDTH, Net, error
from support.split.short import threshold

HABITS = "counts", "sum before", "weight after", "queue", "teacher", "two calls", "noise"


class Habits:
    """What a step does around its calls."""

    def __init__(self, names, log):
        self.names = names
        self.log = log
        self.tokens = 0
        self.earlier = torch.zeros(WIDTH)

    def loss(self, model, teacher, x):
        scale = torch.tensor(float(x.shape[1]))
        if "counts" in self.names:
            self.tokens += x.shape[1]
            self.log.append(self.tokens)
        if "sum before" in self.names:
            dist.all_reduce(scale)
        if "noise" in self.names:
            x = x + torch.randn_like(x) * random.random()
        y = model(x)
        loss = error(y, x + self.earlier) * x.shape[1] / scale
        if "queue" in self.names:
            self.earlier = y.detach().mean((0, 1))
        if "teacher" in self.names:
            with torch.no_grad():
                target = teacher(x)
            loss = loss + error(y, target)
        if "two calls" in self.names:
            loss = loss + error(model(x.flip(1)), y)
        if "weight after" in self.names:
            largest = loss.detach().clone()
            dist.all_reduce(largest, dist.ReduceOp.MAX)
            loss = loss * loss.detach() / largest
        self.log.append(loss.item())
        return loss


@dataclasses.dataclass
class Step:
    """Its `job` has the name of a framework in place of a wrapper."""

    seed: int
    habits: list[str]
    accumulation: int
    has_own_step: bool  # it runs the backward pass itself
    has_checkpoints: bool
    threshold: str

    @classmethod
    def draw(cls, seed):
        draw = random.Random(seed)
        habits = draw.sample(HABITS, draw.randint(1, 4))
        step = draw.randint(1, 2), draw.random() < 0.5, draw.random() < 0.5
        return cls(seed, habits, *step, draw.choice(THRESHOLDS))

    def __call__(self, job):
        torch.manual_seed(0)
        net = Net(reentrant=False if self.has_checkpoints else None)
        teacher = Net().eval()
        lengths = random.Random(self.seed)
        clips = [torch.randn(draw_length(lengths), WIDTH) for _ in range(5 * dist.get_world_size())]
        job.watch(net)
        train = self.with_trainer if job.wrapper == "Trainer" else self.with_lightning
        with threshold(self.threshold):
            train(job, net, teacher, clips, Habits(self.habits, job.log))

    def with_trainer(self, job, net, teacher, clips, habits):
        class Trainer(transformers.Trainer):
            def compute_loss(self, model, inputs, return_outputs=False, **_):
                loss = habits.loss(model, self.critic, inputs["x"])
                return (loss, {}) if return_outputs else loss

        class WithOwnStep(Trainer):
            def training_step(self, model, inputs, *_):
                loss = self.compute_loss(model.train(), inputs)
                loss.backward()
                job.log.append(float(nn.utils.clip_grad_norm_(model.parameters(), 0.5)))
                return loss.detach()

        arguments = transformers.TrainingArguments(
            job.folder, use_cpu=True, report_to=[], save_strategy="no", disable_tqdm=True,
            optim="sgd", learning_rate=0.1, num_train_epochs=1, logging_steps=1, label_names=["x"],
            per_device_train_batch_size=1, per_device_eval_batch_size=1, eval_strategy="epoch",
            gradient_accumulation_steps=self.accumulation, ddp_find_unused_parameters=False,
        )  # fmt: skip
        rows = [{"x": x} for x in clips]
        kind = WithOwnStep if self.has_own_step else Trainer
        trainer = kind(net, arguments, train_dataset=rows, eval_dataset=rows[:3])
        trainer.critic = teacher
        trainer.remove_callback(transformers.PrinterCallback)
        trainer.train()
        history = trainer.state.log_history
        job.log += [x[key] for x in history for key in ("loss", "eval_loss") if key in x]

    def with_lightning(self, job, net, teacher, clips, habits):
        package, _, strategy = job.wrapper.partition(" ")
        lightning = importlib.import_module(package)
        is_manual = self.has_own_step and not strategy

        class Module(lightning.LightningModule):
            def __init__(self):
                super().__init__()
                self.net = net
                self.teacher = teacher.requires_grad_(False)
                self.average = copy.deepcopy(net).requires_grad_(False)
                self.automatic_optimization = not is_manual

            def on_before_zero_grad(self, _):
                for p, q in zip(self.average.parameters(), net.parameters(), strict=True):
                    p.data.lerp_(q.data, 0.5)

            def forward(self, x):
                y = self.net(x)
                if "counts" in habits.names:
                    self.log("size", y.detach().abs().mean(), on_epoch=True, reduce_fx="sum")
                return y

            def training_step(self, x):
                loss = habits.loss(self, self.teacher, x)
                self.log("loss", loss, on_epoch=True, sync_dist=True)
                if not is_manual:
                    return loss
                self.optimizers().zero_grad()
                self.manual_backward(loss)
                self.optimizers().step()

            def validation_step(self, x):
                self.log("validation", error(self.net(x), x), sync_dist=True)

            def configure_optimizers(self):
                return torch.optim.SGD(self.net.parameters(), 0.1)

        trainer = lightning.Trainer(
            accelerator="cpu", devices=dist.get_world_size(), strategy=strategy or "ddp",
            max_epochs=1, logger=False,
            accumulate_grad_batches=1 if is_manual else self.accumulation,
            enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
        )  # fmt: skip
        with mock.patch.dict(os.environ):  # Lightning removes WORLD_SIZE at its end
            trainer.fit(Module(), DataLoader(clips), DataLoader(clips[:3]))
        job.log += [x.item() for x in trainer.callback_metrics.values()]
