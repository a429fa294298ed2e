"""The models and batches of `host_time.py`.

By default they are so small that PyTorch's kernels do next to no arithmetic.
"""

import random

import torch
from torch import nn

VOCABULARY = 64


class Llama:
    @staticmethod
    def build(layers, width=32, mlp_width=48):
        from transformers import LlamaConfig, LlamaForCausalLM

        config = LlamaConfig(
            vocab_size=VOCABULARY,
            hidden_size=width,
            intermediate_size=mlp_width,
            num_hidden_layers=layers,
            num_attention_heads=4,
            num_key_value_heads=2,
            use_cache=False,
        )
        return LlamaForCausalLM(config)

    @staticmethod
    def layers(model):
        return model.model.layers

    @staticmethod
    def packed(lengths):
        positions = torch.cat([torch.arange(length) for length in lengths])[None]
        ids = torch.randint(VOCABULARY, positions.shape)
        return {"input_ids": ids, "labels": ids, "position_ids": positions}

    @staticmethod
    def batch(size=0):
        """Each `size` gives another length, and each call another packing."""
        short = [random.randrange(5, 15) for _ in range(2)]
        return Llama.packed([72 + size - sum(short), *short])

    @staticmethod
    def loss(output):
        return output.loss


class Wan:
    @staticmethod
    def build(layers):
        from diffusers import WanTransformer3DModel

        return WanTransformer3DModel(
            in_channels=4,
            out_channels=4,
            text_dim=20,
            freq_dim=16,
            ffn_dim=56,
            num_attention_heads=2,
            attention_head_dim=24,
            num_layers=layers,
        )

    @staticmethod
    def layers(model):
        return model.blocks

    @staticmethod
    def batch(size=0):
        """Each `size` gives another number of frames, which have 4 tokens each."""
        return {
            "hidden_states": torch.randn(1, 4, 15 + size, 4, 4),
            "encoder_hidden_states": torch.randn(1, 18, 20),
            "timestep": torch.tensor([1]),
        }

    @staticmethod
    def loss(output):
        return output.sample.square().mean()


class Convolutions:
    """The dilated convolutions of a vocoder, on 10 seconds of sound."""

    @staticmethod
    def build():
        dilated = [
            nn.Conv1d(8, 8, size, dilation=dilation, padding=dilation * (size // 2))
            for size in (3, 7)
            for dilation in (1, 3, 5)
        ]
        return nn.Sequential(nn.Conv1d(1, 8, 1), *dilated, nn.Conv1d(8, 1, 1))

    @staticmethod
    def batch():
        return {"input": torch.randn(1, 1, 240_000)}

    @staticmethod
    def loss(output):
        return output.square().mean()
