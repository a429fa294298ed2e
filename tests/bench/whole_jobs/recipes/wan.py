"""A LoRA on Wan 2.1 14B, with its VAE and UMT5-XXL on the GPU. The length is in latent frames.

Each rank encodes one clip and its prompt, and uses them, or the first frames, in all steps.
"""

import functools

import torch
import torch.nn.functional as F
from diffusers import AutoencoderKLWan, WanTransformer3DModel
from transformers import UMT5Config, UMT5EncoderModel

from whole_jobs.recipes import common, video

UMT5 = {"vocab_size": 256384, "d_model": 4096, "d_ff": 10240, "num_heads": 64, "num_layers": 24}


def main():
    options = common.start(__doc__)
    with common.on_gpu():
        model = WanTransformer3DModel(num_layers=options.layers)
        vae = AutoencoderKLWan().requires_grad_(False).eval()
        text_encoder = UMT5EncoderModel(UMT5Config(**UMT5)).requires_grad_(False).eval()

    @functools.cache
    def encoded():
        with common.on_gpu():
            clip = torch.randn(1, 3, 4 * options.length - 3, video.HEIGHT, video.WIDTH)
            prompt = torch.randint(1000, (1, 512))
        with torch.no_grad():
            latents = vae.encode(clip).latent_dist.sample()
            text = text_encoder(prompt).last_hidden_state
        del clip
        common.log.end_phase("encode")
        return latents, text

    def loss_of_next_batch(model, frames):
        latents, text = encoded()
        latents = latents[:, :, :frames]
        noise = torch.randn_like(latents)
        sigma = torch.rand(1, device=latents.device)
        noisy = ((1 - sigma) * latents + sigma * noise).to(latents.dtype)
        prediction = model(noisy, sigma * 1000, text).sample
        return F.mse_loss(prediction.float(), (noise - latents).float())

    video.train(options, model, loss_of_next_batch)


if __name__ == "__main__":
    main()
