"""Importing this gives CPU kernels to two attention operators that have only CUDA ones."""

import torch
from attention_formula import QUERIES, attention
from simulated_gpu import kernels as kernels  # has those that torch.nn.attention.varlen calls


def _diffusers_flash_attention_3(q, k, v, softmax_scale=None, causal=False):
    QUERIES.append(q.shape)
    out, lse = attention(q, k, v, softmax_scale=softmax_scale, causal=causal)
    return out, lse.transpose(1, 2)


_diffusers = torch.library.Library("_diffusers_flash_attn_3", "IMPL")
_diffusers.impl("_flash_attn_forward", _diffusers_flash_attention_3, "CPU")
