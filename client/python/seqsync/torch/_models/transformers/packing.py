"""Refuses packed documents that a split call would keep apart, and the plain run would not.

transformers looks for packed documents only if it has no KV cache, and a split call drops the cache
for which only the configuration asks. Attending across documents is hardly ever meant, so the
script is told to choose.
"""

from __future__ import annotations

import functools
import inspect
import re

import torch
from torch import Tensor, nn

from seqsync.errors import UnsupportedError
from seqsync.torch._internals import tree
from seqsync.torch._models.transformers.host_reads import for_host

# Only a second call would show whether the plain run has a cache, so its source must tell.
_BUILDS_CACHE = re.compile(r"[Cc]ache\w*\(")
_NOT_IN_TRAINING = re.compile(
    r"use_cache and .*not self\.training|not self\.training and use_cache"
)
_PASSES_OWN_DEFAULT = re.compile(r"config\.use_cache|@merge_with_config_d|@check_model_inputs")


def check(model: nn.Module, decoder: nn.Module, positions: Tensor | None) -> None:
    """Follows a call of `model` without its cache, whose `decoder` has looked for documents.

    transformers 5 has then found some. So a step that passes waits for the GPU only with version 4,
    and only if it has positions, a default cache and no attention mask.
    """
    if positions is None or not _has_cache_in_plain_run(model, decoder):
        return
    rows = for_host(positions)
    if rows.ndim == 3:
        rows = rows[0]  # the first axis has the positions in the text
    if (rows.diff() != 1).any():
        raise UnsupportedError(
            f"position_ids mark packed documents, which {type(model).__name__} ignores while it "
            "has a KV cache; pass use_cache=False or set it in the model's configuration to keep "
            "them apart, or pass an attention_mask of ones to attend across them"
        )


def _has_cache_in_plain_run(model: nn.Module, decoder: nn.Module) -> bool:
    decoder_class: type = type(decoder)
    source = _source_of_forward(decoder_class)
    if source and not _BUILDS_CACHE.search(source):
        return False
    if decoder.training and (_is_checkpointed(decoder) or _NOT_IN_TRAINING.search(source)):
        return False
    # Trainer turns the cache off in the outer configuration, which some models pass on.
    if model.config is decoder.config or getattr(model.config, "use_cache", None) is not False:
        return True
    outer: set[type] = {
        type(x) for x in tree.modules(model) if vars(x).get("config") is model.config
    }
    return not any(_PASSES_OWN_DEFAULT.search(_source_of_forward(x)) for x in outer)


def _is_checkpointed(decoder: nn.Module) -> bool:
    """That turns the cache off. The decorators of recent versions do so only with gradients."""
    if not getattr(decoder, "gradient_checkpointing", False):
        return False
    forward = type(decoder).forward
    while not torch.is_grad_enabled() and hasattr(forward, "__wrapped__"):
        if "is_grad_enabled" in forward.__code__.co_names:
            return False
        forward = forward.__wrapped__
    return True


@functools.lru_cache(64)
def _source_of_forward(cls: type) -> str:
    """Returns it with its decorators, and with those of the methods that it overrides."""
    methods = (vars(base).get("forward") for base in cls.__mro__ if base is not nn.Module)
    try:
        return "".join(map(inspect.getsource, filter(None, methods)))
    except (OSError, TypeError):
        return ""
