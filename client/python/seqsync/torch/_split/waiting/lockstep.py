"""Lets a call of a model with sharded weights begin again after its turn has failed.

Such a model gathers weights in each layer. A rank that has failed would miss the next gather, and
the others would wait for it. So all ranks vote before and after each layer, and stop at the same
one. That is slow, and serves only the calls in eval mode that precede the first backward pass.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import torch
from torch import nn

from seqsync.errors import Error
from seqsync.torch._internals import compat, fsdp1
from seqsync.torch._split.waiting import offers
from seqsync.torch._transport.group import Group


class OtherRankFailedError(Error):
    """Stops a turn that has failed on another rank."""


class Lockstep:
    """Holds the votes of one call. Its methods are collective over all groups."""

    def __init__(self) -> None:
        self._has_failed = False

    def check(self, group: Group) -> None:
        """Raises if the turn has failed on any rank."""
        if not self._has_failed:
            group.numbers(0)  # which fails if another rank reads a sharded tensor alone
            self._has_failed = offers.vote(False)
        if self._has_failed:
            raise OtherRankFailedError("the turn has failed on another rank")

    def announce_failure(self) -> None:
        self._has_failed = self._has_failed or offers.vote(True)

    @contextlib.contextmanager
    def checking(self, module: nn.Module, group: Group) -> Iterator[None]:
        """Surrounds a forward pass of `module`."""
        hook = torch.compiler.disable(lambda *_: self.check(group))
        with contextlib.ExitStack() as stack:
            for layer in _gathering_modules(module):
                stack.enter_context(layer.register_forward_pre_hook(hook, prepend=True))
                stack.enter_context(layer.register_forward_hook(hook, prepend=True))
            yield


def _gathering_modules(module: nn.Module) -> Iterator[nn.Module]:
    yield from fsdp1.units_in(module)
    for x in module.modules():
        if compat.is_fsdp(x) or hasattr(x, "ds_id"):  # ZeRO-3 numbers the modules with its hooks
            yield x
