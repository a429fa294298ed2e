"""The calls of `_plan/segments.py` in the FlashAttention that the script uses.

The backward pass of a call needs the output and the log-sum-exp over all keys, not only over its
own. No public function of FlashAttention takes these, and its private ones change with each
release. So the public function runs under autograd, with hooks on the tensors that it saves:

    out = flash_attn_varlen_func(q, k, v, ...)   # saves q, k, v, out and lse; the hooks drop them
    out.backward(grad)                           # the hooks give it the merged out and lse

Tensors are as in `fused.py`.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch._kernels import blockwise, fused, names
from seqsync.torch._kernels.options import Options, Partial
from seqsync.torch._plan.segments import VarlenCall

_TOLERANCE = 0.05  # far above the rounding of bfloat16, and far below the effect of another lse


@functools.lru_cache(16)
def name_of(function: Callable[..., object]) -> str:
    """Versions are told by their arguments, since copies from the Hub have other module names."""
    parameters = inspect.signature(function).parameters
    if "learnable_sink" in parameters:
        return names.FLASH_4
    return names.FLASH_2 if "dropout_p" in parameters else names.FLASH_3


class _Graph:
    """What the two ends of a call's autograd graph exchange with the code around it."""

    def __init__(self) -> None:
        self.saved: list[Tensor | None] = []  # by the library
        self.roles: dict[str, int] = {}  # the positions of "q", "k", "v", "out" and "lse" there
        self.gradients: Sequence[Tensor] = ()  # of the output, and afterwards of the operands

    def pack(self, x: Tensor) -> int:
        self.saved.append(x.detach())
        return len(self.saved) - 1

    def unpack(self, position: int) -> Any:
        return self.saved[position]

    def find(self, **known: Tensor) -> Tensor:
        """Finds the `known` tensors among the saved ones, and returns the log-sum-exp."""
        rows, heads, _ = known["q"].shape
        found: dict[str, list[int]] = {role: [] for role in (*known, "lse")}
        for position, x in enumerate(self.saved):
            assert x is not None
            if x.dtype == torch.float32 and x.shape == (heads, rows):
                found["lse"].append(position)
            for role, tensor in known.items():
                if x.shape == tensor.shape and x.data_ptr() == tensor.data_ptr():
                    found[role].append(position)
        for role, positions in found.items():
            if len(positions) != 1:
                raise UnsupportedError(
                    f"this FlashAttention does not save its {role} as versions 2.6 to 4 do"
                )
            self.roles[role] = positions[0]
        lse = self.saved[self.roles["lse"]]
        assert lse is not None
        return lse

    def replace(self, **tensors: Tensor) -> None:
        """Replaces the large saved tensors. Those that are not given are dropped."""
        for role, position in self.roles.items():
            self.saved[position] = tensors.get(role)


class _Operands(torch.autograd.Function):
    """Begins the graph. Leaves in its place would keep the K/V of all rounds alive."""

    @staticmethod
    def forward(ctx: Any, anchor: Tensor, graph: _Graph, operands: list[Tensor]) -> Any:
        ctx.graph = graph
        return tuple(x.clone() if x.is_inference() else x.detach() for x in operands)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        ctx.graph.gradients = grads
        return grads[0].new_empty(0), None, None


class _Result(torch.autograd.Function):
    """Ends the graph with an empty tensor, so that the partial output need not be kept."""

    @staticmethod
    def forward(ctx: Any, out: Tensor, graph: _Graph) -> Tensor:
        ctx.graph = graph
        return out.new_empty(0)

    @staticmethod
    def backward(ctx: Any, *_: Tensor) -> tuple[Tensor | None, ...]:
        (grad,) = ctx.graph.gradients
        return grad, None


def _arguments(call: VarlenCall, q: Tensor, options: Options) -> dict[str, Any]:
    """Returns the keywords of the call. Unused ones are left out, since versions differ in them."""
    q_starts, k_starts = fused.starts(call, q)
    optional = {
        "dropout_p": options.dropout,
        "softcap": options.softcap,
        "window_size": call.window and (call.window - 1, 0),
        "deterministic": options.deterministic,
    }
    return {
        "cu_seqlens_q": q_starts,
        "cu_seqlens_k": k_starts,
        "max_seqlen_q": max(call.q_longest, 2),  # for one query, it would drop the mask
        "max_seqlen_k": call.k_longest,
        "softmax_scale": options.scale,
        "causal": call.causal,
        **{name: value for name, value in optional.items() if value},
    }


def run(call: VarlenCall, q: Tensor, k: Tensor, v: Tensor, options: Options) -> Partial:
    assert options.flash_varlen
    graph = _Graph()
    # The library saves the log-sum-exp only for a backward pass, so inference has a graph too.
    with torch.inference_mode(False), torch.enable_grad():
        anchor = torch.empty(0, dtype=q.dtype, device=q.device, requires_grad=True)
        q, k, v = _Operands.apply(anchor, graph, [q, k, v])
        with torch.autograd.graph.saved_tensors_hooks(graph.pack, graph.unpack):
            result = options.flash_varlen(q, k, v, **_arguments(call, q, options))
        out = result if isinstance(result, Tensor) else result[0]
        end = _Result.apply(out, graph)
    lse = graph.find(q=q, k=k, v=v, out=out)
    graph.replace()

    def backward(rows: list[Tensor], k: Tensor, v: Tensor) -> Sequence[Tensor]:
        q, out, lse, grad = rows
        graph.replace(q=q, k=k, v=v, out=out, lse=fused.dense(lse.t()))
        graph.gradients = [grad]
        torch.autograd.grad(end, anchor, end.detach(), retain_graph=True)
        grads = graph.gradients
        graph.gradients = ()
        graph.replace()
        return grads

    return Partial(out.detach(), lse.t(), backward)


@functools.lru_cache(16)
@torch.inference_mode(False)
def can_merge(
    function: Callable[..., object], device: torch.device, dtype: torch.dtype, width: int
) -> bool:
    """Returns whether the backward pass of `function` uses the tensors that `run` gives it.

    Those of FlashAttention 2.6 to 4 do. Any other function with their signature would give wrong
    gradients, so one small call is compared with matrix products. The host waits for it once.
    """
    generator = torch.Generator().manual_seed(0)
    numbers = torch.randn(5, 16, 1, width, generator=generator, device="cpu")
    q, k, v, out, grad = numbers.to(device, dtype)
    starts = torch.tensor([0, len(q)], dtype=torch.int32, device="cpu")
    call = VarlenCall(None, None, starts, starts, len(q), len(q), causal=False, window=None)
    options = Options(width**-0.5, flash_varlen=function)
    exact = blockwise.products(call, q, k, v, options)
    rows = [q, out, exact.lse + 1, grad]  # as if other keys had been merged in
    try:
        actual = run(call, q, k, v, options)
        # A checkpoint must not see what this saves, since its recomputation does not come here.
        with torch.autograd.graph.saved_tensors_hooks(Tensor.detach, lambda x: x):
            results = [[x.out, x.lse, *x.backward(rows, k, v)] for x in (actual, exact)]
    except Exception:  # the script may never make such a call, as with a build for inference
        return False
    errors = [(x.float() - y).norm() / y.norm() for x, y in zip(*results, strict=True)]
    return bool(torch.stack(errors).max() < _TOLERANCE)
