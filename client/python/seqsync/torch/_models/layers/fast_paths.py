"""Gives PyTorch's attention modules the values of their fast paths.

In eval mode and without gradients, these modules call fused kernels, unless they get a subclass of
`Tensor`. The kernels give other values than the ordinary code:

- `nn.TransformerEncoder` drops the padding, and returns zeros in its place.
- `nn.TransformerEncoderLayer` reads only the weights of its submodules, and does not call them.
  Any value other than 0 in a float mask hides a key.
- That layer and `nn.MultiheadAttention` ignore `is_causal`, and give NaN to a query without keys.

So a copy of PyTorch's `forward` runs, which takes a sharded tensor for a plain one. If it chooses
the fast path, a function of this file computes the kernel's values on shards.
"""

from __future__ import annotations

import contextlib
import functools
import types
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from seqsync import _patches
from seqsync.errors import warn
from seqsync.torch import pickles
from seqsync.torch._internals import compat, dynamo
from seqsync.torch._models import wrap
from seqsync.torch._models.call import hooks
from seqsync.torch._models.layers import compiled_layers
from seqsync.torch._models.wrap import Args, Kwargs, Method, Wrapping
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import SplitCall, is_bypassed, running
from seqsync.torch._sharded.dispatch import dispatch
from seqsync.torch._sharded.interop.entry import entered, wrap_whole
from seqsync.torch._sharded.operators import each_tensor, tensors_in
from seqsync.torch._sharded.tensor import Sharded, full_tensor, is_split

_MODULES = nn.TransformerEncoder, nn.TransformerEncoderLayer, nn.MultiheadAttention
_GELU = 2  # as a layer's `activation_relu_or_gelu`


class _TakesFastPath(Exception):
    """Ends the copy of PyTorch's `forward`, which has computed nothing so far."""


class _NeedsWhole(Exception):
    """Only PyTorch's kernel gives the right values. The text says why."""


class _Overlay(types.SimpleNamespace):
    """Stands for the Python module `base`, in which it replaces some names."""

    def __getattr__(self, name: str) -> object:
        return getattr(self.base, name)


def layers_of(model: nn.Module) -> list[nn.Module]:
    return [x for x in model.modules() if isinstance(x, _MODULES)]


def prepare(model: nn.Module) -> None:
    for module in layers_of(model):
        wrap.wrap(module, as_in_one_process)


@pickles.named("as_in_one_process")
def as_in_one_process(module: nn.Module, args: Args, kwargs: Kwargs) -> Wrapping:
    """Wraps `forward`."""
    if not (running.call or running.turn) or not may_take_fast_path(module):
        return (yield args, kwargs)
    # Any function mode turns the fast path off, but one process has only those of the script.
    if not all(map(_is_of_seqsync, compat.function_modes())):
        return (yield args, kwargs)
    forward: Any = yield from wrap.wrapped_method()
    compiler, _, _ = forward.args
    if compiler and not (
        isinstance(module, nn.TransformerEncoder) and dynamo.is_capture_only(compiler)
    ):
        return (yield args, kwargs)  # Dynamo chooses the path as it does for plain tensors
    kind = next(x for x in _MODULES if isinstance(module, x))
    if not (_is_class_method(forward.args[-1]) and _is_of_pytorch(kind.forward)):
        return _run(module, None, forward, args, kwargs)
    if type(module).forward is kind.forward:
        return _run(module, kind.forward, forward, args, kwargs)
    method = functools.partialmethod(_from_subclass, kind.forward)
    with _patches.attention_modules.replaced(method, of=kind):
        return (yield args, kwargs)


def _from_subclass(module: nn.Module, stock: Method, /, *args: object, **kwargs: object) -> object:
    """Takes the place of PyTorch's `forward`, which that of a subclass may call."""
    if not (running.call or running.turn) or not may_take_fast_path(module):
        return stock(module, *args, **kwargs)
    return _run(module, stock, functools.partial(stock, module), args, kwargs)


def _run(module: Any, stock: Method | None, forward: Method, args: Args, kwargs: Kwargs) -> object:
    """Runs `forward`, which calls PyTorch's `stock` function unless the script has replaced it."""
    if log := operand_log.current():  # which skips the operators of this file
        log.add(type(module).__name__, [*args, *kwargs.values(), *module.parameters()])
    is_nested = any(x.is_nested for x in tensors_in([args, kwargs], []))
    try:
        if running.call and not is_nested and not is_bypassed():
            return _run_split(running.call, module, stock, forward, args, kwargs)
    except _NeedsWhole as error:
        warn(
            f"in eval mode, {type(module).__name__} runs on the whole sequence on every rank, "
            f"because {error}; to split it, call torch.backends.mha.set_fastpath_enabled(False)",
            key="fast path",
            scope=type(module),
        )
    return _run_whole(type(module).__name__, forward, args, kwargs)


