"""Llama 8B and Wan 14B at smaller widths, with the proportions of the real models."""

import tempfile
from pathlib import Path

import conftest
import torch
from diffusers import WanTransformer3DModel
from torch.nn.functional import mse_loss
from transformers import LlamaConfig, LlamaForCausalLM

RANKS = 2


def on_ranks(function, *arguments):
    """Returns the result of `function` on each of two forked ranks."""
    with tempfile.TemporaryDirectory() as folder:
        return conftest.run_ranks(Path(folder), function, *arguments, workers=RANKS)


class Llama:
    WIDTH = 4096
    LAYERS = 32
    PEAK_TARGET = 12
    MILLION_TOKENS_TARGET = 5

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

    @staticmethod
    def enable_checkpoints(model, offload):
        model.activation_checkpointing_enable(offload=offload)

    @staticmethod
    def set_checkpoint_function(model, function):
        model._set_gradient_checkpointing(True, function)

    @staticmethod
    def loss(model, tokens):
        ids = (torch.arange(tokens) % model.config.vocab_size)[None].to(model.device)
        return model(input_ids=ids, labels=ids).loss


class Wan:
    WIDTH = 5120
    LAYERS = 40
    PEAK_TARGET = 22
    MILLION_TOKENS_TARGET = None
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

    @staticmethod
    def enable_checkpoints(model, offload):
        def checkpoint_on_host(layer, *args):
            with torch.autograd.graph.save_on_cpu(pin_memory=True):
                return torch.utils.checkpoint.checkpoint(layer, *args, use_reentrant=False)

        model.enable_gradient_checkpointing(checkpoint_on_host if offload else None)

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
