"""A loop trains a CTC recognizer with the sizes of SenseVoice-Small under DDP.

It has 25,055 classes, and PyTorch's own encoder layers. The length is in seconds.
"""

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from whole_jobs.recipes import common

FEATURES = 560
WIDTH = 512
CLASSES = 25055
FRAME_MILLISECONDS = 60
LABELS = 200  # at any length, since the extrapolation needs a peak that grows linearly


class Recognizer(nn.Module):
    def __init__(self, layers):
        super().__init__()
        self.first = nn.Linear(FEATURES, WIDTH)
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, dropout=0.0, batch_first=True, norm_first=True)
            for _ in range(layers)
        )
        self.head = nn.Linear(WIDTH, CLASSES)
        self.criterion = nn.CTCLoss(zero_infinity=True)

    def forward(self, features, labels):
        """Returns the loss, and the best class of each frame for an error rate."""
        x = self.first(features)
        for layer in self.layers:
            x = checkpoint(layer, x, use_reentrant=False)
        logits = self.head(x)
        scores = logits.transpose(0, 1).log_softmax(2)
        return self.criterion(scores, labels, [len(scores)], [LABELS]), logits.argmax(2)


def loss_of_next_batch(model, seconds):
    features = torch.randn(1, 1000 * seconds // FRAME_MILLISECONDS, FEATURES, device="cuda")
    with torch.autocast("cuda", torch.bfloat16):
        loss, _ = model(features, torch.randint(1, CLASSES, (1, LABELS), device="cuda"))
    return loss


def main():
    common.train_under_ddp(__doc__, Recognizer, loss_of_next_batch)


if __name__ == "__main__":
    main()
