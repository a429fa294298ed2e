"""The models and batches of `host_time.py`.

By default they are so small that PyTorch's kernels do next to no arithmetic.
"""

import random

import torch
from torch import nn

VOCABULARY = 64


class Llama:
    @staticmethod
    def build(layers, width=32, mlp_width=48, ranks=2):
        """`width` is that for 2 ranks. The heads grow with the ranks."""
        from transformers import LlamaConfig, LlamaForCausalLM

        config = LlamaConfig(
            vocab_size=VOCABULARY,
            hidden_size=width * ranks // 2,
            intermediate_size=mlp_width,
            num_hidden_layers=layers,
            num_attention_heads=2 * ranks,
            num_key_value_heads=ranks,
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
    def sample(tokens):
        return Llama.packed([tokens])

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
    def build(layers, ranks=2):
        from diffusers import WanTransformer3DModel

        return WanTransformer3DModel(
            in_channels=4,
            out_channels=4,
            text_dim=20,
            freq_dim=16,
            ffn_dim=56,
            num_attention_heads=ranks,
            attention_head_dim=24,
            num_layers=layers,
        )

    @staticmethod
    def layers(model):
        return model.blocks

    @staticmethod
    def batch(size=0):
        """Each `size` gives another number of frames."""
        return Wan.sample(4 * (15 + size))

    @staticmethod
    def sample(tokens):
        """A frame has 4 tokens."""
        return {
            "hidden_states": torch.randn(1, 4, tokens // 4, 4, 4),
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


FAMILIES = {"llama": Llama, "wan": Wan}


class EmptyKernel:
    """Stands for each fused kernel of Inductor."""

    launches = 0

    def __init__(self, *_source, **_options):
        pass

    def __call__(self, *_buffers):
        EmptyKernel.launches += 1


def use_empty_kernels():
    from torch._inductor.async_compile import AsyncCompile

    AsyncCompile.cpp_pybinding = EmptyKernel
    torch.set_flush_denormal(True)  # uninitialized results would slow the matrix products down
