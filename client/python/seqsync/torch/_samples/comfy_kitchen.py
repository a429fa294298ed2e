"""Samples of comfy-kitchen, whose kernels have no backward pass."""

from __future__ import annotations

from types import ModuleType

import torch

from seqsync.torch._samples.sample import Draw, sample

_TOKENS = 12
_WIDTH = 128


@sample("comfy_kitchen")
@torch.no_grad()
def comfy_adaln(library: ModuleType, draw: Draw) -> object:
    operands = draw.tokens(2, _TOKENS, _WIDTH), draw.weight(2, 1, _WIDTH), draw.weight(2, 1, _WIDTH)
    return library.adaln(*operands), library.rms_adaln(*operands)


@sample("comfy_kitchen")
@torch.no_grad()
def comfy_rope(library: ModuleType, draw: Draw) -> object:
    q, k = (draw.tokens(2, _TOKENS, 2, _WIDTH) for _ in range(2))
    table = draw.weight(1, _TOKENS, 1, _WIDTH // 2, 2, 2, dtype=torch.float32)
    scale = draw.weight(_WIDTH)
    results = []
    for name in "rope", "rope_split_half":
        results.append(getattr(library, f"apply_{name}1")(q, table))
        results.append(getattr(library, f"rms_{name}1")(q, table, scale))
        results += getattr(library, f"apply_{name}")(q, k, table)
        results += getattr(library, f"rms_{name}")(q, k, table, scale, scale)
    return results


@sample("comfy_kitchen")
@torch.no_grad()
def comfy_float8(library: ModuleType, draw: Draw) -> object:
    scale = torch.tensor(0.5, device=draw.device)
    x = library.quantize_per_tensor_fp8(draw.tokens(2, _TOKENS, _WIDTH), scale)
    return library.dequantize_per_tensor_fp8(x, scale, draw.dtype)
