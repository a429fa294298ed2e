"""Notes which calls fit whole, and under `auto` gives them a turn all the same.

Under a number, it does so for calls that would run whole only since they need little of the GPU.

The real run may have longer samples, so no call is left out for being short, unless it looks like
a prompt's. SEQSYNC_SPLIT_ABOVE=0 would replace the user's own limit. It would also split prompts,
which `auto` never does, and their encoder's precision would then widen the limits of the verdict.
"""

from __future__ import annotations

import sys
import weakref
from typing import Any

import torch

from seqsync.compare.records import AutoChoices, RankRecord


class FitWatch:
    def __init__(self) -> None:
        # For each model, whether its training calls fit, by their number among its planned calls
        self._fits: weakref.WeakKeyDictionary[Any, dict[int, bool]] = weakref.WeakKeyDictionary()
        self._has_whole_inference = False

    def install(self, facts: Any) -> None:
        joining: Any = sys.modules["seqsync.torch._split.calls.joining_facts"]
        original = facts.assess
        is_long = joining.is_longer_than_prompt

        def may_be_long(inputs: Any) -> bool:
            """A prompt consists of token IDs."""
            tensors = joining.tensors_of(inputs).values()
            return is_long(inputs) or any(x.is_floating_point() for x in tensors)

        def assess(model: Any, module: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
            found = original(model, module, inputs, *args, **kwargs)
            has_gradients = torch.is_grad_enabled()
            fits = self._fits.setdefault(model, {})
            fits.pop(model.planned_calls, None)  # That call has not come to a plan.
            if has_gradients:
                fits[model.planned_calls] = found.fit.is_whole
            elif found.tokens <= facts.PROMPT_TOKENS and not (
                may_be_long(inputs) or joining.gets_training_batches(module, False)
            ):
                return found
            # A call that may get no turn for balance would need more memory in one.
            if model.run.is_auto and found.fit.is_whole and found.fit.may_balance:
                return facts.Assessment(facts.Fit(facts.Reason.REQUIRED), found.tokens)
            self._has_whole_inference |= found.fit.is_whole and not has_gradients
            return found

        facts.assess = assess
        facts.for_small_call = lambda _: 0
        facts.is_tiny = lambda *_: False
        joining.is_longer_than_prompt = may_be_long

    def write_to(self, record: RankRecord) -> None:
        record.has_whole_inference = self._has_whole_inference
        record.auto = []
        for model, fits in list(self._fits.items()):
            planned = [fit for number, fit in fits.items() if number < model.planned_calls]
            if planned and model.run.is_auto:
                name = type(model.module).__name__
                choices = name, model.run.size(), len(planned), sum(planned), model.run.threshold()
                record.auto.append(AutoChoices(*choices))
