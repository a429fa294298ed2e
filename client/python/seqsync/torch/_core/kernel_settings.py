"""Reads the settings of a process that choose its kernels, and applies them in another one."""

from __future__ import annotations

import functools
import sys
from typing import Any, NamedTuple

import torch

from seqsync.torch._internals import compat

# These choose kernels and their precision. A successor follows the setting that it replaces.
_FLAGS = """
    cuda.matmul.allow_tf32 cuda.matmul.allow_bf16_reduced_precision_reduction
    cuda.matmul.allow_fp16_reduced_precision_reduction cuda.matmul.allow_fp16_accumulation
    cudnn.enabled cudnn.allow_tf32 cudnn.benchmark cudnn.deterministic mkldnn.enabled
    fp32_precision cuda.matmul.fp32_precision cudnn.conv.fp32_precision cudnn.rnn.fp32_precision
    mkldnn.matmul.fp32_precision mkldnn.conv.fp32_precision""".split()
_CUDA = torch.backends.cuda
_SWITCHES = (  # each with its getter and its setter
    (_CUDA.flash_sdp_enabled, _CUDA.enable_flash_sdp),
    (_CUDA.mem_efficient_sdp_enabled, _CUDA.enable_mem_efficient_sdp),
    (_CUDA.math_sdp_enabled, _CUDA.enable_math_sdp),
    (_CUDA.cudnn_sdp_enabled, _CUDA.enable_cudnn_sdp),
    (compat.sdpa_priority, compat.set_sdpa_priority),
    (torch.backends.mha.get_fastpath_enabled, torch.backends.mha.set_fastpath_enabled),
    (torch.get_deterministic_debug_mode, torch.set_deterministic_debug_mode),
)
_DIFFUSERS = "diffusers.models.attention_dispatch"


class KernelSettings(NamedTuple):
    flags: list[object]
    switches: list[object]
    attention_backend: object  # of diffusers

    @classmethod
    def present(cls, with_diffusers: bool = False) -> KernelSettings:
        flags = [_read(owner, name) for owner, name in _places()]
        backend = _read(*_backend_of_diffusers()) if with_diffusers else None
        return cls(flags, [read() for read, _ in _SWITCHES], backend)

    def apply(self) -> None:
        places = *_places(), _backend_of_diffusers()
        for place, value in zip(places, (*self.flags, self.attention_backend), strict=True):
            if value is not None and _read(*place) not in (None, value):
                setattr(*place, value)
        switches: Any = _SWITCHES
        for (read, write), value in zip(switches, self.switches, strict=True):
            if read() != value:
                write(value)


@functools.cache
def _places() -> list[tuple[object, str]]:
    """Returns the owner and the name of each flag that this version of PyTorch may have."""
    places = []
    for *owners, name in (flag.split(".") for flag in _FLAGS):
        places.append((functools.reduce(_read, owners, torch.backends), name))
    return [(owner, name) for owner, name in places if owner is not None]


def _backend_of_diffusers() -> tuple[object, str]:
    return _read(sys.modules.get(_DIFFUSERS), "_AttentionBackendRegistry"), "_active_backend"


def _read(owner: Any, name: str) -> Any:
    """Returns None for a missing flag. PyTorch also hides one once its successor has been set."""
    try:
        return getattr(owner, name)
    except (AttributeError, RuntimeError):
        return None
