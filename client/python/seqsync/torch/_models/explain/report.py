"""The report of `explain` on how well the calls of a step were split, and its text."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from seqsync._messages import format_size as format_size
from seqsync.torch import pickles
from seqsync.torch._plan.workload import Speeds
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.reporting.flops import Imbalance

_LISTED = 5  # the text names so many gathers and layers
_NOTABLE_SHARE = 0.01  # of the FLOPs; the text does not explain fewer
NOTABLE_BYTES = 512 << 10  # fewer are not worth a warning


@pickles.named("Gather")
class Gather(NamedTuple):
    operator: str
    source: str  # the file and the line outside PyTorch that has called it
    bytes: int


@pickles.named("Unsplit")
class Unsplit(NamedTuple):
    module: str
    reason: str
    calls: int


@pickles.named("WholeOperator")
class WholeOperator(NamedTuple):
    operator: str
    reason: str
    share: float  # of the counted FLOPs


@pickles.named("Compiled")
class Compiled(NamedTuple):
    function: str  # that torch.compile has captured
    stretches: int
    between: Sequence[str]  # the operators outside the stretches, each with its reason
    calls: int


@pickles.named("Tiled")
class Tiled(NamedTuple):
    function: str
    stretches: int  # that ran in tiles
    tiles: int  # of the stretch that had the most, on this rank
    calls: int


@pickles.named("AttentionKernel")
class AttentionKernel(NamedTuple):
    name: str
    is_own_call: bool  # the script's function ran; otherwise seqsync called the kernel
    calls: int


@pickles.named("Batches")
class Batches(NamedTuple):
    """Those of this rank's group under SEQSYNC_SPLIT, over the whole run."""

    split: int = 0
    whole: int = 0


class _Figures(NamedTuple):
    split_share: float
    bytes_moved: int
    gathers: list[Gather]


