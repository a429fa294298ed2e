"""Decoders with short inputs, GPUs of unequal memory, and memory that the script gets back."""

import common
import mock_gpu
import torch
from common import DEVICE, Denoiser, note
from torch import nn


class Decoder(nn.Module):
    """It has no stack of layers, and makes 64 samples of each latent."""

    def __init__(self, width=8):
        super().__init__()
        layers = [nn.Conv1d(4, width, 7, padding=3)]
        for _ in range(3):
            layers += [nn.ELU(), nn.ConvTranspose1d(width, width, 8, 4, 2)]
        self.layers = nn.Sequential(*layers, nn.Conv1d(width, 1, 7, padding=3))

    def forward(self, x):
        return self.layers(x)


class Codec(nn.Module):
    def __init__(self):
        super().__init__()
        self.decoder = Decoder()

    def decode(self, latents):
        return self.decoder(latents)


def frozen(model):
    return model.to(DEVICE).eval().requires_grad_(False)


@torch.no_grad()
def own_codec():
    return {"sound": frozen(Codec()).decode(torch.randn(1, 4, 21).to(DEVICE))}


@torch.no_grad()
def codecs_of_transformers():
    """The encoder, the quantizer and the decoder each get a call."""
    import transformers

    sizes = dict(encoder_hidden_size=4, decoder_hidden_size=16, codebook_size=16, n_codebooks=2)
    dac = frozen(transformers.DacModel(transformers.DacConfig(downsampling_ratios=[2, 4], **sizes)))
    sound = torch.randn(1, 1, 1603).to(DEVICE)
    latents = dac.encode(sound).quantized_representation
    return {"latents": latents, "sound": dac.decode(latents).audio_values}


@torch.no_grad()
def frames_as_a_batch():
    from diffusers import AutoencoderKLTemporalDecoder

    blocks = dict(down_block_types=["DownEncoderBlock2D"] * 2, block_out_channels=[32, 32])
    vae = frozen(AutoencoderKLTemporalDecoder(**blocks))
    latents = vae.encode(torch.randn(3, 3, 22, 16).to(DEVICE)).latent_dist.mode()
    return {"latents": latents, "frames": vae.decode(latents, num_frames=3).sample}


@torch.no_grad()
def given_back():
    model = Denoiser()
    results = {}

    def rest(name):
        results[name] = model(common.clip())
        torch.cuda.empty_cache()
        note("has NCCL", mock_gpu.nccl_bytes() > 0)

    rest("first")
    model.blocks.cpu()
    torch.cuda.empty_cache()
    note("has NCCL", mock_gpu.nccl_bytes() > 0)
    model.blocks.cuda()
    rest("second")
    model = None
    torch.cuda.empty_cache()
    note("has NCCL", mock_gpu.nccl_bytes() > 0)
    return results


@torch.no_grad()
def small_networks():
    """Each of them is left whole, without a word."""

    class Classifier(nn.Module):
        def __init__(self, first):
            super().__init__()
            self.layers = nn.Sequential(first, *(nn.Conv2d(8, 8, 3) for _ in range(3)))
            self.layers[1].stride = 1

        def forward(self, x):
            return self.layers(x)

    images = torch.randn(2, 3, 40, 40)
    results = {"on the host": Classifier(nn.Conv2d(3, 8, 3))(images)}
    for name, first in ("plain", nn.Conv2d(3, 8, 3)), ("lazy", nn.LazyConv2d(8, 3)):
        results[name] = Classifier(first).to(DEVICE)(images.to(DEVICE))
    return results


# Without values


class WithFeedForward(common.Block):
    def __init__(self, width):
        super().__init__(width)
        self.mlp = nn.Sequential(
            nn.Linear(width, 8 * width), nn.GELU(), nn.Linear(8 * width, width)
        )

    def forward(self, x):
        x = super().forward(x)
        return x + self.mlp(x)


@torch.no_grad()
def long_clip():
    model = Denoiser(WithFeedForward, width=2048).bfloat16()
    model.text_encoder = nn.Embedding(1 << 20, 2048, device="cuda")  # 8 GiB
    for tokens in 240_000, 240_000, 50_000:
        with common.noting_error():
            model(torch.zeros(1, tokens, 8, device="cuda", dtype=torch.bfloat16))
    return {}


if __name__ == "__main__":
    common.main(globals())
