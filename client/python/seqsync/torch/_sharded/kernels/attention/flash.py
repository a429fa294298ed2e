"""Entries for FlashAttention 2, 3 and 4, and for PyTorch's variable-length attention.

Versions 2 and 3 have the same module and class names, and so share their entries.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend

from seqsync.torch._core.attention.script import ScriptAttention, cumulative_lengths
from seqsync.torch._kernels import flash_library, fused, names
from seqsync.torch._kernels.options import Options
from seqsync.torch._kernels.varlen import Problem
from seqsync.torch._plan.whole import WholeSequences
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.kernels.attention import planned
from seqsync.torch._sharded.kernels.attention.by_heads import estimate_flops
from seqsync.torch._sharded.kernels.attention.planned import FULL, Window
from seqsync.torch._sharded.kernels.pattern import Declined, KernelCall, Operand
from seqsync.torch._sharded.kernels.run import begin_split, run_local, run_split, wrap_results
from seqsync.torch._sharded.kernels.split import choose_split, local_part
from seqsync.torch._sharded.kernels.table import entry
from seqsync.torch._sharded.rules.labels import Labels
from seqsync.torch._sharded.tensor import defer, full_tensor
from seqsync.torch._transport.memory import upload

_Arguments = dict[str, Any]  # under the names of FlashAttention

_PYTORCH_NAMES = {
    "query": "q",
    "key": "k",
    "value": "v",
    "cu_seq_q": "cu_seqlens_q",
    "cu_seq_k": "cu_seqlens_k",
    "is_causal": "causal",
    "scale": "softmax_scale",
}
# A call that uses one of these arguments is always split by heads or samples.
_ONLY_BY_HEADS = """qv seqused_q seqused_k s_aux attention_chunk sink_token_length min_seqlen_k
    return_softmax return_lse""".split()
_LATENT_HEAD_DIM = 512


def _attention(kernel: KernelCall) -> object:
    """Takes one of the routes in this package's description."""
    begin_split(kernel)
    given = kernel.arguments | {name: x.tensor for name, x in kernel.operands.items()}
    arguments: _Arguments = {_PYTORCH_NAMES.get(name, name): x for name, x in given.items()}
    if reason := _why_not_split(arguments):
        raise Declined(reason)

    heads = arguments.get("num_heads_q") or kernel.first.tensor.shape[-2]
    window = None if _uses(arguments, *_ONLY_BY_HEADS) else _window(arguments)
    if window is not None and _prefers_plan(kernel, heads):
        out = _by_plan(kernel, arguments, window)
        if out is not None:
            return _with_other_results(kernel, out)

    planned.keep_local_result(kernel.op, has_dropout=bool(arguments.get("dropout_p")))
    kernel.op.flops = estimate_flops(kernel, heads)
    if window == FULL and _keeps_queries(kernel, arguments):
        return _by_queries(kernel)
    if _has_joined_heads(arguments):
        return _by_joined_heads(kernel, arguments)
    return run_split(kernel)


def _uses(arguments: _Arguments, *names: str) -> bool:
    return any(isinstance(x, Tensor) or x for x in map(arguments.get, names))


def _is_version_4(arguments: _Arguments) -> bool:
    return "learnable_sink" in arguments


def _has_joined_heads(arguments: _Arguments) -> bool:
    """Whether `qkv` has the heads of queries, keys and values along one axis."""
    return bool(arguments.get("num_heads_q")) and arguments["qkv"].ndim == 4


def _why_not_split(arguments: _Arguments) -> str | None:
    """These calls fit their pattern, but their results would not."""
    if arguments.get("return_softmax"):
        is_before_2_6 = "softcap" not in arguments  # where the log-sum-exp is padded
        if arguments.get("dropout_p") or is_before_2_6:
            return "it returns the attention probabilities"
    if _is_version_4(arguments) and arguments["k"] is arguments["v"]:
        if arguments["v"].shape[-1] == _LATENT_HEAD_DIM:
            return "k and v are one tensor, which selects its kernel for latent attention"
    return None


