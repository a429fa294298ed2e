"""The assumed time of each launch on H100s, and of their host."""

import math
from typing import NamedTuple

# FLOP/s, forward and backward. The first two are from the charts of FlashAttention 3, for heads
# of 128 and 16k tokens. All other rates are assumed.
ATTENTION = {"cudnn": (595e12, 516e12), "flash": (370e12, 322e12), "efficient": (185e12, 161e12)}
MASKED = 0.9  # of those rates, with a causal mask
PRODUCTS = 650e12
MEMORY = 2.5e12  # bytes per second
NVLINK = 300e9
NETWORK = 50e9  # for each GPU
PCIE = 25e9
KERNEL_SECONDS = 3e-6
TRANSFER_SECONDS = 20e-6
PLAN_SECONDS = 0.25  # of the host, for one of cuDNN's graphs
HOSTS = {"fast": 30e-6, "slow": 60e-6}  # their seconds for each launch of a plain call
QUEUED_LAUNCHES = 1024  # by which the host can be ahead of its GPU

_RATES = ", ".join(f"{name} {a / 1e12:.0f} / {b / 1e12:.0f}" for name, (a, b) in ATTENTION.items())
_HOSTS = " or ".join(f"{seconds * 1e6:.0f} us ({name})" for name, seconds in HOSTS.items())
ASSUMPTIONS = f"""\
All times are estimates for H100s in nodes of 8. No GPU has run these steps.
  attention   TFLOP/s forward / backward: {_RATES};
              {MASKED} of that with a causal mask; the same for every length and number of heads
  products    {PRODUCTS / 1e12:.0f} TFLOP/s; other kernels move operands at {MEMORY / 1e12} TB/s
  links       NVLink {NVLINK / 1e9:.0f} GB/s and network {NETWORK / 1e9:.0f} GB/s, for each GPU;
              {PCIE / 1e9:.0f} GB/s to and from the host
  latency     {KERNEL_SECONDS * 1e6:.0f} us a kernel, {TRANSFER_SECONDS * 1e6:.0f} us a transfer
  overlap     wherever streams allow it, at no cost; a link carries one transfer at a time
  ranks       a transfer starts when its last rank reaches it, and a step ends with its last rank
  host        CPU times, scaled so that a launch of the plain call takes {_HOSTS};
              {PLAN_SECONDS} s for each plan of cuDNN; at most {QUEUED_LAUNCHES} launches ahead
  left out    the optimizer, cudaMalloc, and the host's waits for the daemon"""

_PRODUCTS = {"mm": 0, "bmm": 0, "addmm": 1, "baddbmm": 1}  # the place of the left factor
_GATHERS = {"index", "index_select", "gather", "nll_loss_forward"}
_SCATTERS = {"_index_put_impl_", "index_copy", "index_copy_", "index_add", "index_add_"}
_OVERWRITES = {"copy_", "fill_", "zero_", "_foreach_copy_", "_chunk_cat", "split_with_sizes_copy"}
_OVERWRITES |= {"fsdp::chunk_cat_mixed_dtype", "fsdp::_all_gather_copy_out_"}


class Cost(NamedTuple):
    # An attention kernel, "products", "memory", "download", "upload" or the kind of a transfer.
    # The host alone has "plan", "wait" and the marks.
    kind: str
    seconds: float


class Attention(NamedTuple):
    is_backward: bool
    flops: float  # of the forward pass without a mask that takes as long

    @classmethod
    def of(cls, launch):
        flops = launch.work.full + launch.work.masked / MASKED
        return cls(launch.name.endswith("backward"), flops)

    def cost(self, kernel):
        forward, backward = ATTENTION[kernel]
        seconds = 2.5 * self.flops / backward if self.is_backward else self.flops / forward
        return Cost(kernel, KERNEL_SECONDS + seconds)


def of_transfer(transfer):
    seconds = max(transfer.nvlink / NVLINK, transfer.network / NETWORK)
    return Cost(transfer.kind, TRANSFER_SECONDS + seconds)


def of_kernel(launch):
    if launch.name == "copy_":
        target, source = launch.operands[0], launch.operands[1]
        if target.is_on_device != source.is_on_device:
            kind = "upload" if target.is_on_device else "download"
            return Cost(kind, KERNEL_SECONDS + source.bytes / PCIE)
    flops = _flops(launch)
    seconds = max(flops / PRODUCTS, _bytes(launch) / MEMORY)
    return Cost("products" if flops else "memory", KERNEL_SECONDS + seconds)


def _flops(launch):
    shapes = [x.shape for x in launch.operands]
    if launch.name in _PRODUCTS:
        return 2 * math.prod(shapes[-1]) * shapes[_PRODUCTS[launch.name]][-1]
    if launch.name == "convolution":
        return 2 * math.prod(shapes[-1]) * math.prod(shapes[1][1:])
    if launch.name == "convolution_backward":
        gradients = sum(not x.is_argument and len(x.shape) > 1 for x in launch.operands)
        return 2 * gradients * math.prod(shapes[0]) * math.prod(shapes[2][1:])
    return 0


def _bytes(launch):
    sizes = [x.bytes for x in launch.operands]
    if launch.name in _GATHERS:  # which read only as much as they write
        return sum(sizes[1:]) + min(sizes[0], sizes[-1])
    if launch.name in _SCATTERS and launch.operands[0].is_written:
        return sum(sizes[1:]) + min(sizes[0], sizes[-1])
    if launch.name in _OVERWRITES or launch.name == "cat":
        return sum(sizes)
    return sum(sizes) + sum(x.bytes for x in launch.operands if x.is_argument and x.is_written)