@wrap.in_graphs(as_in_one_process)
def _in_graph(module: nn.Module, forward: Method, args: Args, kwargs: Kwargs) -> object:
    """A traced encoder keeps its padding. So it must stay out of a graph that only tiles need."""
    if isinstance(module, nn.TransformerEncoder) and may_take_fast_path(module):
        if running.call is not None and running.call.runtime.tile_tokens:
            return NotImplemented
    return forward(*args, **kwargs)


def may_take_fast_path(module: Any) -> bool:
    """Rules out the usual cases, such as training. PyTorch's own code decides the others."""
    if torch.is_autocast_enabled() or not torch.backends.mha.get_fastpath_enabled():
        return False
    if isinstance(module, nn.TransformerEncoder):
        return getattr(module, "use_nested_tensor", False) and not module.layers[0].training
    attention = getattr(module, "self_attn", module)
    return not module.training and getattr(attention, "batch_first", False)


def _run_split(
    call: SplitCall,
    module: nn.Module,
    stock: Method | None,
    forward: Method,
    args: Args,
    kwargs: Kwargs,
) -> Any:
    if isinstance(module, nn.MultiheadAttention) and _is_compiled(call, call.context.module):
        return forward(*args, **kwargs)  # Dynamo traces its ordinary code
    tensors = tensors_in([args, kwargs], [])
    if stock is None:
        if _needs_gradient([*tensors, *module.parameters()]):
            return forward(*args, **kwargs)
        raise _NeedsWhole("the script has replaced its forward, which may take the fast path")

    args, kwargs = each_tensor((args, kwargs), functools.partial(_first_wrapper, tensors))
    copy = _with_plain_checks(stock, _is_compiled(call, module))
    with contextlib.suppress(_TakesFastPath):
        return copy(module, *args, **kwargs)
    if isinstance(module, nn.TransformerEncoder):
        return _encoder(module, *args, **kwargs)
    if isinstance(module, nn.TransformerEncoderLayer):
        return _layer(module, *args, **kwargs)
    return _attention(module, *args, **kwargs)


def _run_whole(name: str, forward: Method, args: Args, kwargs: Kwargs) -> object:
    """Runs a module as one operator without a rule."""

    def on_plain_tensors(*args: object, **kwargs: object) -> object:
        with entered(None), compat.without_function_modes():
            return forward(*args, **kwargs)

    if Sharded not in map(type, tensors_in([args, kwargs], [])):
        return on_plain_tensors(*args, **kwargs)
    return dispatch(on_plain_tensors, args, kwargs, name, rule=None)


def _is_of_seqsync(value: object) -> bool:
    return str(getattr(value, "__module__", "")).startswith("seqsync.")


def _is_of_pytorch(forward: object) -> bool:
    """Returns False if a subclass or a patch of the class has replaced PyTorch's `forward`."""
    source = getattr(forward, "__globals__", {}).get("__name__")
    return any(source == kind.__module__ for kind in _MODULES)


def _is_class_method(forward: Any) -> bool:
    """Returns False if the script has assigned another `forward` to the module."""
    function = getattr(forward, "func", None)
    return _is_class_method(forward.args[-1]) if function is wrap.run else _is_of_seqsync(function)


def _is_compiled(call: SplitCall, module: nn.Module) -> bool:
    """Whether the script compiles `module` as a whole. A split call compiles only its layers."""
    compilers = (compiled_layers.compiler_inside(call, x, None) for x in module.modules())
    return any(x and not dynamo.is_capture_only(x) for x in compilers)


def _needs_gradient(tensors: Iterable[Tensor]) -> bool:
    return torch.is_grad_enabled() and any(x.requires_grad for x in tensors)


def _first_wrapper(tensors: list[Tensor], x: Tensor) -> Tensor:
    """Self-attention gets one tensor three times, which a split call may have wrapped apart."""
    first = tensors[0]
    if type(first) is not Sharded or is_split(first) or is_split(x):
        return x
    return first if first.local is getattr(x, "local", x) else x


def _with_plain_checks(forward: Any, is_compiled: bool) -> Method:
    """Returns a copy of `forward` that raises `_TakesFastPath` where one process would take it."""
    overlay = _Overlay(
        base=torch,
        overrides=_Overlay(base=torch.overrides, has_torch_function=_stop_if_plain),
        compiler=_Overlay(base=torch.compiler, is_compiling=lambda: is_compiled),
    )
    namespace = {**forward.__globals__, "torch": overlay}
    return types.FunctionType(forward.__code__, namespace, None, forward.__defaults__)


def _stop_if_plain(operands: Iterable[Tensor | None]) -> bool:
    """Replaces the test for subclasses. After it, PyTorch only checks that the kernel can run."""
    tensors = tensors_in(operands, [])
    others = [x for x in tensors if type(x) is not Sharded]
    with compat.without_function_modes():
        has_subclass = torch.overrides.has_torch_function(others)
    lacks_bias = any(x is None for x in operands)
    if has_subclass or lacks_bias or _needs_gradient(tensors):
        return True
    raise _TakesFastPath


