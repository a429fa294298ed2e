"""The device code of PyTorch's attention kernels, as functions of values.py.

PyTorch's host code has checked the arguments. The assertions here are the further rules of the
device code and of cuDNN's backend, as read from their sources and documentation.

    kernel     dense inputs  log-sum-exp: dense, packed   causal mask    row without keys
    flash      [B, S, H, D]  [B, H, S], [H, T]            bottom right   +inf
    efficient  [B, S, H, D]  [B, H, S padded to 32] both  as it is told  0
    cuDNN      [B, H, S, D]  [B, H, S, 1], [H, T]         top left       -inf (assumed)
"""

import itertools
import math
import threading

import torch

import mock_gpu
from mock_gpu.formula import Attention, Segment

_backward_plans = {}  # of cuDNN: the strides of the output and of its gradient


def _check_alignment(*tensors):
    """The kernels load 16 bytes at a time."""
    for x in tensors:
        unit = 16 // x.itemsize
        strides = [step for step, size in zip(x.stride(), x.shape, strict=True) if size > 1]
        assert x.stride(-1) == 1 and all(step % unit == 0 for step in strides[:-1]), x.stride()
        assert x.storage_offset() % unit == 0, "a tensor is not aligned to 16 bytes"


def _sequences(q, k, q_starts, k_starts, q_longest, k_longest):
    """Returns each sequence's index into Q and into K, and its numbers of queries and keys."""
    if q_starts is None:
        return [(i, i, q.shape[1], k.shape[1]) for i in range(len(q))]
    assert 1 < len(q_starts) == len(k_starts) <= 65536, "a call has 1 to 65,535 sequences"
    sides = []
    for x, starts, longest in ((q, q_starts, q_longest), (k, k_starts, k_longest)):
        assert starts.dtype == torch.int32 and starts.is_contiguous()
        sides.append(ranges := [*itertools.pairwise(starts.tolist())])
        assert all(0 <= a <= b <= len(x) for a, b in ranges), "a sequence lies outside its tensor"
        assert all(b - a <= longest for a, b in ranges), "rows beyond the given longest are skipped"
    return [(slice(a, b), slice(c, d), b - a, d - c) for (a, b), (c, d) in zip(*sides, strict=True)]


def _by_segment(lse, q, segments):
    """Takes [B, H, S] for dense inputs and [H, T] for packed ones. Returns views."""
    if lse is None or not lse.numel():
        return None
    assert lse.dtype == torch.float32
    assert lse.is_contiguous(), "the kernel ignores the strides of the log-sum-exp"
    if q.dim() == 4:
        return list(lse.view(len(q), q.shape[2], q.shape[1]))
    if lse.shape == (q.shape[1], len(q)):
        return [lse[:, segment.queries] for segment in segments]
    # Before PyTorch 2.7, flash pads each sequence to the longest.
    assert lse.shape[:2] == (len(segments), q.shape[1]), lse.shape
    return [own[:, : len(q[each.queries])] for own, each in zip(lse, segments, strict=True)]


def _flash(
    query,
    key,
    value,
    cum_seq_q,
    cum_seq_k,
    max_q,
    max_k,
    dropout_p,
    is_causal,
    scale,
    seed,
    window_size_left=None,
    window_size_right=None,
    **others,
):
    unknown = [x for x in ("seqused_k", "alibi_slopes", "block_table") if others.get(x) is not None]
    assert not unknown, f"the mock lacks the arguments {unknown}"
    _check_alignment(query, key, value)
    if cum_seq_q is None:
        max_k = key.shape[1]
    window = window_size_left, window_size_right
    left, right = (-1 if x is None or x >= max_k else x for x in window)
    right = 0 if is_causal else right
    # As in FlashAttention 2: beside a limit on one side, "no limit" becomes max_k.
    unlimited = math.inf if max(left, right) < 0 else max_k
    left, right = (unlimited if x < 0 else x for x in (left, right))
    sequences = _sequences(query, key, cum_seq_q, cum_seq_k, max_q, max_k)
    segments = [
        Segment(queries, keys, columns - rows - left, columns - rows + right)
        for queries, keys, rows, columns in sequences
    ]
    return Attention(query, key, value, segments, scale, dropout_p, seed)


