"""Counts how well the calls of a step are split, for `explain` and for warnings.

One call says too little, since a step may have several, and the script does not mark its steps:

    hidden = model.encoder(x)     # frozen, and so unsplit
    loss = model.decoder(hidden)  # split
    loss.backward()               # ends the step, and warns if it has saved little
"""

from __future__ import annotations

import contextlib
import weakref
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence

import torch
from torch import Tensor, nn

from seqsync.errors import warn
from seqsync.torch._core.context import Context
from seqsync.torch._core.gpu.idle_gpu import IdleProbes
from seqsync.torch._core.options import CallOptions
from seqsync.torch._internals import compat, tree
from seqsync.torch._models.call.checks import CallChecks
from seqsync.torch._models.explain.counts import Counts, counting
from seqsync.torch._models.explain.report import (
    NOTABLE_BYTES,
    AttentionKernel,
    Batches,
    Compiled,
    Gather,
    Report,
    Tiled,
    Unsplit,
    WholeOperator,
    format_size,
    how_to_explain,
)
from seqsync.torch._models.layers.module_tree import LAYERS
from seqsync.torch._sharded.call import MIN_TOKENS, OUTPUT, SplitCall
from seqsync.torch._sharded.kernels.run import OPERAND_OF
from seqsync.torch._sharded.reporting.activations import Measurement
from seqsync.torch._sharded.reporting.flops import imbalance
from seqsync.torch._sharded.reporting.footprint import Footprint, Totals
from seqsync.torch._sharded.reporting.observer import RULE_REMEDY
from seqsync.torch._sharded.tensor import Sharded, entries

_MEASURED_CALLS = 1024  # of one step, which never ends if the script runs no backward pass
_COUNTS_KEPT = 256
_LOST_SHARE = 0.4  # of the memory that splitting could save; losing more draws a warning
_LARGE_BYTES = 256 << 20  # of activations; fewer draw no warning for outputs, losses and estimates
_TINY_BYTES = 32 << 20  # likewise for any cause in a turn, as of a small model beside the main one
_NOTHING_KEPT = "the measured step kept none for a backward pass"
_OTHER_WHOLE_CODE = (
    "compiled layers or marked modules",
    f"their input had no axis of at least {MIN_TOKENS} tokens, or was whole for another reason",
)


