"""Importing this gives CPU kernels to attention operators that have only CUDA ones."""

import torch
from attention_formula import QUERIES, attention
from mock_gpu import attention as device_code


def _by_name(operator, values, keywords):
    """The dispatcher leaves out the arguments that have their default."""
    parameters = operator.default._schema.arguments
    defaults = {each.name: each.default_value for each in parameters}
    return defaults | dict(zip(defaults, values, strict=False)) | keywords


def _flash_attention_forward(*values, **keywords):
    """For the packed documents of torch.nn.attention.varlen, which have no dropout."""
    arguments = _by_name(torch.ops.aten._flash_attention_forward, values, keywords)
    q = arguments["query"]
    tokens, heads, _ = q.shape
    lse = q.new_empty(heads, tokens, dtype=torch.float32)
    state = q.new_empty(2, dtype=torch.uint64)
    results = torch.empty_like(q), lse, state, state.new_empty(()), q.new_empty(0)
    device_code._flash_attention_forward(results, has_values=True, seed=0, **arguments)
    return results


def _flash_attention_backward(*values, **keywords):
    arguments = _by_name(torch.ops.aten._flash_attention_backward, values, keywords)
    results = tuple(torch.empty_like(arguments[name]) for name in ("query", "key", "value"))
    device_code._flash_attention_backward(results=results, has_values=True, seed=0, **arguments)
    return results


def _diffusers_flash_attention_3(q, k, v, softmax_scale=None, causal=False):
    QUERIES.append(q.shape)
    out, lse = attention(q, k, v, softmax_scale=softmax_scale, causal=causal)
    return out, lse.transpose(1, 2)


_aten = torch.library.Library("aten", "IMPL")
_aten.impl("_flash_attention_forward", _flash_attention_forward, "CPU")
_aten.impl("_flash_attention_backward", _flash_attention_backward, "CPU")
_diffusers = torch.library.Library("_diffusers_flash_attn_3", "IMPL")
_diffusers.impl("_flash_attn_forward", _diffusers_flash_attention_3, "CPU")
