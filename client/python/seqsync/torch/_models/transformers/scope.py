"""While a transformers model runs split, its masks are described and not built."""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from transformers.masking_utils import ALL_MASK_ATTENTION_FUNCTIONS
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

from seqsync.torch import _compat
from seqsync.torch._models.family import Hints
from seqsync.torch._models.structure import Inputs
from seqsync.torch._models.transformers import attention, mask
from seqsync.torch._models.transformers.padding import Treatment, option
from seqsync.torch._models.wrap import patched
from seqsync.torch._plan.mask import is_window
from seqsync.torch._sharded import masks
from seqsync.torch._sharded.call import MIN_TOKENS, Scope, SplitCall, is_bypassed, running
from seqsync.torch._sharded.masks import Keys, MaskInfo
from seqsync.torch._sharded.placement import NOBODY
from seqsync.torch._sharded.rules.attention import plan
from seqsync.torch._sharded.tensor import defer, full_tensor, simplest

IGNORE = -100


class Pass:
    """One call of an outermost transformers model."""

    def __init__(self, model: nn.Module, inputs: Inputs, hints: Hints, padding: Treatment) -> None:
        self.padding = padding
        self.plans = padding is not Treatment.READ  # the layout of the hidden states
        self.needs_weights = bool(option(model, inputs, "output_attentions"))
        self.separates_documents = False  # with a mask that it has derived from the positions
        self.samples, self.is_part = hints.samples, hints.is_part
        given = hints.labels or inputs
        self.labels = {name: given.get(name) for name in ("labels", "shift_labels")}
        self.sources = {sys.modules.get(type(module).__module__) for module in model.modules()}
        self.masks: list[tuple[tuple[int, int], Callable[[], Keys | None]]] = []  # not yet planned

    def end(self) -> None:
        self.labels, self.masks = {}, []

    def real(self, shape: tuple[int, ...]) -> Tensor:
        """The tokens that were not added to give the ranks' batches one length."""
        counts, tokens = self.samples or ([], None)
        if not tokens or tuple(shape) != (sum(counts), max(tokens)):
            return torch.ones(shape, dtype=torch.bool, device="cpu")
        lengths = [
            length for count, length in zip(counts, tokens, strict=True) for _ in range(count)
        ]
        return torch.arange(shape[1], device="cpu") < torch.tensor(lengths, device="cpu")[:, None]

    def computed(self, keys: Keys, valid: Tensor) -> Tensor:
        """The `valid` tokens, and the padding that may be read, or has or predicts a label."""
        if self.padding is Treatment.READ:
            return torch.ones_like(valid)
        if self.padding is not Treatment.SKIP_ALL:
            return self.real(valid.shape)
        is_causal = bool((keys.high <= torch.arange(1, valid.shape[1] + 1, device="cpu")).all())
        labels, shifted = (
            full_tensor(self.labels.get(name)) for name in ("labels", "shift_labels")
        )
        if getattr(shifted, "shape", None) == valid.shape:
            needed = shifted.cpu() != IGNORE
        elif getattr(labels, "shape", None) == valid.shape:
            needed = labels.cpu() != IGNORE
            needed = F.pad(needed[:, 1:], (0, 1)) if is_causal else needed
        elif self.is_part and is_causal:  # a loss outside may predict each first token
            needed = F.pad(valid[:, 1:], (0, 1)) & (valid.cumsum(1) == 0)
        else:
            return valid
        return valid | self.real(valid.shape).logical_and(needed)


