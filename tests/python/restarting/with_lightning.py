import os

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import TorchCheckpointIO
from task import dataset, model
from torch.utils.data import DataLoader, DistributedSampler

import seqsync.torch
from seqsync.integrations.lightning import SeqSyncStrategy


class SaveThenRename(TorchCheckpointIO):
    def save_checkpoint(self, checkpoint, path, storage_options=None):
        super().save_checkpoint(checkpoint, f"{path}.part", storage_options)
        os.replace(f"{path}.part", path)


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = model

    def train_dataloader(self):
        sampler = DistributedSampler(dataset, **self.trainer.distributed_sampler_kwargs)
        sampler.set_epoch(self.current_epoch)  # the loader may start before Lightning sets it
        return DataLoader(dataset, sampler=sampler)

    def on_train_batch_start(self, batch, index):
        group = seqsync.torch.data_parallel_rank(self)
        torch.manual_seed(hash((self.current_epoch, index, group)))

    def training_step(self, batch):
        return self.model(**batch)["loss"]

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


trainer = lightning.Trainer(
    strategy=SeqSyncStrategy(cp_size=2),
    devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
    max_epochs=3,
    callbacks=[ModelCheckpoint("out", save_last=True, enable_version_counter=False)],
    plugins=[SaveThenRename()],
    logger=False,
)
trainer.fit(Module(), ckpt_path="last")
