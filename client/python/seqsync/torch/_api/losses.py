"""Parts of losses that need little memory."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.errors import Error


def token_log_probs(logits: Tensor, labels: Tensor) -> Tensor:
    """Returns the log-probability of each label, as for DPO. Collective for sharded logits.

    A parallelized model computes large logits only when they are read. If nothing has read them
    yet, this function runs the head and the softmax on one block of tokens at a time, which saves
    their memory.

    Args:
        logits: A tensor of shape [..., classes]. You may first slice it along its tokens, convert
            its dtype or divide it by a temperature.
        labels: A class for each row of `logits`, or -100 to ignore it. They are not shifted.

    Returns:
        A plain tensor with the shape of `labels`, in float32 or wider. It is 0 at ignored labels.

    Raises:
        Error: The shapes do not fit.

    Example:
        model, ids = seqsync.torch.parallelize(model), next(iter(loader))["input_ids"]
        log_probs = seqsync.torch.token_log_probs(model(ids).logits[:, :-1], ids[:, 1:])
        log_probs.mean().neg().backward()
    """
    if logits.shape[:-1] != labels.shape or not logits.ndim:
        raise Error(
            f"token_log_probs needs one label for each row of the logits, but their shapes are "
            f"{tuple(labels.shape)} and {tuple(logits.shape)}; to predict each next token, pass "
            "logits[:, :-1] and labels[:, 1:]"
        )
    dtype = torch.promote_types(logits.dtype, torch.float32)
    rows = logits.to(dtype).reshape(-1, logits.shape[-1])
    return -F.cross_entropy(rows, labels.flatten(), reduction="none").view(labels.shape)
