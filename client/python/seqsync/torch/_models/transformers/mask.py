"""Reads the keys of each query from the arguments of a transformers mask function.

transformers gives its mask builders a predicate `mask_function(sample, head, query, key)` and the
padding. `describe` turns them into ranges without building the whole mask. For two packed causal
documents of 3 and 2 tokens:

    low  = [0, 0, 0, 3, 3]    # query i sees the keys from low[i] up to, but without, high[i]
    high = [1, 2, 3, 4, 5]

Throughout, `original` is [samples, tokens], and false for the padding that `batches.join` added.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import FunctionType
from typing import Any, NoReturn, TypeGuard

import torch
from torch import Tensor, nn
from transformers import PreTrainedModel, masking_utils

from seqsync.torch import _compat
from seqsync.torch._models.transformers import script_code, sources
from seqsync.torch._sharded import masks
from seqsync.torch._sharded.entry import entered
from seqsync.torch._sharded.masks import Keys
from seqsync.torch._sharded.tensor import full_tensor

MaskArguments = dict[str, Any]
Builder = Callable[..., Tensor]  # such as `masking_utils.sdpa_mask`
_Predicate = Callable[[Tensor, Tensor, Tensor, Tensor], Tensor]

# Flex attention also takes an additive tensor, which can be deferred, unlike a BlockMask.
BUILDERS: dict[str, Builder] = {"flex": masking_utils.eager_mask}
# With these and their intersections, a query sees one range of keys around itself.
_RANGE_PREDICATES = {
    "and_masks",
    "bidirectional_mask_function",
    "causal_mask_function",
    "chunked_overlay",
    "packed_sequence_mask_function",
    "remap_positions_for_packed_sequence",
    "sliding_window_bidirectional_overlay",
    "sliding_window_overlay",
}


class _PredicateCalled(Exception):
    """Stops a builder as soon as it begins to compute a mask."""


def _refuse(*_: object) -> NoReturn:
    raise _PredicateCalled


def has_shape(value: object, shape: torch.Size) -> TypeGuard[Tensor]:
    """Returns whether an argument of a model, which may be anything, has this shape."""
    return getattr(value, "shape", None) == shape


def square_shape(options: MaskArguments) -> tuple[int, int] | None:
    """Returns the numbers of samples and tokens, for a mask of self-attention without a cache."""
    samples = options.get("batch_size", 0)
    tokens = options.get("kv_length", 0)
    positions = options.get("cache_position")  # how older versions give the queries
    if positions is None:
        queries = options.get("q_length")
        first_query = options.get("q_offset", 0)
    else:
        queries = len(positions)
        first_query = positions[0]

    if queries != tokens or first_query != 0 or options.get("kv_offset"):
        return None
    if min(samples, tokens) == 0 or "mask_function" not in options:
        return None
    padding = options.get("attention_mask")
    if padding is not None and tuple(padding.shape) != (samples, tokens):
        return None
    return samples, tokens


def device_of(options: MaskArguments) -> torch.device | str:
    """Returns the device on which transformers would build the mask."""
    default: torch.device | str = getattr(options.get("cache_position"), "device", "cpu")
    return options.get("device") or default


@_compat.unrecorded
def is_skipped(builder: Builder, options: MaskArguments) -> bool:
    """Returns whether `builder` needs no tensor, as for causal attention without padding."""
    try:
        build(builder, options | {"mask_function": _refuse, "use_vmap": False})
    except (_PredicateCalled, RuntimeError):  # vmap may refuse to start
        return False
    return True


@_compat.unrecorded
def build(builder: Builder, options: MaskArguments) -> Tensor:
    """Returns the full mask. It is built only once, so a checkpoint must not record that."""
    with entered(None), torch.no_grad():
        return builder(**options)


def _library_name(function: object) -> str:
    """Returns the name of the function of `masking_utils` that is or made `function`, or ""."""
    if not isinstance(function, FunctionType) or sources.home(function) != masking_utils.__name__:
        return ""
    outermost, _, _ = function.__qualname__.partition(".")
    return outermost


def is_known(kind: str, builder: object) -> bool:
    """Returns whether `builder` is the library's for this kind of attention, and unchanged."""
    name = _library_name(sources.undecorated(builder))  # such as sdpa_mask_older_torch
    if not name.startswith((f"{kind}_mask", f"{kind}_attention_mask")):
        return False
    return not script_code.in_functions(builder)


def _terms(predicate: object) -> set[str]:
    """Returns the names of the functions that `predicate` combines, with "" for the script's."""
    name = _library_name(predicate)
    names = {name}
    if name and isinstance(predicate, FunctionType):
        for inner in filter(callable, script_code.closure_of(predicate)):
            names |= _terms(inner)
    return names


def is_packed(predicate: object) -> bool:
    """Returns whether `predicate` keeps packed documents apart."""
    return "packed_sequence_mask_function" in _terms(predicate)


