"""Trains in one process, with a framework that replaces its old checkpoints.

saving_trainers.py trainer|lightning SEED
"""

import sys
from pathlib import Path

import torch
import yaml
from torch import nn

torch.manual_seed(int(sys.argv[2]))
FOLDER = yaml.safe_load(Path("job.yaml").read_text())["output_dir"]
SAMPLES = [{"x": x} for x in torch.randn(16, 600)]


class Net(nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


def trainer():
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(FOLDER, save_steps=2, save_total_limit=1, use_cpu=True)
    Trainer(Net(600, 600), arguments, train_dataset=SAMPLES).train()


def lightning():
    from lightning.pytorch import LightningModule, Trainer, callbacks

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net(600, 600)

        def training_step(self, batch):
            return self.net(**batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    saving = callbacks.ModelCheckpoint(FOLDER, save_last=True, enable_version_counter=False)
    batches = torch.utils.data.DataLoader(SAMPLES, 8)
    Trainer(accelerator="cpu", max_epochs=3, logger=False, callbacks=saving).fit(Module(), batches)


{"trainer": trainer, "lightning": lightning}[sys.argv[1]]()
