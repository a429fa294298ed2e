"""The names of attention kernels, as `explain` prints them, and their rough speeds."""

from __future__ import annotations

import torch

CUDNN = "cuDNN"
FLASH_2 = "FlashAttention 2"
FLASH_3 = "FlashAttention 3"
FLASH_4 = "FlashAttention 4"
TORCH_FLASH = "PyTorch's FlashAttention 2"
EFFICIENT = "PyTorch's memory-efficient kernel"
FUSED = "PyTorch's fused kernels"  # of CPUs and ROCm
FLEX = "FlexAttention"
XFORMERS = "xformers"
PRODUCTS = "plain matrix products"

# Relative to FlashAttention 2, by the GPU's major capability. Those for 9 and 10 are from the
# published benchmarks of FlashAttention 3 and of cuDNN. The others are estimates.
_SPEEDS_ON_ANY = {EFFICIENT: 0.5, PRODUCTS: 0.07}
_SPEEDS = {
    9: {CUDNN: 1.6, FLASH_3: 1.75, FLASH_4: 1.75},
    10: {CUDNN: 2.85, FLASH_4: 2.85},
}
_FLASH_2_FLOPS = 3.3e14  # per second on an H100 in both passes, from the same benchmarks


def _speed(kernel: str, device: torch.device) -> float:
    major, _ = torch.cuda.get_device_capability(device)
    return (_SPEEDS_ON_ANY | _SPEEDS.get(major, {})).get(kernel, 1)


def seconds(kernel: str, flops: float, device: torch.device) -> float:
    """Returns roughly how long `kernel` takes on a GPU."""
    return flops / (_FLASH_2_FLOPS * _speed(kernel, device))


def slowdown(kernel: str, instead_of: str, device: torch.device) -> float:
    """Returns how many times as long `kernel` takes for the same work, but at least 1."""
    if device.type != "cuda":
        return 1.0
    return max(_speed(instead_of, device) / _speed(kernel, device), 1.0)
