"""Reads the keys of each query from the arguments of a transformers mask function."""

from __future__ import annotations

from types import FunctionType
from typing import Any

import torch
from torch import Tensor
from transformers import masking_utils

from seqsync.torch import _compat
from seqsync.torch._models.transformers import script_code, sources
from seqsync.torch._sharded import masks
from seqsync.torch._sharded.functions import entered
from seqsync.torch._sharded.masks import Keys
from seqsync.torch._sharded.tensor import full_tensor

MaskArguments = dict[str, Any]

BUILDERS = {"flex": masking_utils.eager_mask}  # flex attention also takes an additive tensor
# With these and their intersections, a query sees one range of keys around itself.
_RANGES = """and_masks causal_mask_function bidirectional_mask_function sliding_window_overlay
    sliding_window_bidirectional_overlay chunked_overlay packed_sequence_mask_function
    remap_positions_for_packed_sequence""".split()


class _Needed(Exception):
    pass


def _refuse(*_: Any) -> Any:
    raise _Needed


def square_shape(options: MaskArguments) -> tuple[int, int] | None:
    """The samples and the tokens, if it is a mask of self-attention without a cache."""
    positions, padding = options.get("cache_position"), options.get("attention_mask")
    shape = options.get("batch_size", 0), options.get("kv_length", 0)
    queries = options.get("q_length") if positions is None else len(positions)
    first = options.get("q_offset", 0) if positions is None else positions[0]
    if queries != shape[1] or first != 0 or options.get("kv_offset") or not min(shape):
        return None
    fits = padding is None or tuple(padding.shape) == shape
    return shape if fits and "mask_function" in options else None


def device_of(options: MaskArguments) -> Any:
    return options.get("device") or getattr(options.get("cache_position"), "device", "cpu")


@_compat.unrecorded
def is_skipped(function: Any, options: MaskArguments) -> bool:
    """Whether `function` needs no tensor, as for causal attention without padding."""
    try:
        build(function, options | {"mask_function": _refuse, "use_vmap": False})
    except (_Needed, RuntimeError):  # vmap may refuse to start
        return False
    return True


@_compat.unrecorded
def build(function: Any, options: MaskArguments) -> Tensor:
    """Once, and so unseen by a checkpoint."""
    with entered(None), torch.no_grad():
        result: Tensor = function(**options)
    return result


def _name(function: object) -> str:
    """The function of `masking_utils` that is or has made `function`, or ""."""
    if not isinstance(function, FunctionType) or sources.home(function) != masking_utils.__name__:
        return ""
    return function.__qualname__.partition(".")[0]


def is_known(kind: str, builder: object) -> bool:
    """Whether `builder` is the library's own for this kind of attention, unchanged."""
    name = _name(sources.undecorated(builder))  # such as sdpa_mask_older_torch
    is_own = name.startswith((f"{kind}_mask", f"{kind}_attention_mask"))
    return is_own and not script_code.in_functions(builder)


def _terms(predicate: object) -> set[str]:
    """The names of the functions that `predicate` combines. Each of the script's is ""."""
    names = {_name(predicate)}
    if isinstance(predicate, FunctionType) and _name(predicate):
        for inner in filter(callable, script_code.closure_of(predicate)):
            names |= _terms(inner)
    return names


def is_packed(predicate: object) -> bool:
    return "packed_sequence_mask_function" in _terms(predicate)


@_compat.unrecorded
@torch.inference_mode(False)
def describe(options: MaskArguments, real: Tensor, gives_zeros: bool) -> Keys | None:
    """None if the keys of some query are no range, apart from padding."""
    predicate, padding = options["mask_function"], options.get("attention_mask")
    (samples, tokens), device = real.shape, device_of(options)
    valid = real if padding is None else real & padding.bool().cpu()
    if _name(predicate) == "causal_mask_function":
        plain = Keys.plain(tokens, causal=True)
        return Keys(plain.low, plain.high, valid, gives_zeros)
    if not _terms(predicate).issubset(_RANGES):
        keys = masks.of_rows(
            lambda *ends: _rows(options, *ends), samples, tokens, tokens, gives_zeros
        )
        return keys and Keys(keys.low, keys.high, keys.valid & real, gives_zeros)
    sample = torch.arange(samples, device=device)[:, None]
    query = torch.arange(tokens, device=device).expand(samples, -1)

    def farthest(direction: int) -> Tensor:
        """A binary search for the last key on one side."""
        end = query
        for bit in reversed(range(tokens.bit_length())):
            key = (end + direction * (1 << bit)).clamp(0, tokens - 1)
            end = key.where(predicate(sample, sample * 0, query, key), end)
        return end.cpu()

    if not predicate(sample, sample * 0, query, query).all():
        return None
    return Keys(farthest(-1), farthest(1) + 1, valid, gives_zeros)


@_compat.unrecorded
@torch.inference_mode(False)
def guess(model: Any, padding: Any, positions: Any, real: Tensor) -> Keys | None:
    """What the mask of `model` will likely be, if its layers take their tokens as planned."""
    modules, config, tokens = list(model.modules()), model.config, real.shape[1]
    stacks = {vars(m)["_seqsync_layer"][0] for m in modules if "_seqsync_layer" in vars(m)}
    kinds = {bool(vars(m)["is_causal"]) for m in modules if "is_causal" in vars(m)}
    if len(stacks) != 1 or None in stacks or len(kinds) != 1:
        return None
    if padding is not None and getattr(padding, "shape", None) != real.shape:
        return None
    is_causal = kinds.pop() and getattr(config, "is_causal", True)
    plain = Keys.plain(tokens, is_causal)
    low, high = plain.low, plain.high
    if is_causal and padding is None and getattr(positions, "shape", ())[1:] == (tokens,):
        starts = (
            full_tensor(positions).cpu().diff(prepend=low[:, :1].expand(len(positions), 1)) != 1
        )
        low = (high - 1).where(starts, 0).cummax(1).values
    window = getattr(config, "sliding_window", None)
    if (
        is_causal
        and window
        and "full_attention" not in (getattr(config, "layer_types", None) or ())
    ):
        low = torch.maximum(low, high - window)
    return Keys(low, high, real if padding is None else real & full_tensor(padding).bool().cpu())


def _rows(options: MaskArguments, first: int, end: int) -> Tensor:
    """Some rows of the mask, as transformers computes them."""
    if options.get("cache_position") is None:
        queries = {"q_length": end - first, "q_offset": first}
    else:
        queries = {"cache_position": options["cache_position"][first:end]}
    skips = "allow_is_causal_skip", "allow_is_bidirectional_skip", "allow_torch_fix"
    return build(masking_utils.sdpa_mask, options | queries | dict.fromkeys(skips, False))[:, 0]