def _flash_attention_forward(results, has_values, **arguments):
    out, lse, state, *_ = results
    attention = _flash(**arguments)
    state.view(torch.int64).fill_(arguments["seed"])
    if has_values:
        attention.forward(out, _by_segment(lse, attention.q, attention.segments), math.inf)


def _flash_attention_backward(grad_out, out, logsumexp, results, has_values, **arguments):
    if arguments["dropout_p"]:
        state = arguments.get("rng_state", arguments.get("philox_seed"))
        arguments["seed"] = state.view(torch.int64).flatten()[0]
    attention = _flash(**arguments)
    lses = _by_segment(logsumexp, attention.q, attention.segments)
    if has_values:
        attention.backward(out, lses, grad_out, *results)


def _efficient(
    query,
    key,
    value,
    bias,
    cu_seqlens_q,
    cu_seqlens_k,
    max_seqlen_q,
    max_seqlen_k,
    dropout_p,
    custom_mask_type,
    scale,
    window_size,
    seed,
    **others,
):
    """Packed inputs are a batch of 1. Mask 1 is causal at the top left, 2 at the bottom right."""
    assert others.get("seqlen_k") is None, "the mock lacks the argument seqlen_k"
    _check_alignment(query, key, value)
    assert custom_mask_type or not window_size, "only a causal mask can have a window"
    if cu_seqlens_q is None:
        sequences = _sequences(query, key, None, None, None, None)
    else:
        assert not dropout_p, "for packed inputs, the two passes drop other weights"
        assert query.shape[2] == key.shape[2], "older versions of the kernel have no grouped heads"
        sizes = cu_seqlens_q, cu_seqlens_k, max_seqlen_q, max_seqlen_k
        packed = _sequences(query[0], key[0], *sizes)
        sequences = [((0, queries), (0, keys), *counts) for queries, keys, *counts in packed]
    segments = []
    for queries, keys, rows, columns in sequences:
        high = (math.inf, 0, columns - rows)[custom_mask_type]
        assert not rows or (high >= 0 and columns), "a query sees no key"
        low = high - window_size + 1 if window_size else -math.inf
        segments.append(Segment(queries, keys, low, high, None if bias is None else bias[queries]))
    return Attention(query, key, value, segments, scale, dropout_p, seed)


def _unpadded(lse, attention):
    rows = (len(attention.q[segment.queries]) for segment in attention.segments)
    return [padded[:, :count] for padded, count in zip(lse, rows, strict=True)]


def _efficient_attention_forward(results, has_values, **arguments):
    out, lse, seed, *_ = results
    attention = _efficient(**arguments)
    seed.fill_(arguments["seed"])
    if has_values:
        lse.fill_(math.inf)
        attention.forward(out, _unpadded(lse, attention) if lse.numel() else None, 0)


def _efficient_attention_backward(grad_out_, out, logsumexp, results, has_values, **arguments):
    attention = _efficient(**arguments | {"seed": arguments["philox_seed"]})
    assert out.is_contiguous(), "the kernel derives the row stride of out from its shape"
    lses = _unpadded(logsumexp, attention)
    if not has_values:
        return
    if arguments["cu_seqlens_q"] is not None:
        for padded, own in zip(logsumexp, lses, strict=True):
            rows = own.shape[1]
            padding = padded[:, rows : rows + -rows % 32]
            assert padding.shape[1] == -rows % 32, "the kernel reads 32 rows at a time"
            assert padding.isposinf().all(), "the kernel reads 32 rows at a time"
    attention.backward(out, lses, grad_out_, *results)


def _rows_first(*tensors):
    """cuDNN takes dense inputs with the heads before the rows."""
    return [x.transpose(1, 2) if x.dim() == 4 else x for x in tensors]