class ModelScope(Scope):
    """One call of a transformers model, which may be inside another."""

    def __init__(self, shared: Pass, model: nn.Module, inputs: Inputs) -> None:
        self.shared, self._model = shared, model
        self.skips_padding = shared.plans
        self.can_restart = shared.padding >= Treatment.SKIP_ADDED
        self._layouts: dict[tuple[str | None, torch.Size], Any] = {}
        given = (inputs.get(name) for name in ("input_ids", "inputs_embeds"))
        self._tokens = next((x.shape[:2] for x in given if isinstance(x, Tensor)), None)
        self._inputs = inputs.get("attention_mask"), inputs.get("position_ids")

    def expected(self, call: SplitCall, shape: torch.Size) -> Any:
        """Embeddings precede the masks. After a wrong guess, the first layer moves them."""
        if shape != self._tokens or len(shape) != 2:
            return None
        if (None, shape) not in self._layouts and self.shared.plans and call.in_forward:
            keys = mask.guess(self._model, *self._inputs, self.shared.real(shape))
            self._layouts[None, shape] = keys and self._place(call, [keys], (shape[0], shape[1]))
        return self._layouts.get((None, shape))

    def layout(self, call: SplitCall, stack: str, shape: torch.Size) -> Any:
        """The axes and the owner of the hidden states of a stack, if the daemon plans them."""
        if (stack, shape) not in self._layouts:
            self._layouts[stack, shape] = len(shape) > 2 and self._plan(call, shape[0], shape[1])
        return self._layouts[stack, shape]

    @_compat.unrecorded
    @torch.inference_mode(False)
    def _plan(self, call: SplitCall, samples: int, tokens: int) -> Any:
        shared, shape = self.shared, (samples, tokens)
        described = [get for size, get in shared.masks if size == shape] if shared.plans else []
        shared.masks = [each for each in shared.masks if each[0] != shape]
        keys = [each for get in described if (each := get())]
        return self._place(call, keys, shape) if keys else None

    @_compat.unrecorded
    @torch.inference_mode(False)
    def _place(self, call: SplitCall, keys: list[Keys], shape: tuple[int, int]) -> Any:
        # Further masks with other padding are those of cross-attention.
        valid = keys[0].valid.expand(shape)
        keys = [each for each in keys if torch.equal(each.valid.expand(shape), valid)]
        computed = self.shared.computed(keys[0], valid)
        # Whether a query without keys gives zeros shows only in attention, which may have sinks.
        keys = [Keys(x.low, x.high, x.valid) for x in keys]
        found = [
            masks.sequences(x, computed) or masks.sequences_with_padding(x, computed) for x in keys
        ]
        if not all(found) or (computed.all() and computed.numel() < MIN_TOKENS):
            return None
        main = min(filter(None, found), key=lambda each: is_window(each.masks[0]))
        ranks = plan(call, main, shape, "auto")[1]
        others = computed & (ranks == NOBODY)  # they see no key, and need no place in the plan
        ranks[others] = call.blocks(int(others.count_nonzero())).ranks
        call.samples = max(call.samples, shape[0])
        index, placement = simplest(call, call.placement(ranks, planned=True))
        return (0, 1) if index is None else (index,), placement

    @contextlib.contextmanager
    def patches(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            if not isinstance(running.scope, ModelScope):
                kinds = {"eager": "eager"}
                for name, function in list(ALL_ATTENTION_FUNCTIONS.items()):
                    if kind := attention.kind_of(function):
                        kinds[name] = kind
                        new = functools.partial(_attention, kind, function)
                        stack.enter_context(_replaced(ALL_ATTENTION_FUNCTIONS, name, new))
                for name in kinds.keys() & ALL_MASK_ATTENTION_FUNCTIONS.keys():
                    new = functools.partial(_mask, kinds[name], ALL_MASK_ATTENTION_FUNCTIONS[name])
                    stack.enter_context(_replaced(ALL_MASK_ATTENTION_FUNCTIONS, name, new))
                for source in self.shared.sources:
                    if function := vars(source).get("eager_attention_forward") if source else None:
                        new = functools.partial(_attention, "eager", function)
                        stack.enter_context(patched(source, "eager_attention_forward", new))
            yield


def _replaced(interface: Any, name: str, function: Any) -> contextlib.AbstractContextManager[None]:
    return patched(interface, "_local_mapping", {**interface._local_mapping, name: function})


def active() -> tuple[SplitCall, Pass] | None:
    """Other threads and unsplit code also reach the replaced functions."""
    if running.call and isinstance(running.scope, ModelScope) and not is_bypassed():
        return running.call, running.scope.shared
    return None


@_compat.uncompiled
def _attention(kind: str, original: Any, module: nn.Module, *args: Any, **kwargs: Any) -> Any:
    if (found := active()) and not found[1].needs_weights:
        call, shared = found
        real = shared.real if shared.samples else None
        if result := attention.planned(call, kind, original, module, args, kwargs, real):
            return result
    return original(module, *args, **kwargs)


@_compat.uncompiled
def _mask(kind: str, original: Any, *args: Any, **options: Any) -> Any:
    if args or not (found := active()) or not (shape := mask.square_shape(options)):
        return original(*args, **options)
    call, shared = found
    shared.separates_documents |= kind != "flash" and mask.is_packed(options["mask_function"])
    if not mask.is_known(kind, original):
        return original(**options)
    options = {name: full_tensor(value) for name, value in options.items()}
    gives_zeros = kind in ("flash", "flex") or (kind == "sdpa" and masks.GIVES_ZEROS)
    keys = functools.cache(lambda: mask.describe(options, shared.real(shape), gives_zeros))
    shared.masks.append((shape, keys))
    build = mask.BUILDERS.get(kind, original)
    if kind == "flash" or mask.is_skipped(build, options):
        return build(**options)
    dtype = torch.bool if kind == "sdpa" else options.get("dtype") or torch.float32
    template = torch.empty(0, dtype=dtype, device=mask.device_of(options))
    deferred = defer(
        call, template, (shape[0], 1, shape[1], shape[1]), lambda: mask.build(build, options)
    )
    deferred.mask_info = MaskInfo(keys, kind == "sdpa")
    return deferred