@_compat.unrecorded
@torch.inference_mode(False)
def describe(options: MaskArguments, original: Tensor, gives_zeros: bool) -> Keys | None:
    """Returns the keys of each query, or None if some are no range, apart from padding."""
    predicate = options["mask_function"]
    samples, tokens = original.shape
    valid = _without_padding(original, options.get("attention_mask"))
    if _library_name(predicate) == "causal_mask_function":
        causal = Keys.plain(tokens, causal=True)
        return Keys(causal.low, causal.high, valid, gives_zeros)
    if not _terms(predicate) <= _RANGE_PREDICATES:
        return _describe_by_rows(options, original, gives_zeros)

    device = device_of(options)
    sample = torch.arange(samples, device=device)[:, None]
    query = torch.arange(tokens, device=device).expand(samples, -1)
    sees_itself = predicate(sample, torch.zeros_like(sample), query, query)
    if not sees_itself.all():
        return None
    first = _farthest_key(predicate, sample, query, direction=-1)
    last = _farthest_key(predicate, sample, query, direction=1)
    return Keys(first, last + 1, valid, gives_zeros)


def _without_padding(original: Tensor, attention_mask: Tensor | None) -> Tensor:
    if attention_mask is None:
        return original
    whole: Tensor = full_tensor(attention_mask)
    return original & whole.bool().cpu()


def _farthest_key(predicate: _Predicate, sample: Tensor, query: Tensor, direction: int) -> Tensor:
    """Returns the last key that each query sees on one side, from a binary search."""
    _, tokens = query.shape
    head = torch.zeros_like(sample)
    farthest = query
    for bit in reversed(range(tokens.bit_length())):
        key = (farthest + direction * (1 << bit)).clamp(0, tokens - 1)
        farthest = key.where(predicate(sample, head, query, key), farthest)
    return farthest.cpu()


def _describe_by_rows(options: MaskArguments, original: Tensor, gives_zeros: bool) -> Keys | None:
    """Evaluates an unknown predicate for all pairs, in blocks of rows to bound the memory."""
    samples, tokens = original.shape
    keys = masks.keys_of_rows(
        functools.partial(_rows, options), samples, tokens, tokens, gives_zeros
    )
    if keys is None:
        return None
    return Keys(keys.low, keys.high, keys.valid & original, gives_zeros)


def _rows(options: MaskArguments, first: int, end: int) -> Tensor:
    """Returns some rows of the mask, as transformers computes them."""
    if options.get("cache_position") is None:
        queries = {"q_length": end - first, "q_offset": first}
    else:
        queries = {"cache_position": options["cache_position"][first:end]}
    no_shortcuts = {
        "allow_is_causal_skip": False,
        "allow_is_bidirectional_skip": False,
        "allow_torch_fix": False,
    }
    return build(masking_utils.sdpa_mask, options | queries | no_shortcuts)[:, 0]


@_compat.unrecorded
@torch.inference_mode(False)
def guess(
    model: PreTrainedModel, padding: Tensor | None, positions: Tensor | None, original: Tensor
) -> Keys | None:
    """Returns the likely mask of `model`, if its layers take their tokens as planned.

    The guess only chooses the layout of the embeddings, so a wrong one changes no number.
    """
    modules = list(model.modules())
    causal_flags = {bool(vars(m)["is_causal"]) for m in modules if "is_causal" in vars(m)}
    if len(causal_flags) != 1 or not _has_one_planned_stack(modules):
        return None
    if padding is not None and not has_shape(padding, original.shape):
        return None

    _, tokens = original.shape
    is_causal = causal_flags.pop() and getattr(model.config, "is_causal", True)
    plain = Keys.plain(tokens, is_causal)
    low = plain.low
    if is_causal:
        may_be_packed = padding is None and getattr(positions, "shape", ())[1:] == (tokens,)
        if may_be_packed:
            low = _document_starts(full_tensor(positions).cpu())
        if window := _window_of_all_layers(model.config):
            low = torch.maximum(low, plain.high - window)
    return Keys(low, plain.high, _without_padding(original, padding))


def _has_one_planned_stack(modules: list[nn.Module]) -> bool:
    stacks = set()
    for module in modules:
        if "_seqsync_layer" in vars(module):
            stack, _ = vars(module)["_seqsync_layer"]
            stacks.add(stack)
    return len(stacks) == 1 and None not in stacks


def _document_starts(positions: Tensor) -> Tensor:
    """Returns for each token the index at which its run of consecutive positions begins."""
    samples, tokens = positions.shape
    zeros = torch.zeros(samples, 1, dtype=torch.int64, device="cpu")
    is_start = positions.diff(prepend=zeros) != 1
    return torch.arange(tokens, device="cpu").where(is_start, 0).cummax(1).values


def _window_of_all_layers(config: object) -> int | None:
    """Returns the sliding window, unless some layer has full attention."""
    layer_types = getattr(config, "layer_types", None) or ()
    if "full_attention" in layer_types:
        return None
    return getattr(config, "sliding_window", None)
