"""Finds the hooks that the script has put on a model. All ranks compare them."""

from __future__ import annotations

import zlib

from torch import Tensor, nn

from seqsync.torch._compat import hooks_of
from seqsync.torch._sharded.call import SplitCall

# Their hooks are on all ranks, and need no whole gradient.
_LIBRARIES = "seqsync", "torch", "transformers", "diffusers", "accelerate", "deepspeed", "peft"


def _has_hooks(x: nn.Module | Tensor) -> bool:
    sources = (getattr(getattr(hook, "func", hook), "__module__", None) for hook in hooks_of(x))
    return any(str(source).partition(".")[0] not in _LIBRARIES for source in sources)


def note(call: SplitCall, per_rank: bool) -> None:
    """A parameter's hooks get the whole gradient if all ranks have them and one batch."""
    model = call.context.module
    hooked = {name: p for name, p in model.named_parameters() if not per_rank and _has_hooks(p)}
    mine = any(map(_has_hooks, model.modules())), zlib.crc32(repr([*hooked]).encode()), call.skips
    on_modules, digests, skips = zip(*call.group.numbers(*mine), strict=True)
    call.has_hooks, call.skips = any(on_modules), all(skips)
    call.hooked = set(map(id, hooked.values())) if len(set(digests)) == 1 else set()
