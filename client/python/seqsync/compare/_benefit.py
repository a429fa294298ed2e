"""Says whether the variable has lowered the peak of memory, and if not, why."""

from __future__ import annotations

from seqsync.compare import measures
from seqsync.compare.measures import size_text
from seqsync.compare.records import PeakPhase, RankRecord
from seqsync.compare.runs import CommandRun

_NOTABLE_RATIO = 0.9  # of the peaks
_NOTABLE_SHARE = 0.1  # of a peak
_DOMINANT_SHARE = 0.6
_TRAINING_BYTES_MIN = 256 << 20  # that training adds; seqsync's own memory hides a saving in less


def saves_memory(plain: CommandRun, split: CommandRun) -> bool | None:
    """Returns None if a run has not reached its peak."""
    before = measures.peak_bytes(plain)
    after = measures.peak_bytes(split)
    return after < _NOTABLE_RATIO * before if before and after else None


def sentence(plain: CommandRun, split: CommandRun) -> str:
    before = measures.fullest(plain.ranks.values())
    after = measures.fullest(split.ranks.values())
    fullest = measures.fullest(measures.processes(split))
    ratio = fullest.peak_bytes / before.peak_bytes
    if saves_memory(plain, split):
        text = f"The peak of memory falls to {ratio:.2f} of the plain run's"
        added = fullest.outside_bytes - before.outside_bytes
        if fullest.peak_bytes + added >= _NOTABLE_RATIO * before.peak_bytes:
            text += f", but {size_text(added)} more are in use outside PyTorch, as by NCCL"
        return f"{text}. {after.kept_gradient_text}" if _keeps_gradients(after) else text
    if (added := before.peak_bytes - before.start_bytes) < _TRAINING_BYTES_MIN:
        return (
            "The model or the samples are too small to show a saving: training adds only "
            f"{size_text(added)} to the plain run's memory"
        )
    subject = "splitting" if after.auto else "the variable"
    cause = _cause(before, after)
    if fullest is not after and after.peak_bytes < _NOTABLE_RATIO * before.peak_bytes:
        cause = "Only the script's own peak falls. A helper keeps frozen weights while it has room"
    return (
        f"But {subject} {'hardly helps' if ratio < 1 else 'does not help'} here: the peak of "
        f"memory is {ratio:.2f} times the plain run's. {cause}"
    )


def _keeps_gradients(split: RankRecord) -> bool:
    is_in_passes = split.peak_phase in (PeakPhase.FORWARD, PeakPhase.BACKWARD)
    return is_in_passes and split.kept_gradient_bytes > _NOTABLE_SHARE * split.peak_bytes


def _cause(plain: RankRecord, split: RankRecord) -> str:
    if split.peak_phase == PeakPhase.START:
        return "It is reached before training begins, and only activations shrink"
    has_grown = split.peak_bytes * _NOTABLE_RATIO > plain.peak_bytes
    if split.peak_phase == PeakPhase.UPDATE and not has_grown:
        return "It is reached in the optimizer's step, which has no activations to split"
    for model in split.models:
        for operator, _, count in model.gathers:
            if count > _NOTABLE_SHARE * split.peak_bytes:
                return f"{model.name} gathers {size_text(count)} for {operator}"
    # Beside small activations, the plain run's peak has all gradients too.
    activations = plain.forward_bytes - plain.resting_bytes
    if _keeps_gradients(split) and activations > split.kept_gradient_bytes / 2:
        return split.kept_gradient_text
    if plain.resting_bytes > _DOMINANT_SHARE * plain.peak_bytes and not has_grown:
        held = "weights, gradients and optimizer states"
        if not plain.gpu:
            held = f"libraries, freed blocks, {held}"
        return (
            f"Of the plain run's {size_text(plain.peak_bytes)}, {size_text(plain.resting_bytes)} "
            f"stay in use between steps, as {held} do. Only activations shrink, and seqsync has "
            "buffers of its own"
        )
    if plain.forward_bytes < (1 - _DOMINANT_SHARE) * plain.peak_bytes and not has_grown:
        return (
            f"Most of it is temporary memory {split.peak_phase}, and the activations are small. "
            "Try longer samples"
        )
    # The models' sizes are unknown, so one that is not split explains nothing beside one that is.
    shares = [(x.activation_share or 0, x.name) for x in split.models if x.is_trained]
    share, name = min(shares, default=(0, ""))
    if share > _NOTABLE_RATIO:
        return f"Splitting saves few or none of the activations of {name}"
    whole = sum(model.whole_batches for model in split.models)
    return (
        f"It is reached {split.peak_phase}. When the backward pass begins, the split run holds "
        f"{size_text(split.forward_bytes)} and the plain run {size_text(plain.forward_bytes)}. "
        "A model's main output is whole, the code outside its call is not split, and seqsync has "
        "buffers of its own" + (f"; {whole} of the batches ran whole" if whole else "")
    )