class StepRecord:
    """The outermost calls of the latest step, which ends with a backward pass.

    Without gradients, as in evaluation, it ends when a module is split for the second time.
    """

    def __init__(self, on_end: weakref.WeakMethod[Callable[[], None]] | None = None) -> None:
        self.has_warned = False
        self.warns_of_kernels = True
        self.has_split_training = False  # in any step
        self.checked: Footprint | None = None  # of a turn that has needed far more than was counted
        self.awaits_check = False  # of the running backward pass, which then calls `conclude`
        self._batches = Batches()
        self._on_end = on_end  # weak, since the graph of a call refers to its record
        self._ranks = 1
        self._step = 1  # counts training steps
        self._measured_step = 0
        self._activations: Footprint | None = None  # of that step
        self._of_latest_turn: Footprint | None = None
        self.of_own_turns: Footprint | None = None  # in the latest measured step that had one
        self._awaits_loss = False  # of those turns
        self._has_turns = False
        self._why_uncounted = _NOTHING_KEPT
        self._probes = IdleProbes()
        self._counts: dict[Hashable, Counts] = {}  # of unsplit calls, the oldest first
        self._flops_between = 0
        # Unsplit calls without gradients since the end of the step. They may be an evaluation after
        # it or a frozen encoder before the next, so they are reported with both.
        self._between: Counter[tuple[str, str]] = Counter()
        self._begin()

    def _begin(self) -> None:
        self._has_ended = False
        self._trains = False
        self._flops: Counter[str] = Counter()  # "split" and "unsplit"
        self._flops["unsplit"] = self._flops_between
        self._flops_between = 0
        self._whole: Counter[tuple[str, str]] = Counter()  # FLOPs, by operator and reason
        self._gathers: Counter[tuple[str, str]] = Counter()  # bytes, by operator and source line
        self._called: weakref.WeakSet[nn.Module] = weakref.WeakSet()
        self._split: Counter[int] = Counter()  # calls, by the id of the module
        self._unsplit: Counter[tuple[str, str]] = self._between  # calls, by module and reason
        self._between = Counter()

    @property
    def is_empty(self) -> bool:
        return not (self._split or self._unsplit or self._batches.whole)

    @property
    def is_measured_step(self) -> bool:
        """Measuring slows the host down, so only training steps 1, 2, 4, 8 and so on do it.

        Each turn counts as a step. Those of the first call are all measured, with the one that is
        repeated, so that each rank sees its own.
        """
        return self._step.bit_count() == 1 or (self._has_turns and self._step <= self._ranks + 1)

    @property
    def _footprint(self) -> Footprint | None:
        """A rank needs the most memory in its own turn, where it also has outputs and a loss."""
        known = filter(None, (self.checked, self.of_own_turns or self._activations))
        return max(known, key=lambda x: x.peak().kept, default=None)

    def end(self, _grad: Tensor | None = None) -> None:
        """Ends the step, and warns if it has saved little. It also serves as a tensor's hook."""
        if self._has_ended:
            return
        self._has_ended = True
        self._probes.evaluate(self._step)
        was_measured = self.is_measured_step
        self._step += 1
        if not self.awaits_check:
            self.conclude(was_measured)

    def conclude(self, was_measured: bool) -> None:
        if self._on_end and (on_end := self._on_end()):
            on_end()
        if self.has_warned or not (was_measured and self._split) or self._ranks == 1:
            return
        if text := self._lost_time() or self._lost_memory():
            self.has_warned = True
            names = " and ".join(sorted({type(x).__name__ for x in self._called}))
            warn(f"a training step of {names} {text}; {how_to_explain(self._has_turns)}")

    def _lost_memory(self) -> str | None:
        """Returns a warning if this rank keeps far more activations than its share."""
        footprint = self._footprint
        if footprint is None or not (cause := self._memory_cause()):
            return None
        if self._has_turns and footprint.peak().kept < _TINY_BYTES:
            return None
        if self._has_turns and not any(list(x.parameters()) for x in self._called):  # a loss
            return None
        return (
            f"saves little memory: this rank of {self._ranks} keeps about {footprint.share:.0%} "
            f"of the activations of one process; {cause}"
        )

    def _memory_cause(self) -> str | None:
        """The script has asked for kept attention, so that does not count as a loss."""
        footprint = self._footprint
        if footprint is None or not self._saves_little(totals := footprint.peak()):
            return None
        is_large = totals.kept >= _LARGE_BYTES or footprint.uncounted
        if not (is_large or self._saves_little(footprint.saved)):
            return None
        ((cause, nbytes),) = totals.unsplit.most_common(1)
        return f"the largest cause is {format_size(nbytes)} for {cause.name}; {cause.remedy}"

    def _saves_little(self, totals: Totals) -> bool:
        if totals.in_one_process < NOTABLE_BYTES or self._ranks == 1:
            return False
        best = 1 / self._ranks
        if totals.kept / totals.in_one_process - best < _LOST_SHARE * (1 - best):
            return False
        # Otherwise the plan has given this rank more tokens.
        return totals.unsplit.total() >= _LOST_SHARE * totals.kept

    def _lost_time(self) -> str | None:
        """Returns a warning if all ranks have run a kernel on large gathered operands."""
        kernel = next(iter(self._kernels()), None)
        if kernel is None or kernel.bytes < NOTABLE_BYTES or not self.warns_of_kernels:
            return None
        return (
            f"saves no time in {kernel.operator} at {kernel.source}, which every rank runs on "
            f"{format_size(kernel.bytes)} of gathered operands; {RULE_REMEDY}, which also takes an "
            "equal function of PyTorch's operators"
        )

    def _kernels(self) -> list[Gather]:
        """Returns the gathers for operators from outside PyTorch, the largest first."""
        gathers = (Gather(*where, nbytes) for where, nbytes in self._gathers.most_common())
        return [x for x in gathers if _is_kernel(x.operator)]

    def measurement(self, module: nn.Module, options: CallOptions) -> Measurement | None:
        """Returns a measurement for the activations of a call, if one is due."""
        self._of_latest_turn = None
        self._has_turns |= options.is_of_variable
        is_required = options.must_measure
        if not torch.is_grad_enabled():
            return Measurement(module) if is_required else None
        if not (self.is_measured_step or is_required) or compat.in_backward():
            return None
        if self._measured_step != self._step:
            self._measured_step = self._step
            self._activations = Footprint(step=self._step)
            self._why_uncounted = _NOTHING_KEPT
        if reason := self._why_unmeasurable(module):
            self._give_up(reason)
            return None
        if is_required:
            return Measurement(module, predicts=True)
        return Measurement(module) if self._activations else None

    def _why_unmeasurable(self, module: nn.Module) -> str | None:
        if not self._has_ended and self._split.total() + self._unsplit.total() > _MEASURED_CALLS:
            return f"the step had over {_MEASURED_CALLS} calls without a backward pass"
        if any(map(nn.parameter.is_lazy, tree.parameters(module))):
            return "a lazy layer had no weights yet"
        return None

    def _give_up(self, reason: str) -> None:
        """Leaves the measured step without a figure for its activations."""
        self._activations = self.of_own_turns = self.checked = None
        self._why_uncounted = f"{reason} (training step {self._measured_step})"

    @contextlib.contextmanager
    def counting(self, module: nn.Module, inputs: Iterable[Tensor]) -> Iterator[Counts]:
        """Surrounds an unsplit call. Counting slows it, so most steps reuse earlier counts."""
        key = id(module), *(x.numel() for x in inputs)
        if key in self._counts and not self.is_measured_step:
            yield self._counts[key]
            return
        with counting(module) as counts:
            yield counts
        self._counts[key] = counts
        if len(self._counts) > _COUNTS_KEPT:
            del self._counts[next(iter(self._counts))]

    def probe(self, device: torch.device) -> None:
        """Notes whether the GPU has work left, in the training steps that look at that."""
        self._probes.add(self._step, device)

    def add_activations(self, measurement: Measurement, outputs: Iterable[Tensor]) -> Footprint:
        """Adds and returns a call's activations. If they are hidden, the step has no figure."""
        plain: list[Tensor] = []
        for x in outputs:
            if type(x) is Sharded:
                plain.extend(entries(x))
            else:
                plain.append(x)
        footprint = measurement.finish(plain)
        if not torch.is_grad_enabled():
            return footprint
        if footprint.is_partial:
            self._give_up("hooks on saved tensors, such as those of save_on_cpu, hide them")
        elif self._activations:
            self._activations.add(footprint)
            self._of_latest_turn = footprint if self._has_turns else None
        footprint.step = self._step
        return footprint

    def take_as_own(self) -> Footprint | None:
        """Notes that the latest call had this rank's batch. Returns the sum, if it was measured."""
        turn, self._of_latest_turn = self._of_latest_turn, None
        if turn is None:
            self._awaits_loss &= not torch.is_grad_enabled()
            return None
        if self.of_own_turns is None or not self._awaits_loss:
            self.of_own_turns = Footprint(step=self._step)
        self._awaits_loss = True
        self.of_own_turns.add(turn)
        return self.of_own_turns

    def end_own(self) -> Footprint | None:
        """Returns that sum once, for the script's backward pass to add its loss."""
        awaits_loss, self._awaits_loss = self._awaits_loss, False
        return self.of_own_turns if awaits_loss else None

    def add_batches(self, split: int, whole: int) -> None:
        self._batches = Batches(self._batches.split + split, self._batches.whole + whole)

    def add_split(self, module: nn.Module, call: SplitCall) -> None:
        if compat.in_backward():  # a checkpoint repeats a call that has been counted
            return
        is_next_evaluation = id(module) in self._split and not self._trains
        if self._has_ended or is_next_evaluation:
            self._begin()
        self._trains |= torch.is_grad_enabled()
        self.has_split_training |= torch.is_grad_enabled()
        if call.graphs:  # the warning would advise what the script does already
            self._probes.discard(self._step)
        self._split[id(module)] += 1
        self._flops.update(call.flops)
        self._whole.update(call.whole_flops)
        if other := call.flops["unsplit"] - call.whole_flops.total():
            self._whole[_OTHER_WHOLE_CODE] += other
        self._gathers.update(call.gathers)
        self._called.add(module)
        self._ranks = call.group.size

    def add_unsplit(
        self, module: nn.Module, reason: str, trained: Sequence[Tensor] = (), flops: int = 0
    ) -> None:
        """`trained` are the outputs through which a backward pass may enter the call."""
        if compat.in_backward():
            return
        if self._has_ended and not trained:
            self._between[type(module).__name__, reason] += 1
            self._flops_between += flops
            return
        if self._has_ended:
            self._begin()
        self._trains |= bool(trained)
        self._unsplit[type(module).__name__, reason] += 1
        self._flops["unsplit"] += flops
        self._called.add(module)
        for x in trained:
            x.register_hook(self.end)

    def report(self, model: nn.Module, latest: SplitCall | None) -> Report:
        """Traffic and gathers are those of the `latest` split call, with later reads of it."""
        flops = max(self._flops.total(), 1)
        share = self._flops["split"] / flops
        if latest is None or not self._split:
            report = Report(share, 0, [])
        else:
            gathers = [Gather(*where, nbytes) for where, nbytes in latest.gathers.most_common()]
            report = Report(share, latest.bytes_moved, gathers)
            report.gathered_afterwards = latest.gathered_afterwards
            report.imbalance = imbalance(latest)
            report.compiled = [Compiled(*key, calls) for key, calls in latest.graphs.items()]
            report.tiled = [Tiled(*key, calls) for key, calls in latest.tiled.items()]
            report.tile_tokens = latest.runtime.tile_tokens
            kernels = latest.attention_kernels().most_common()
            report.attention = [AttentionKernel(*key, calls) for key, calls in kernels]
        report.batches = self._batches
        report.split_calls = self._split.total()
        unsplit = self._unsplit + self._between
        report.unsplit = [Unsplit(*key, calls) for key, calls in unsplit.most_common()]
        report.kernels = self._kernels()
        report.other_layers = self._other_layers(model)
        whole = self._whole.most_common()
        report.whole_operators = [WholeOperator(*key, count / flops) for key, count in whole]
        self._add_activation_figures(report)
        return report

    def _add_activation_figures(self, report: Report) -> None:
        footprint = self._footprint
        if not self._trains:
            report.why_no_activation_share = "the step's calls ran without gradients"
        elif footprint is None or not (whole := footprint.peak().in_one_process):
            report.why_no_activation_share = self._why_uncounted
        else:
            report.activation_share = footprint.share
            report.kept_attention_share = footprint.kept_attention / whole
            report.memory_cause = self._memory_cause() or ""
            report.measured_step = footprint.step
            report.lacks_own_turn = self._has_turns and self.of_own_turns is None

    def _other_layers(self, model: nn.Module) -> list[str]:
        """Returns the layers outside the step's calls, since calls of one layer go unseen."""
        inside = {layer for module in self._called for layer in module.modules()}
        layers = model.named_modules()
        return [name for name, x in layers if isinstance(x, LAYERS) and x not in inside]


