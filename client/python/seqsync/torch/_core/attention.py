"""Checks the arguments of an attention call, and chooses how it runs across the ranks.

There are two implementations of `AttentionSite`:

    HostSite      K/V go through the daemon's shared memory. It serves every option.
    DeviceSite    Tensors stay on the device, and go through torch.distributed.
"""

from __future__ import annotations

import dataclasses
from typing import Protocol

import torch
from torch import Tensor

from seqsync.errors import Error, UnsupportedError, warn
from seqsync.torch._core import streams
from seqsync.torch._core.device_attention import DeviceSite
from seqsync.torch._core.host_attention import HostKernels, HostSite
from seqsync.torch._core.step_state import StepState
from seqsync.torch._kernels import varlen
from seqsync.torch._kernels.options import Options
from seqsync.torch._plan.mask import Mask
from seqsync.torch._plan.shapes import Layer
from seqsync.torch._transport.memory import on_host

_warned: set[str] = set()


class AttentionSite(Protocol):
    """One attention call of a step. Its autograd node keeps it for the backward pass."""

    def run(self, q: Tensor, k: Tensor, v: Tensor, sinks: Tensor | None) -> Tensor:
        """Returns the output, with a backward pass that needs all ranks. Collective.

        The output, `q`, `k` and `v` are shards in the layout of the step and the dtype of the
        layer. In cross-attention, `k` and `v` are whole.
        """


def attend(
    step: StepState,
    q: Tensor,
    k: Tensor,
    v: Tensor,
    sinks: Tensor | None,
    options: Options,
    *,
    mask: Mask | None,
    cross: bool,
) -> Tensor:
    """Returns this rank's shard of the output. `mask` replaces those of the batch. Collective."""
    step.layout.check(q, "q")
    if sinks is not None:
        _check_per_head("sinks", sinks, q)
    dtype, output_dtype = _dtypes(q, k, v)
    q, options = _with_positive_scale(q, options)

    # The layers of a model repeat a few kinds of call.
    shapes = q.shape[1:], v.shape[1:]
    key = shapes, dtype, q.device, mask, cross, options.features
    if key not in step.attention_choices:
        step.attention_choices[key] = _choose(step, q, v, dtype, options, mask, cross)
    layer, kernels = step.attention_choices[key]
    step.count_call(layer)

    site: AttentionSite
    if layer.on_device:
        site = DeviceSite.plan(step, layer, q.device, options)
    else:
        site = HostSite(step, layer, step.layer_calls[layer] - 1, kernels, options)
    if q.dtype == k.dtype == v.dtype == dtype == output_dtype:
        return site.run(q, k, v, sinks)
    return site.run(q.to(dtype), k.to(dtype), v.to(dtype), sinks).to(output_dtype)


def _choose(
    step: StepState,
    q: Tensor,
    v: Tensor,
    dtype: torch.dtype,
    options: Options,
    mask: Mask | None,
    cross: bool,
) -> tuple[Layer, HostKernels]:
    """Returns the layer that the planner gets, and its kernels if it takes the host transport."""
    on_device = _stays_on_device(step, q.device, options)
    kernels = HostKernels.for_call(step, q.device, dtype, options)
    split = step.runtime.context.split
    if not on_device and split not in kernels.splits:
        split = "keys"
    layer = Layer(
        heads=q.shape[1],
        kv_heads=v.shape[1],
        dim=q.shape[2],
        value_dim=v.shape[2],
        dtype=dtype,
        mask=mask,
        cross=cross,
        split=split,
        streams=kernels.can_stream,
        on_device=on_device,
    )
    return layer, kernels


def _dtypes(q: Tensor, k: Tensor, v: Tensor) -> tuple[torch.dtype, torch.dtype]:
    """Returns the dtype that the kernels get, and that of the output."""
    dtype = q.dtype
    if not dtype == k.dtype == v.dtype:
        dtype = torch.float32  # any two of the supported types promote to it
    output_dtype = q.dtype
    device_type = q.device.type
    if torch.is_autocast_enabled(device_type):
        dtype = torch.get_autocast_dtype(device_type)
        output_dtype = dtype
    if dtype == torch.bfloat16 and q.is_cuda and not varlen.has_bfloat16(q.device):
        dtype = torch.float32
    return dtype, output_dtype


