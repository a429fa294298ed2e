"""Lets users check that their own model trains split as it does unsplit."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor, nn

from seqsync.torch._models.adapter import Adapter


def verify(model: nn.Module, step: Callable[[nn.Module], Tensor]) -> str:
    """Runs a step split and unsplit, and compares the loss and every gradient. Collective.

    That includes the gradients of tensors outside the model, such as a LoRA beside it.
    Use a short batch, since each rank also runs it whole. Weights, buffers, gradients and random
    streams stay as they were. A warning says if dropout or sharded parameters limit the
    comparison. With `SEQSYNC_VERIFY=1`, the first training call of a model is checked this way.

    Args:
        model: A parallelized model, or a wrapper of one.
        step: A function that takes `model` and returns a loss, without calling `backward()`. It is
            called several times, and must use the same batch each time.

    Returns:
        A sentence that says what was compared, and with which tolerance.

    Raises:
        Error: The runs differ by more than the rounding of their dtype. All ranks raise it, and it
            names the first module that differs. They also raise it if the step splits no call or
            has no gradient.

    Example:
        model, batch = seqsync.torch.parallelize(model), next(iter(loader))
        print(seqsync.torch.verify(model, lambda model: model(**batch).loss))
    """
    return Adapter.needed(model).verify(model, lambda: step(model))