@pickles.named("Report")
class Report(_Figures):
    """What `explain` returns. It unpacks into three values, and has the others as attributes."""

    split_calls: int = 0
    unsplit: Sequence[Unsplit] = ()
    kernels: Sequence[Gather] = ()
    compiled: Sequence[Compiled] = ()
    tiled: Sequence[Tiled] = ()
    tile_tokens: int | None = None
    attention: Sequence[AttentionKernel] = ()
    other_layers: Sequence[str] = ()
    activation_share: float | None = None
    why_no_activation_share: str = ""
    kept_attention_share: float = 0  # the part of `activation_share` for `keep_attention=True`
    memory_cause: str = ""  # of an `activation_share` that is far above this rank's share
    whole_operators: Sequence[WholeOperator] = ()
    imbalance: Imbalance | None = None
    measured_step: int = 0
    lacks_own_turn: bool = False  # `activation_share` is that for another rank's batch
    gathered_afterwards: int = 0
    batches: Batches = Batches()

    def _share_lines(self) -> list[str]:
        verb = "ran on uneven shards" if self.imbalance else "were split"
        if self.kernels or self.unsplit or self.other_layers:
            lines = [f"{self.split_share:.1%} of the counted FLOPs {verb}; not counted are:"]
        else:
            lines = [f"{self.split_share:.1%} of the FLOPs {verb}"]
        for x in self.kernels:
            lines.append(f"  {x.operator} at {x.source}, which ran whole on gathered operands")
        if self.unsplit:
            lines.append("  some FLOPs of unsplit calls, so the step's share is lower")
        if self.other_layers:
            names = ", ".join(self.other_layers[:_LISTED])
            more = " and others" if len(self.other_layers) > _LISTED else ""
            lines.append(f"  any direct calls of the layers {names}{more}")
        return lines

    def _lost_flops_lines(self) -> list[str]:
        lines = []
        if x := self.imbalance:
            lines.append(
                f"one rank of {x.ranks} computed {x.share:.0%} of the FLOPs on shards in the last "
                f"split call: it held {x.own_rows} of {x.rows} samples or tokens"
            )
        if not self.split_share and not self.whole_operators:
            lines.append(
                "no matrix product, convolution or attention of a split call got a tensor that "
                "seqsync can split; it follows the floating-point inputs of the call, and the "
                "inputs of layers with a weight matrix"
            )
        if sum(whole.share for whole in self.whole_operators) >= _NOTABLE_SHARE:
            for whole in self.whole_operators[:_LISTED]:
                lines.append(f"{whole.share:.1%} ran whole in {whole.operator}: {whole.reason}")
        return lines

    def _activation_lines(self) -> list[str]:
        if self.activation_share is None:
            return [f"the activations were not counted: {self.why_no_activation_share}"]
        lines = [
            f"this rank keeps about {self.activation_share:.0%} of the activations of one process "
            f"for the backward pass (training step {self.measured_step})",
        ]
        if self.lacks_own_turn:
            lines.append(
                "  the rank that has loaded this batch also keeps its outputs and its loss"
            )
        if self.kept_attention_share:
            lines.append(
                f"  {100 * self.kept_attention_share:.0f} points of that are the outputs of "
                "attention, for keep_attention=True"
            )
        if self.memory_cause:
            lines.append(f"  {self.memory_cause}")
        return lines

    def __str__(self) -> str:
        unsplit_calls = sum(entry.calls for entry in self.unsplit)
        lines = self._batch_lines()
        step = "the latest step with a turn" if lines else "this step"
        lines.append(f"calls in {step}: {self.split_calls} split, {unsplit_calls} unsplit")
        lines += [f"  {x.calls} x {x.module} ran unsplit: {x.reason}" for x in self.unsplit]
        if not self.split_calls:
            return "\n".join(lines)
        lines += self._share_lines()
        lines += self._lost_flops_lines()
        lines += self._activation_lines()
        if self.gathered_afterwards >= NOTABLE_BYTES:
            lines.append(
                f"the step saves less than that: {format_size(self.gathered_afterwards)} were "
                "gathered after the call, and the work on them is not counted"
            )
        lines.append(
            f"{format_size(self.bytes_moved)} came from other ranks in the last split call, "
            "besides the K/V of attention"
        )
        for x in self.attention:
            caller = "the model's own function" if x.is_own_call else "seqsync"
            lines.append(f"{x.calls} x attention ran in {x.name}, called by {caller}")
        lines += self._gather_lines()
        lines += self._compiled_lines()
        lines += self._tiled_lines()
        return "\n".join(lines)

    def _batch_lines(self) -> list[str]:
        split, whole = self.batches
        if not whole:
            return []
        total = split + whole
        return [
            f"of the {total} batches of this group so far, {split / total:.0%} were split, and "
            f"{whole / total:.0%} were short and ran whole"
        ]

    def _compiled_lines(self) -> list[str]:
        lines = []
        for x in self.compiled:
            parts = "1 part" if x.stretches == 1 else f"{x.stretches} parts"
            lines.append(f"{x.calls} x {x.function} ran compiled, in {parts}")
            for reason, count in Counter(x.between).items():
                lines.append(f"  not compiled: {count} x {reason}")
        return lines

    def _tiled_lines(self) -> list[str]:
        if self.tile_tokens and not self.tiled:
            if not any(x.stretches for x in self.compiled):
                return ["nothing ran in tiles: no layer was captured"]
            tokens = self.tile_tokens
            return [
                f"nothing ran in tiles: no part with several operators had over {tokens} tokens"
            ]
        lines = []
        for x in self.tiled:
            parts = "1 part" if x.stretches == 1 else f"{x.stretches} parts"
            lines.append(f"{x.calls} x {x.function}: {parts} ran in up to {x.tiles} tiles")
        return lines

    def _gather_lines(self) -> list[str]:
        if not self.gathers:
            return ["nothing was gathered"]
        lines = ["largest gathers:"]
        listed = self.gathers[:_LISTED]
        lines += [f"{format_size(x.bytes):>12}  {x.operator} at {x.source}" for x in listed]
        others = {x.operator for x in self.gathers} - {x.operator for x in listed}
        if others:
            lines.append(f"also on gathered operands: {', '.join(sorted(others))}")
        return lines


def how_to_explain(is_of_variable: bool) -> str:
    """Returns the end of a warning. A script under the variable does not import seqsync."""
    if is_of_variable:
        return "with SEQSYNC_EXPLAIN=1, a report on the first step says why"
    return "seqsync.torch.explain(model) says why, right after such a step"


def largest_gather(call: SplitCall) -> str:
    """Returns the clause of a warning that names the largest gather, if any, and its remedy."""
    if not call.gathers:
        return ""
    (operator, source), nbytes = call.gathers.most_common(1)[0]
    return (
        f"its largest gather is {format_size(nbytes)} for {operator} at {source}; if that operator "
        "does not mix tokens, give it a rule with seqsync.torch.register_rule; "
    )


def describe_link(speeds: Speeds, is_given: bool) -> str:
    """Returns the line that says for which link speed a call was planned."""
    if not speeds.bandwidth:
        return "planned for the daemons' default link speed (measured at 2.5 Gbit/s or more)"
    source = "from" if is_given else "measured; parallelize can set it with"
    return (
        f"planned for {speeds.bandwidth * 8 / 1e6:,g} Mbit/s between nodes "
        f"({source} Speeds(bandwidth={speeds.bandwidth:g}))"
    )
