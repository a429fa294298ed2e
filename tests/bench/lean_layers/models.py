"""Llama 8B and Wan 14B at smaller widths, with the proportions of the real models."""

import tempfile
from pathlib import Path

import conftest
import torch
from diffusers import WanTransformer3DModel
from dry_run import models as real
from result_rows import Target
from torch.nn.functional import mse_loss
from transformers import LlamaConfig, LlamaForCausalLM

RANKS = 2


def on_ranks(function, *arguments):
    """Returns the result of `function` on each of two forked ranks, which see no GPU."""
    with tempfile.TemporaryDirectory() as folder:
        env = {"CUDA_VISIBLE_DEVICES": ""}
        return conftest.run_ranks(Path(folder), function, *arguments, workers=RANKS, env=env)


class Llama:
    REAL = real.Llama()
    WIDTH = 4096
    PEAK_TARGET = Target(12, reached=10.3)
    # By whether the allocator has expandable segments.
    # Scaled by the room, from a run that left out the 4.1 GiB of seqsync's communicator.
    MILLION_TOKENS_TARGETS = {False: Target(5, reached=5.18), True: Target(5, reached=5.57)}
    # Where the search for the tokens that fit begins, by rung.
    TOKENS = {"plain": 70e3, "checkpoints": 8e5, "host": 15e5, "tiles": 45e5, "attention": 45e5}

    @staticmethod
    def build(width, layers, head_dim):
        heads = width // head_dim
        config = LlamaConfig(
            vocab_size=128256 * width // Llama.WIDTH,
            hidden_size=width,
            intermediate_size=14336 * width // Llama.WIDTH,
            num_hidden_layers=layers,
            num_attention_heads=heads,
            num_key_value_heads=max(heads // 4, RANKS),
            max_position_embeddings=1 << 20,
            use_cache=False,
        )
        return LlamaForCausalLM(config).train()

    @staticmethod
    def layers(model):
        return model.model.layers

    enable_checkpoints = staticmethod(REAL.enable_checkpoints)

    @staticmethod
    def set_checkpoint_function(model, function):
        model._set_gradient_checkpointing(True, function)

    @staticmethod
    def loss(model, tokens):
        ids = (torch.arange(tokens) % model.config.vocab_size)[None].to(model.device)
        return model(input_ids=ids, labels=ids).loss


class Wan:
    REAL = real.Wan()
    WIDTH = 5120
    PEAK_TARGET = Target(22, reached=13.5)
    MILLION_TOKENS_TARGETS = {}
    TOKENS = {"plain": 30e3, "checkpoints": 45e4, "host": 8e5, "tiles": 23e5, "attention": 23e5}
    FRAME_SIDE = 32  # in patches of 2 x 2

    @staticmethod
    def build(width, layers, head_dim):
        return WanTransformer3DModel(
            num_attention_heads=width // head_dim,
            attention_head_dim=head_dim,
            ffn_dim=13824 * width // Wan.WIDTH,
            text_dim=width,
            num_layers=layers,
        ).train()

    @staticmethod
    def layers(model):
        return model.blocks

    enable_checkpoints = staticmethod(REAL.enable_checkpoints)

    @staticmethod
    def set_checkpoint_function(model, function):
        model.enable_gradient_checkpointing(function)

    @staticmethod
    def loss(model, tokens):
        like = {"device": model.device, "dtype": model.dtype}
        side = Wan.FRAME_SIDE
        clip = torch.randn(1, 16, tokens // side**2, 2 * side, 2 * side, **like)
        text = torch.randn(1, 64, model.config.text_dim, **like)
        timestep = torch.tensor([500]).to(model.device)
        return mse_loss(model(clip, timestep, text).sample.float(), clip.float())


MODELS = {"llama": Llama, "wan": Wan}
