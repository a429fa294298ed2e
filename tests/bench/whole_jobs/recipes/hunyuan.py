"""A LoRA on HunyuanVideo, with cached latents and a padded prompt.

The length is in latent frames.
"""

import torch
import torch.nn.functional as F
from diffusers import HunyuanVideoTransformer3DModel

from whole_jobs.recipes import common, video


def main():
    options = common.start(__doc__)
    double = options.layers // 3
    with common.on_gpu():
        model = HunyuanVideoTransformer3DModel(
            num_layers=double, num_single_layers=options.layers - double
        )

    def loss_of_next_batch(model, frames):
        latents = video.cached_latents(frames)
        with common.on_gpu():
            conditions = {
                "timestep": torch.rand(1) * 1000,
                "encoder_hidden_states": torch.randn(1, 256, 4096),
                "encoder_attention_mask": torch.arange(256)[None] < 40 + 17 * common.rank(),
                "pooled_projections": torch.randn(1, 768),
                "guidance": torch.full([1], 1000.0),
            }
        return F.mse_loss(model(latents, **conditions).sample.float(), latents.float())

    video.train(options, model, loss_of_next_batch)


if __name__ == "__main__":
    main()