# The fast paths on shards. Each has the parameters of PyTorch's `forward`.


def _encoder(
    encoder: nn.TransformerEncoder,
    src: Tensor,
    mask: None = None,
    src_key_padding_mask: Any = None,
    is_causal: bool | None = None,
) -> Any:
    """PyTorch passes the layers a nested tensor, with as many leading tokens as the mask keeps."""
    inner = list(encoder.layers.modules())
    if any(map(hooks.is_followed, [None, *inner])):
        raise _NeedsWhole("the hooks on its layers get nested tensors")
    if not all(_is_of_pytorch(type(x).forward) for x in inner if isinstance(x, _MODULES)):
        raise _NeedsWhole("the own forward of its layers gets nested tensors")

    lengths = full_tensor(src_key_padding_mask).logical_not().sum(1, keepdim=True)
    positions = torch.arange(src.shape[1], device=src.device)
    padding = (positions >= lengths).unsqueeze(-1)
    hidden_keys = positions >= lengths.clamp(min=1)  # an empty sample must not give NaN
    x = src.masked_fill(padding, 0)
    for layer in encoder.layers:
        x = layer(x, src_key_padding_mask=hidden_keys)
    x = x.masked_fill(padding, 0)
    return x if encoder.norm is None else encoder.norm(x)


def _layer(
    layer: nn.TransformerEncoderLayer,
    src: Tensor,
    src_mask: Tensor | None = None,
    src_key_padding_mask: Tensor | None = None,
    is_causal: bool = False,
) -> Tensor:
    def normalize(x: Tensor, norm: nn.LayerNorm) -> Tensor:
        return F.layer_norm(x, x.shape[-1:], norm.weight, norm.bias, norm.eps)

    def attend(x: Tensor) -> Tensor:
        return _attention(layer.self_attn, x, x, x, src_key_padding_mask, False, src_mask)[0]

    def feed_forward(x: Tensor) -> Tensor:
        x = F.linear(x, layer.linear1.weight, layer.linear1.bias)
        x = F.gelu(x) if layer.activation_relu_or_gelu == _GELU else F.relu(x)
        return F.linear(x, layer.linear2.weight, layer.linear2.bias)

    x = src
    for block, norm in (attend, layer.norm1), (feed_forward, layer.norm2):
        update = block(normalize(x, norm) if layer.norm_first else x)
        x = update + x.to(update.dtype)  # the kernel stays in the type of a CPU's autocast
        x = x if layer.norm_first else normalize(x, norm)
    return x


def _attention(
    attention: Any,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    key_padding_mask: Tensor | None = None,
    need_weights: bool = True,
    attn_mask: Tensor | None = None,
    average_attn_weights: bool = True,
    is_causal: bool = False,
) -> tuple[Tensor, Tensor | None]:
    if _has_query_without_keys(attn_mask, key_padding_mask):
        raise _NeedsWhole("its masks hide all keys from a query, for which PyTorch returns NaN")
    assert running.call
    x = wrap_whole(running.call, query).transpose(0, 1)
    output, weights = F.multi_head_attention_forward(
        query=x,
        key=x,
        value=x,
        embed_dim_to_check=attention.embed_dim,
        num_heads=attention.num_heads,
        in_proj_weight=attention.in_proj_weight,
        in_proj_bias=attention.in_proj_bias,
        bias_k=None,
        bias_v=None,
        add_zero_attn=False,
        dropout_p=0.0,
        out_proj_weight=attention.out_proj.weight,
        out_proj_bias=attention.out_proj.bias,
        training=False,
        key_padding_mask=_as_kernel_reads(key_padding_mask, x.dtype),
        need_weights=need_weights,
        attn_mask=_as_kernel_reads(attn_mask, x.dtype),
        average_attn_weights=average_attn_weights,
    )
    return output.transpose(0, 1).contiguous(), weights


def _as_kernel_reads(mask: Tensor | None, dtype: torch.dtype) -> Tensor | None:
    """Returns an additive mask that hides a key wherever `mask` is not 0. It avoids a copy."""
    if mask is None:
        return None
    if mask.dtype == dtype and mask.count_nonzero() == mask.isneginf().count_nonzero():
        return mask
    return torch.zeros_like(mask, dtype=dtype).masked_fill_(mask.bool(), -torch.inf)


def _has_query_without_keys(mask: Tensor | None, padding: Tensor | None) -> bool:
    if mask is None:
        return padding is not None and bool(padding.all(-1).any())
    if padding is None:
        return bool(mask.all(-1).any())
    by_sample = mask.unflatten(0, (len(padding), -1)) if mask.ndim == 3 else [mask] * len(padding)
    return any(x.logical_or(keys).all(-1).any() for x, keys in zip(by_sample, padding, strict=True))
