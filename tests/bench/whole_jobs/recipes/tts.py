"""A loop trains all weights of a speech synthesizer with the sizes of F5-TTS Base under DDP.

It learns the flow from noise to a mel spectrogram, given a text and a part of the spectrogram.
It has no checkpoints. The length is in seconds.
"""

import torch
import torch.nn.functional as F
from torch import nn

from whole_jobs.recipes import common

MELS = 100
FRAMES_PER_SECOND = 94
CHARACTERS = 2546
TEXT_WIDTH = 512
WIDTH = 1024
HEADS = 16


class Block(nn.Module):
    """A transformer layer whose norms and branches are scaled by the time of the flow."""

    def __init__(self):
        super().__init__()
        self.modulation = nn.Linear(WIDTH, 6 * WIDTH)
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH)
        self.out = nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(
            nn.Linear(WIDTH, 2 * WIDTH), nn.GELU("tanh"), nn.Linear(2 * WIDTH, WIDTH)
        )

    def attend(self, x):
        q, k, v = self.qkv(x).unflatten(-1, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        return self.out(F.scaled_dot_product_attention(q, k, v).transpose(1, 2).flatten(2))

    def forward(self, x, time):
        factors = self.modulation(time)[:, None].chunk(2, -1)
        for branch, of_branch in zip((self.attend, self.mlp), factors, strict=True):
            shift, scale, gate = of_branch.chunk(3, -1)
            x = x + gate * branch(F.layer_norm(x, [WIDTH]) * (1 + scale) + shift)
        return x


class Synthesizer(nn.Module):
    def __init__(self, layers):
        super().__init__()
        self.characters = nn.Embedding(CHARACTERS, TEXT_WIDTH)
        self.time = nn.Sequential(nn.Linear(1, WIDTH), nn.SiLU(), nn.Linear(WIDTH, WIDTH))
        self.first = nn.Linear(2 * MELS + TEXT_WIDTH, WIDTH)
        self.positions = nn.Conv1d(WIDTH, WIDTH, 31, padding=15, groups=16)
        self.blocks = nn.ModuleList(Block() for _ in range(layers))
        self.last = nn.Linear(WIDTH, MELS)

    def forward(self, mel, text, is_known):
        """Returns the loss on the frames that are not known."""
        noise = torch.randn_like(mel)
        time = torch.rand(len(mel), 1, device=mel.device)
        noisy = noise + time[:, None] * (mel - noise)
        x = self.first(torch.cat([noisy, mel * is_known, self.characters(text)], -1))
        x = x + F.mish(self.positions(x.mT)).mT
        time = self.time(time)
        for block in self.blocks:
            x = block(x, time)
        return ((self.last(x) - (mel - noise)) * ~is_known).square().mean()


def loss_of_next_batch(model, seconds):
    frames = seconds * FRAMES_PER_SECOND
    mel = torch.randn(1, frames, MELS, device="cuda")
    text = torch.randint(CHARACTERS, (1, frames), device="cuda")  # padded to the frames
    is_known = torch.arange(frames, device="cuda")[None, :, None] < frames // 4
    with torch.autocast("cuda", torch.bfloat16):
        return model(mel, text, is_known)


def main():
    common.train_under_ddp(__doc__, Synthesizer, loss_of_next_batch)


if __name__ == "__main__":
    main()