def _with_positive_scale(q: Tensor, options: Options) -> tuple[Tensor, Options]:
    """Moves the sign of the scale into `q`.

    The C library takes 0 for the default, and PyTorch's kernels give NaN below it.
    """
    if options.scale < 0:
        return -q, dataclasses.replace(options, scale=-options.scale)
    if options.scale == 0:
        return q * 0, dataclasses.replace(options, scale=1)
    return q, options


def _stays_on_device(step: StepState, device: torch.device, options: Options) -> bool:
    """Returns whether attention takes the device transport. Says once why it cannot."""
    if step.runtime.min_ranks:
        if step.runtime.jobs.wants_device_transport(device):
            _warn_of_staging("an elastic job")
        return False
    if not step.group.transport.serves(device):
        return False
    if reason := varlen.why_not(options, device):
        _warn_of_staging(reason)
        return False
    return True


def _warn_of_staging(reason: str) -> None:
    if reason not in _warned:
        _warned.add(reason)
        warn(
            f"with {reason}, attention stages K/V through the daemon's host memory, which on "
            "GPUs is far slower than the device transport"
        )


def checked_options(
    step: StepState,
    q: Tensor,
    k: Tensor,
    v: Tensor,
    scale: float | None,
    dropout: float,
    softcap: float | None,
    slopes: Tensor | None,
) -> Options:
    """Checks the arguments, and returns the kernels' options. With dropout, it is collective."""
    check_heads(q, k, v)
    step.check_open()
    if not 0 <= dropout <= 1:
        raise Error(f"dropout is {dropout}; it must be 0 to 1")
    if softcap is not None and not 1e-10 <= softcap <= 1e10:
        raise Error(f"softcap is {softcap}; it must be 1e-10 to 1e10, or None")
    if slopes is not None:
        _check_per_head("alibi_slopes", slopes, q)
        if slopes.requires_grad and torch.is_grad_enabled():
            raise UnsupportedError("alibi_slopes get no gradient; detach them")
        slopes = on_host(slopes, torch.float32).clone()
    seed = 0
    if dropout:
        # A checkpoint restores the random state, so its recomputation draws the same seed.
        seeds_by_rank = step.group.numbers(streams.draw_seed())
        (seed,) = seeds_by_rank[0]
        step.runtime.has_other_masks = True
    if scale is None:
        scale = q.shape[2] ** -0.5
    return Options(scale, dropout, seed, softcap or 0, slopes)


def _check_per_head(name: str, x: Tensor, q: Tensor) -> None:
    if x.shape != q.shape[1:2]:
        raise Error(f"{name} has shape {tuple(x.shape)}; it must be ({q.shape[1]},), one per head")


def _check_dtype(x: Tensor) -> None:
    if x.dtype not in (torch.float32, torch.bfloat16, torch.float16):
        raise UnsupportedError(
            f"attention accumulates in float32 and cannot serve {x.dtype}; "
            "use float32, bfloat16 or float16"
        )


def _listed(shapes: tuple[torch.Size, ...]) -> str:
    return ", ".join(str(tuple(shape)) for shape in shapes)


def check_heads(q: Tensor, k: Tensor, v: Tensor) -> None:
    """Raises unless the shapes fit together and the kernels serve the dtypes."""
    shapes = q.shape, k.shape, v.shape
    for shape in shapes:
        if len(shape) != 3 or 0 in shape[1:]:
            raise Error(
                "q, k and v must be [tokens, heads, head_dim], but their shapes are "
                + _listed(shapes)
            )
    if k.shape[:2] != v.shape[:2] or q.shape[2] != k.shape[2] or q.shape[1] % k.shape[1]:
        raise Error(
            "k and v need the same tokens and heads, q a multiple of those heads and the "
            f"head_dim of k, but their shapes are {_listed(shapes)}"
        )
    for x in (q, k, v):
        _check_dtype(x)
