"""Prepares a background thread of seqsync for calls of CUDA."""

from __future__ import annotations

import ctypes

import torch

_THREAD_LOCAL = 1  # CU_STREAM_CAPTURE_MODE_THREAD_LOCAL


def use_device(device: torch.device) -> None:
    """Selects `device` for good, since a new thread would create a context on GPU 0.

    In the default capture mode, a thread that queries an event or allocates memory voids another
    thread's capture of a CUDA graph. So this sets the mode of PyTorch's watchdog, for which PyTorch
    has no Python function.
    """
    if device.type != "cuda":
        return
    torch.cuda.set_device(device)
    if torch.version.cuda:  # and not ROCm
        mode = ctypes.c_int(_THREAD_LOCAL)
        ctypes.CDLL("libcuda.so.1").cuThreadExchangeStreamCaptureMode(ctypes.byref(mode))
