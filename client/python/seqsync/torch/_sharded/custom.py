"""Rules for operators outside PyTorch, and the public functions on sharded tensors."""

from __future__ import annotations

import functools
import re
from collections.abc import Callable
from typing import Any, TypeVar, cast

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from seqsync.errors import Error
from seqsync.torch import _compat
from seqsync.torch._sharded import functions
from seqsync.torch._sharded.call import agreed
from seqsync.torch._sharded.dispatch import dispatch
from seqsync.torch._sharded.operators import BY_TARGET, Op, Rule, tensors_in
from seqsync.torch._sharded.rules.gradients import source_of
from seqsync.torch._sharded.rules.labels import choose, parse_terms, run_parts, start_split
from seqsync.torch._sharded.tensor import Sharded, filled, full_tensor, is_split

T = TypeVar("T", bound=Callable[..., Any])

_TERM = r"[a-zA-Z*]*(\.\.\.)?[a-zA-Z*]*"
_PATTERN = re.compile(rf"{_TERM}(,{_TERM})*->{_TERM}(,{_TERM})*")


def local_part(x: Tensor) -> Tensor:
    """This rank's part of a tensor in or from a parallelized model. It needs no communication.

    Args:
        x: A tensor that a hook has seen or the model has returned.

    Returns:
        A plain tensor with this rank's tokens, or `x` if every rank has all of it. If samples and
        tokens are split together, the axis of the samples has size 1. Do not change it in place.
        A loss that each rank computes from its part counts as the mean over the ranks.

    Example:
        model, rows = seqsync.torch.parallelize(model), []
        model.model.layers[0].mlp.register_forward_hook(
            lambda module, args, output: rows.append(seqsync.torch.local_part(output).shape)
        )
        model(**next(iter(loader)))
    """
    if type(x) is not Sharded:
        return x
    if (source := source_of(x)).head:  # which stays, because the other ranks may keep theirs
        source.misses_gradient |= torch.is_grad_enabled()
        return cast(Tensor, source.head.compute())
    return source.local


def whole(x: Tensor) -> Tensor:
    """Gathers a sharded tensor, so that one rank alone or any library can read it. Collective.

    Args:
        x: A tensor that a hook has seen or the model has returned.

    Returns:
        A plain tensor with the values and the gradient of `x`. A plain `x` is returned as it is.

    Example:
        model = seqsync.torch.parallelize(model)
        logits = seqsync.torch.whole(model(**next(iter(loader))).logits)
        if seqsync.torch.rank() == 0:
            print(logits.argmax(-1))
    """
    if type(x) is not Sharded:
        return x
    x.call.operator, x.is_used = "whole", True
    if is_split(x) and x.call.ranks_may_differ:
        if not x.call.reads.agree(x.shared_id, [x]):
            return cast(Tensor, full_tensor(x))
        with agreed():
            return whole(x)
    x = cast(Sharded, filled(x)) if is_split(x) and not x.call.is_skipping else x
    result: Tensor = full_tensor(x)
    if x.cached_layouts:  # the script may change it
        x.cached_layouts.pop(((), None), None)
    return result


def register_rule(function: T, rule: str | Callable[..., Any]) -> T:
    """Lets a fused kernel or a custom autograd function run on parts, instead of gathering.

    Args:
        function: A subclass of `torch.autograd.Function`, an operator of `torch.ops`, or a Python
            function.
        rule: A pattern, or a function with the same arguments that computes the same from other
            operators, such as `scaled_dot_product_attention`. A pattern has one term for each
            tensor argument and result, as in `einsum`. Letters and `...` name axes whose indices
            `function` keeps apart, and `*` an axis that it needs whole. Its backward pass must be
            linear in the gradient, and it must draw no random numbers.

    Returns:
        `function`. For a Python function, a wrapper to call in its place.

    Raises:
        Error: The pattern is malformed. A call raises it if the pattern does not fit its tensors.

    Example:
        class Scale(torch.autograd.Function):
            @staticmethod
            def forward(ctx, x, weight):
                ctx.save_for_backward(x, weight)
                return x * weight

            @staticmethod
            def backward(ctx, grad):
                x, weight = ctx.saved_tensors
                return grad * weight, (grad * x).flatten(0, -2).sum(0)

        seqsync.torch.register_rule(Scale, "...*, * -> ...*")
        scan = seqsync.torch.register_rule(lambda x: x.cumsum(-1), "bc* -> bc*")
    """
    made = Rule(_by_pattern(rule) if isinstance(rule, str) else _by_function(rule), "own")
    functions.install()
    if isinstance(function, type):
        if not issubclass(function, torch.autograd.Function):
            raise Error(f"{function.__name__} is no torch.autograd.Function; pass a function")
        BY_TARGET[function] = made
        return cast(T, function)
    if type(function).__module__.startswith("torch."):
        BY_TARGET.update(dict.fromkeys(_compat.overloads_of(function), made))
        return function

    def plain(*args: Any, **kwargs: Any) -> Any:
        with functions.entered(None):
            return function(*args, **kwargs)

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if Sharded not in map(type, tensors_in((args, kwargs), [])):
            return function(*args, **kwargs)
        return dispatch(plain, args, kwargs, getattr(function, "__name__", "function"), made)

    return cast(T, wrapper)