def _window(arguments: _Arguments) -> Window | None:
    """Returns the keys that a query sees, or None if that depends on the kernel's release."""
    sides = tuple(arguments.get("window_size") or FULL)
    left, right = (None if side is None or side < 0 else int(side) for side in sides)
    if _is_version_4(arguments) and sides not in ((left, right), (-1, -1)):
        return None  # it may take a negative side as an offset
    return Window(left, 0 if arguments.get("causal") else right)


def _unpack(arguments: _Arguments) -> list[Tensor]:
    """Returns the queries, keys and values."""
    if _has_joined_heads(arguments):
        heads = arguments["num_heads_q"]
        kv_heads = (arguments["qkv"].shape[2] - heads) // 2
        return [*arguments["qkv"].split([heads, kv_heads, kv_heads], 2)]
    if "qkv" in arguments:
        return [*arguments["qkv"].unbind(-3)]
    if "kv" in arguments:
        return [arguments["q"], *arguments["kv"].unbind(-3)]
    return [arguments["q"], arguments["k"], arguments["v"]]


# Planned attention


def _prefers_plan(kernel: KernelCall, heads: int) -> bool:
    """On GPUs the plan needs half the all-to-alls, but reading `cu_seqlens` makes the host wait."""
    call = kernel.op.call
    q, labels = kernel.first
    if q.is_cuda and "b" in labels and call.group.transport.serves(q.device):
        return True
    return planned.is_preferred(call, heads)


class _FlashCall(ScriptAttention):
    """The script's call of FlashAttention, on other operands."""

    def __init__(self, kernel: KernelCall, arguments: _Arguments, window: Window) -> None:
        self._call = kernel
        self._arguments = arguments
        self._window = window
        self._is_varlen = "b" not in kernel.first.labels
        self.is_flash = "torch_attn" not in str(kernel.function)

    @property
    def _varlen_function(self) -> Callable[..., Any] | None:
        """The `flash_attn_varlen_func` beside the kernel. PyTorch's operator has none."""
        function = self._call.function
        if isinstance(function, type):
            namespace = inspect.unwrap(function.forward).__globals__  # type: ignore[attr-defined]
        elif "flash_attn_3" in str(function):
            namespace = getattr(sys.modules.get("flash_attn_interface"), "__dict__", {})
        else:
            return None
        found: Callable[..., Any] | None = namespace.get("flash_attn_varlen_func")
        return found

    def kernel(self, problem: Problem) -> str:
        if function := self._varlen_function:
            return flash_library.name_of(function)
        if not self._is_varlen:  # the operator of diffusers
            return names.FLASH_3
        is_cudnn = self._arguments.get("backend") == SDPBackend.CUDNN_ATTENTION.value
        return names.CUDNN if is_cudnn else fused.flash_name()

    def serves(self, problem: Problem, sequences: WholeSequences, heads: int) -> bool:
        fits_batch = self._is_varlen or len(sequences.runs) == 1
        return fits_batch and sequences.has_sides(*self._window)

    def __call__(
        self, q: Tensor, k: Tensor, v: Tensor, sinks: Tensor | None, sequences: WholeSequences
    ) -> Tensor:
        changes: _Arguments = {} if sinks is None else {"learnable_sink": sinks}
        if self._is_varlen:
            bounds = cumulative_lengths(sequences, q.device)
            for name in self._call.arguments:
                if name.startswith("cu_seq"):
                    changes[name] = bounds
                elif name.startswith("max_"):
                    changes[name] = sequences.longest
        else:
            q, k, v = (x.unflatten(0, (sequences.runs[0].samples, -1)) for x in (q, k, v))
        result = self._call.run(**self._packed(q, k, v), **changes)
        out: Tensor = result if isinstance(result, Tensor) else result[0]
        return out if self._is_varlen else out.flatten(0, 1)

    def _packed(self, q: Tensor, k: Tensor, v: Tensor) -> _Arguments:
        """The inverse of `_unpack`, under the kernel's own names."""
        if _has_joined_heads(self._arguments):
            return {"qkv": torch.cat([q, k, v], 2), "num_heads_q": q.shape[2]}
        if "qkv" in self._arguments:
            return {"qkv": torch.stack([q, k, v], -3)}
        if "kv" in self._arguments:
            return {"q": q, "kv": torch.stack([k, v], -3)}
        return dict(zip(self._call.operands, (q, k, v), strict=False))

    def for_merging(self, options: Options) -> Options:
        deterministic = bool(self._arguments.get("deterministic"))
        return dataclasses.replace(
            options, flash_varlen=self._varlen_function, deterministic=deterministic
        )


