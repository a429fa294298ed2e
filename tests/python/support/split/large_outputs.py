"""Makes small outputs count as large, and checks how they are kept."""

import os
from unittest import mock

import torch
import torch.utils.cpp_extension


def note(job, x):
    """Logs a number that depends on the place of each element."""
    values = x.detach().cpu().double().flatten()
    job.log.append((values.abs() * torch.arange(len(values)).sqrt()).mean().item())


def assert_lazy(x):
    assert (type(x) is not torch.Tensor) == bool(os.environ.get("SEQSYNC_SPLIT"))


def with_small_limits(function, *arguments):
    with (
        mock.patch("seqsync.torch._models.call.outputs.LARGE_BYTES", 1024),
        mock.patch("seqsync.torch._models.call.split_call._small_bytes", lambda *_: 1024),
        mock.patch("seqsync.torch._split.turns.request._OFFLOADED_BYTES", 256),
    ):
        function(*arguments)