def _check_cudnn(q, k, v, is_packed, is_backward):
    major, _ = torch.cuda.get_device_capability()
    widths = q.shape[-1], v.shape[-1]
    assert major >= 8 and q.dtype != torch.float32, "cuDNN has no such attention"
    if not is_packed:
        assert max(widths) <= (256 if major in (9, 10) else 128), "the heads are too wide"
        assert k.shape[1] > 1, "cuDNN takes no sequence of one key"
        return
    assert major in (9, 10), "this GPU has no cuDNN attention for packed inputs"
    wide = [(192, 128)] if is_backward else [(192, 128), (192, 192), (256, 128), (256, 256)]
    assert max(widths) <= 128 or (major == 10 and widths in wide), "the heads are too wide"
    assert all(len(x) * x.stride(0) < 2**31 for x in (q, k, v)), "offsets must fit in int32"


def _cudnn(
    is_backward,
    query,
    key,
    value,
    attn_bias,
    cum_seq_q,
    cum_seq_k,
    max_q,
    max_k,
    dropout_p,
    is_causal,
    scale,
    seed,
    **_,
):
    q, k, v = _rows_first(query, key, value)
    _check_alignment(q, k, v)
    _check_cudnn(q, k, v, cum_seq_q is not None, is_backward)
    if attn_bias is not None:
        assert cum_seq_q is None, "packed inputs can have no bias"
        assert attn_bias.storage_offset() * attn_bias.itemsize % 16 == 0, "the bias is not aligned"
        heads = attn_bias.shape[1] if attn_bias.dim() == 4 else 1
        attn_bias = attn_bias.expand(len(q), heads, q.shape[1], k.shape[1])
    segments = []
    for queries, keys, rows, columns in _sequences(q, k, cum_seq_q, cum_seq_k, max_q, max_k):
        assert columns or not rows, "a query sees no key"
        bias = None if attn_bias is None else attn_bias[queries]
        segments.append(Segment(queries, keys, high=0 if is_causal else math.inf, bias=bias))
    return Attention(q, k, v, segments, scale, dropout_p, seed)


def _cudnn_attention_forward(results, has_values, **arguments):
    out, lse, *_, seed, _, _ = results
    attention = _cudnn(is_backward=False, **arguments)
    seed.fill_(arguments["seed"])
    if has_values:
        lses = _by_segment(lse, attention.q, attention.segments)
        attention.forward(*_rows_first(out), lses, -math.inf)


def _check_plan(out, grad, arguments):
    """PyTorch 2.11 finds a thread's plan without these two strides, although the plan has them.

    Later versions build another plan. The finding stands for them too, since seqsync supports both.
    """
    if grad.stride(-1) != 1:
        grad = out  # PyTorch copies it into that layout
    strides = [
        [step for step, size in zip(x.stride(), x.shape, strict=True) if size > 1]
        for x in (out, grad)
    ]
    operands = (arguments[name] for name in ("query", "key", "value", "attn_bias", "cum_seq_q"))
    key = (
        threading.get_native_id(),
        *(None if x is None else (x.dtype, x.shape, x.stride()) for x in operands),
        *(arguments[name] for name in ("max_q", "max_k", "dropout_p", "is_causal")),
    )
    if (planned := _backward_plans.setdefault(key, strides)) != strides:
        mock_gpu.report(
            f"cuDNN's plan for an output of {list(out.shape)} is reused with other strides: "
            f"the output and its gradient have {strides}, and the plan has {planned}"
        )


def _cudnn_attention_backward(grad_out, out, logsumexp, results, has_values, **arguments):
    _check_plan(out, grad_out, arguments)
    attention = _cudnn(is_backward=True, **arguments | {"seed": arguments["philox_seed"]})
    out, *gradients = _rows_first(out, grad_out, *results)
    _check_alignment(out)
    lses = _by_segment(logsumexp, attention.q, attention.segments)
    if has_values:
        attention.backward(out, lses, *gradients)


OPERATORS = (
    _flash_attention_forward,
    _flash_attention_backward,
    _efficient_attention_forward,
    _efficient_attention_backward,
    _cudnn_attention_forward,
    _cudnn_attention_backward,
)