def _by_plan(kernel: KernelCall, arguments: _Arguments, window: Window) -> Tensor | None:
    """Returns the kernel's output from planned attention, or None if that does not apply."""
    call = kernel.op.call
    q = kernel.first.tensor
    if q.is_cuda and _uses(arguments, "alibi_slopes"):
        return None  # it would stage K/V through host memory
    if _uses(arguments, "dropout_p", "softcap") and planned.is_staged(call, q):
        return None
    slopes = full_tensor(arguments.get("alibi_slopes"))
    if slopes is not None and (slopes.ndim > 1 or slopes.requires_grad):
        return None
    options = {
        "scale": arguments.get("softmax_scale"),
        "dropout": arguments.get("dropout_p", 0),
        "softcap": max(arguments.get("softcap") or 0, 0) or None,
        "alibi_slopes": slopes,
        "script": _FlashCall(kernel, arguments, window),
        "sinks": full_tensor(arguments.get("learnable_sink")),
    }
    operands = _unpack(arguments)
    if operands[0].ndim == 4:
        return planned.self_attention(call, operands, window, None, **options)

    bounds = _common_bounds(call, arguments)
    if bounds is None:
        return None
    out = planned.self_attention(call, [x[None] for x in operands], window, bounds, **options)
    return None if out is None else out.squeeze(0)


def _common_bounds(call: SplitCall, arguments: _Arguments) -> list[int] | None:
    """Returns the cumulative lengths of the documents, if queries and keys have the same."""
    sides = [x for name, x in arguments.items() if name.startswith("cu_seqlens")]
    if any(x is None for x in sides):
        return None
    sides = [full_tensor(x) for x in sides]
    bounds = call.readings.read("cu_seqlens", sides, lambda: [x.tolist() for x in sides])
    return bounds[0] if bounds and bounds[0] == bounds[-1] else None


def _with_other_results(kernel: KernelCall, out: Tensor) -> object:
    """Adds the log-sum-exp that some versions return unasked. Reading it runs the kernel whole."""
    if "return_softmax" in kernel.arguments:
        return out
    # Releases with one signature differ in what they return, so the kernel has to show it.
    call = kernel.op.call
    needs_grad = tuple(x.tensor.requires_grad for x in kernel.operands.values())
    memo_key = "results", kernel.function, needs_grad
    results = call.memo(memo_key, functools.partial(_run_on_one_token, kernel))
    if isinstance(results, Tensor):
        return out
    _, lse, *others = results
    if lse is None:
        return out, None, *others

    out_labels, lse_labels, *_ = kernel.results
    shape = [out.shape[out_labels.index(label)] for label in lse_labels]
    # The model may overwrite the operands before it reads the result.
    copies = {name: x.tensor.clone() for name, x in kernel.operands.items()}
    return out, defer(call, lse.new_empty(0), shape, lambda: kernel.run(**copies)[1]), *others


@torch.no_grad()
def _run_on_one_token(kernel: KernelCall) -> Any:
    changes: _Arguments = {name: 1 for name in kernel.arguments if name.startswith("max_")}
    for name, (x, labels) in kernel.operands.items():
        if name.startswith("cu_seq"):
            changes[name] = torch.arange(2, dtype=x.dtype, device=x.device)
            continue
        shape = [1 if label in ("T", "K") else n for label, n in zip(labels, x.shape, strict=True)]
        zeros = torch.zeros(shape, dtype=x.dtype, device=x.device)
        changes[name] = zeros.requires_grad_(x.requires_grad)
    return kernel.run(**changes)


# The user's kernel


def _keeps_queries(kernel: KernelCall, arguments: _Arguments) -> bool:
    """Whether gathering K/V is better than the all-to-all, for attention without a mask."""
    if "q" not in kernel.operands or _uses(arguments, "alibi_slopes"):
        return False
    ranks = kernel.op.call.group.size
    q: Tensor = arguments["q"]
    k: Tensor = arguments["kv" if "kv" in arguments else "k"]
    *samples, queries, heads, _ = q.shape
    keys = k.shape[len(samples)]
    leaves_ranks_idle = max([heads, *samples]) < ranks
    return queries >= ranks and (leaves_ranks_idle or keys * ranks <= queries)