def _is_kernel(operator: str) -> bool:
    """Returns whether the operator comes from outside PyTorch, so that its FLOPs are unknown."""
    if operator in ("whole", "BackwardHookFunction"):
        return False
    if operator.startswith((OUTPUT, "aten.", OPERAND_OF)):
        return False
    namespaces = Tensor, torch, nn.functional, torch.distributed, torch.ops.aten
    return not any(hasattr(namespace, operator.rstrip("=")) for namespace in namespaces)


class RecordedCall(SplitCall):
    """A split call whose backward pass ends the step of `record`."""

    def __init__(self, context: Context, options: CallOptions, record: StepRecord) -> None:
        super().__init__(context, options)
        self.footprint: Footprint | None = None  # if it was measured
        self.checks: CallChecks | None = None  # unless the caller checks it
        self._record = record
        self._may_train = torch.is_grad_enabled()

    def before_attention(self, device: torch.device) -> None:
        if device.type == "cuda" and self.in_forward and self._may_train:
            self._record.probe(device)

    def enter_backward(self) -> None:
        super().enter_backward()
        if compat.in_backward():
            if self.checks:
                self.checks.before_backward()
            losses = self.footprint.losses if self.footprint else ()
            for loss in () if self.deferred_head else losses:  # each rank has computed a shard
                loss.computed = max(loss.computed, loss.elements / self.group.size)
            self._record.end()

    def after_backward(self) -> None:
        super().after_backward()
        if self.checks:
            self.checks.after_backward()
