"""Lightning fine-tunes XLS-R 300M with CTC and dropout under DDP. The length is in seconds."""

import lightning
import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader
from transformers import Wav2Vec2Config, Wav2Vec2ForCTC

from whole_jobs.recipes import common

SAMPLE_RATE = 16000
LABELS = 20  # few, so that CTC's table of frames times labels hides nothing
SIZES = {
    "hidden_size": 1024,
    "intermediate_size": 4096,
    "num_attention_heads": 16,
    "layerdrop": 0.0,
    "feat_extract_norm": "layer",
    "do_stable_layer_norm": True,
    "conv_bias": True,
}


class Observed(lightning.LightningModule):
    """Reports its phases. A subclass has a `model`, and the method `loss_of_next_batch`."""

    def __init__(self, options):
        super().__init__()
        self.lengths = common.own_lengths(options)
        self.validation_lengths = common.own_lengths(options, True)

    def training_step(self, *_):
        loss = self.loss_of_next_batch(self.lengths[self.global_step])
        self.log("loss", loss)
        return loss

    def validation_step(self, *_):
        loss = self.loss_of_next_batch(self.validation_lengths[self.global_step - 1])
        self.log("validation", loss, sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.AdamW(common.trainable(self), 1e-5)

    def on_fit_start(self):
        common.log.watch(self)
        common.log.end_phase("load")

    def on_train_batch_end(self, *_):
        common.log.end_phase(f"step {self.global_step}")

    def on_validation_end(self):
        common.log.end_phase("sanity" if self.trainer.sanity_checking else "validate")


class Recognizer(Observed):
    def __init__(self, options):
        super().__init__(options)
        with common.on_gpu(torch.float32):
            self.model = Wav2Vec2ForCTC(Wav2Vec2Config(num_hidden_layers=options.layers, **SIZES))
        self.model.freeze_feature_encoder()
        self.model.gradient_checkpointing_enable()

    def loss_of_next_batch(self, seconds):
        audio = torch.randn(1, seconds * SAMPLE_RATE, device=self.device)
        labels = torch.randint(1, 30, (1, LABELS), device=self.device)
        scores = self.model(audio).logits.float().log_softmax(-1).transpose(0, 1)
        return F.ctc_loss(scores, labels, [len(scores)], [LABELS])


def train_under_lightning(description, make_module):
    options = common.start(description)
    trainer = lightning.Trainer(
        accelerator="cuda",
        devices=common.ranks(),
        strategy="ddp",
        precision="bf16-mixed",
        max_epochs=1,
        val_check_interval=common.validation_steps(options),
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(
        make_module(options),
        DataLoader(range(common.ranks() * options.steps)),
        DataLoader(range(common.ranks())),
    )
    trainer.save_checkpoint("last.ckpt", weights_only=True)
    common.log.end_phase("save")


def main():
    train_under_lightning(__doc__, Recognizer)


if __name__ == "__main__":
    main()