def _by_queries(kernel: KernelCall) -> object:
    def apart(labels: Labels) -> Labels:
        return ["t" if label == "T" else label for label in labels]

    q, labels = kernel.operands["q"]
    kernel.operands["q"] = Operand(q, apart(labels))
    kernel.results = [apart(labels) for labels in kernel.results]
    split = choose_split(kernel)
    changes = {}
    if "cu_seqlens_q" in kernel.operands and "t" in split.choice.labels:
        rows = upload(split.choice.placement.local_indices, q.device)
        bounds = full_tensor(kernel.arguments["cu_seqlens_q"])
        changes["cu_seqlens_q"] = torch.searchsorted(rows, bounds, out_int32=True)
    return wrap_results(kernel, split, run_local(kernel, split, **changes))


def _by_joined_heads(kernel: KernelCall, arguments: _Arguments) -> object:
    """Splits the heads of queries, keys and values separately, and joins this rank's again."""
    operands = [Operand(x, kernel.first.labels) for x in _unpack(arguments)]
    kernel.operands = dict(zip("qkv", operands, strict=True))
    split = choose_split(kernel, "it has one head and one sample")
    q, k, v = (local_part(kernel.op.call, operand, split) for operand in operands)
    result = kernel.run(qkv=torch.cat([q, k, v], 2), num_heads_q=q.shape[2])
    return wrap_results(kernel, split, result)


_TUNING = "deterministic num_splits pack_gqa gqa_parallel sm_margin is_grad_enabled"
_OPTIONS = f"""softmax_scale causal window_size softcap dropout_p attention_chunk sink_token_length
    return_softmax return_lse {_TUNING}"""
# In a variable-length call, the first axis of the slopes counts documents.
_BATCHED = f"alibi_slopes:h/bh s_aux:h learnable_sink:h -> bTh* bhT _ | {_OPTIONS}"
_VARLEN = f"""cu_seqlens:* cu_seqlens_q:* cu_seqlens_k:* seqused_q:* seqused_k:*
    alibi_slopes:h/*h s_aux:h learnable_sink:h -> Th* hT _
    | max_seqlen max_seqlen_q max_seqlen_k min_seqlen_k {_OPTIONS}"""

_PATTERNS = {
    "flash_attn_interface.FlashAttnFunc": f"q:bTh* k:bKh* v:bKh* qv:bTh* {_BATCHED}",
    "flash_attn_interface.FlashAttnKVPackedFunc": f"q:bTh* kv:bK*h* {_BATCHED}",
    "flash_attn_interface.FlashAttnQKVPackedFunc": f"qkv:bT*h*/bTh* {_BATCHED} num_heads_q",
    "flash_attn_interface.FlashAttnVarlenFunc": f"q:Th* k:Kh* v:Kh* qv:Th* {_VARLEN}",
    "flash_attn_interface.FlashAttnVarlenKVPackedFunc": f"q:Th* kv:K*h* {_VARLEN}",
    "flash_attn_interface.FlashAttnVarlenQKVPackedFunc": f"qkv:T*h* {_VARLEN}",
    # Version 4
    "interface.FlashAttnFunc": f"q:bTh* k:bKh* v:bKh* {_BATCHED}",
    "interface.FlashAttnVarlenFunc": f"q:Th* k:Kh* v:Kh* {_VARLEN}",
    # diffusers wraps version 3 in an operator.
    "_diffusers_flash_attn_3::_flash_attn_forward": f"""q:bTh* k:bKh* v:bKh* -> bTh* bTh
        | {_OPTIONS}""",
    "torch_attn::_varlen_attn": """query:Th* key:Kh* value:Kh* cu_seq_q:* cu_seq_k:* seqused_k:*
        -> Th* hT _ | max_q max_k is_causal scale window_size enable_gqa num_splits backend
        return_lse""",
}
for _name, _pattern in _PATTERNS.items():
    entry(_name, _pattern, _attention)
