"""Parts of losses that need little memory."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.errors import Error


def token_log_probs(logits: Tensor, labels: Tensor) -> Tensor:
    """The log-probability of each label, as for DPO or GRPO. Collective for sharded logits.

    If the logits of a parallelized model have not been computed yet, head and softmax run over
    blocks of tokens, like the model's own loss.

    Args:
        logits: [..., classes]. They may have been sliced along their tokens, converted or divided
            by a temperature.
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