def _by_function(function: Callable[..., Any]) -> Callable[[Op], Any]:
    return lambda op: function(*op.args, **op.kwargs)


def _by_pattern(pattern: str) -> Callable[[Op], Any]:
    text = pattern.replace(" ", "")
    if not _PATTERN.fullmatch(text):
        raise Error(f"the pattern {pattern!r} is not of the form '...*, * -> ...*'")
    inputs, results = (side.split(",") for side in text.split("->"))

    def apply(op: Op) -> Any:
        tensors = op.tensors()
        labels, outs = parse_terms(inputs, tensors, results)
        if [len(own) for own in labels] != [x.ndim for x in tensors]:
            shapes = ", ".join(str(tuple(x.shape)) for x in tensors)
            raise Error(f"the pattern {pattern!r} of {op.name} does not fit the shapes {shapes}")
        labels = [[x if all(x in out for out in outs) else None for x in own] for own in labels]
        if not any(map(is_split, tensors)):
            tensors[0] = start_split(op.call, tensors[0], [a for a, x in enumerate(labels[0]) if x])
        if (choice := choose(op.call, tensors, labels, outs[0], heavy=False)) is None:
            return NotImplemented
        weights = sum(x.numel() for x in tensors if isinstance(x, nn.Parameter) and x.ndim > 1)
        op.flops = 2 * tensors[0].shape[:-1].numel() * weights
        return run_parts(op.call, op.run_on, tensors, labels, outs, choice)

    return apply


def _flash_attention(op: Op) -> Any:
    """FlashAttention 2, on [samples, tokens, heads, head_dim]."""
    if len(op.args) < 11 or op.kwargs:
        return NotImplemented
    q, k, v, dropout, scale, causal, window, softcap, slopes, _, returns_weights = op.args[:11]
    if tuple(window) != (-1, -1) or softcap or slopes is not None or returns_weights:
        return NotImplemented
    if causal and q.shape[1] != k.shape[1]:  # it aligns the mask with the last query
        return NotImplemented
    if (groups := q.shape[2] // k.shape[2]) > 1:
        k, v = (x.repeat_interleave(groups, 2) for x in (k, v))
    q, k, v = (x.transpose(1, 2) for x in (q, k, v))
    out = F.scaled_dot_product_attention(q, k, v, None, dropout, causal, scale=scale)
    return out.transpose(1, 2).contiguous()


_PER_TOKEN = "...*, *, * -> ...*"
_KERNELS = {
    "liger_kernel.ops.rms_norm.LigerRMSNormFunction": _PER_TOKEN,
    "liger_kernel.ops.layer_norm.LigerLayerNormFunction": _PER_TOKEN,
    "liger_kernel.ops.swiglu.LigerSiLUMulFunction": "...*, ...* -> ...*",
    "liger_kernel.ops.geglu.LigerGELUMulFunction": "...*, ...* -> ...*",
    "liger_kernel.ops.rope.LigerRopeFunction": "b*t*, b*t*, bt*, bt* -> b*t*, b*t*",
    "transformers.models.bloom.modeling_bloom.GeLUFunction": "... -> ...",
    "bitsandbytes.autograd._functions.MatMul4Bit": "...*, **, * -> ...*",
}
BY_TARGET.update({name: Rule(_by_pattern(text), "own") for name, text in _KERNELS.items()})
BY_TARGET["flash_attn.flash_attn_interface.FlashAttnFunc"] = Rule(_flash_attention, "own")
