"""Modules whose code is known to treat each token alone run on plain parts.

torch.compile can then fuse them, and experts neither read padding nor move tokens.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from seqsync.torch import _compat
from seqsync.torch._models.transformers import script_code, sources
from seqsync.torch._models.wrap import Wrapping, wrap
from seqsync.torch._sharded import foreign
from seqsync.torch._sharded.call import is_bypassed, running
from seqsync.torch._sharded.functions import entered
from seqsync.torch._sharded.tensor import current, from_local, is_split, to_local

_PARTS = nn.Linear, nn.SiLU, nn.GELU, nn.ReLU
_ACTIVATIONS = nn.functional.silu, nn.functional.gelu, nn.functional.relu
_KNOWN = "LlamaMLP.forward", "LlamaRMSNorm.forward"


def _is_experts(kind: Any) -> bool:
    """Whether the class has the interface of `use_experts_implementation`."""
    return sources.home(kind.forward) == "transformers.integrations.moe"


def _is_known(kind: Any) -> bool:
    return _is_experts(kind) or any(sources.is_copy(kind.forward, "llama", name) for name in _KNOWN)


def prepare(module: nn.Module) -> None:
    if _is_known(type(module)) and "forward" not in vars(module):
        wrap(module, _on_parts)


def _is_plain(part: nn.Module) -> bool:
    is_known = type(part) in _PARTS or type(part).__module__ == "transformers.activations"
    return is_known and "forward" not in vars(part) and not _compat.hooks_of(part)


def _is_unchanged(module: nn.Module) -> bool:
    children = list(module.children())
    if not (_is_known(type(module)) and all(map(_is_plain, children))):
        return False
    functions = (value for name, value in vars(module).items() if name != "forward")
    if any(callable(each) and each not in _ACTIVATIONS for each in functions):
        return False
    return not script_code.in_forward(module, *children)


def _on_parts(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Wrapping:
    call, x = running.call, args[0] if args else None
    is_experts = _is_experts(type(module))
    if not (call and is_split(x) and is_split(current(x))) or x.ndim - 1 in x.axes or is_bypassed():
        return (yield args, kwargs)
    others = [*args[1:], *kwargs.values()]
    fits = all(isinstance(y, Tensor) and y.shape[:-1] == x.shape[:-1] for y in others)
    if not (fits and x.placement.balanced and _is_unchanged(module)):
        return (yield args, kwargs)
    if (
        _compat.has_global_hooks()
        or call.hooked
        or (x.placement.skips_padding and not x.call.is_skipping)
    ):
        return (yield args, kwargs)
    if not all(isinstance(p, nn.Parameter) for p in module.parameters()):  # as in functional_call
        return (yield args, kwargs)
    x.is_used |= torch.is_grad_enabled()
    is_empty = is_experts and not x.local.numel()  # they need a token to stay in the graph

    def part(y: Any) -> Tensor:
        local: Tensor = to_local(
            y if type(y) is type(x) else foreign.guard(call, y), x.axes, x.placement
        )
        return torch.cat([local, local.new_zeros(1, *local.shape[1:])]) if is_empty else local

    parts = tuple(map(part, args)), {name: part(y) for name, y in kwargs.items()}
    with entered(None):
        result = yield parts
    if call.in_forward:
        weights = sum(p.numel() for p in module.parameters() if p.ndim > 1)
        share = others[0].shape[-1] / getattr(module, "num_experts", 1) if others else 1
        call.flops[True] += int(2 * x.shape[:-1].numel() * weights * share)
    return from_local(call, result[:0] if is_empty else result, x.axes, x.placement)
