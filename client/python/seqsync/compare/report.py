"""The table that `seqsync-compare` prints, and the JSON of its option --report."""

from __future__ import annotations

import math
import os
import re
import textwrap
from collections.abc import Iterator, Sequence
from typing import Any

import seqsync
from seqsync.compare import measures
from seqsync.compare.measures import StepOfRun, difference
from seqsync.compare.records import SplitModel
from seqsync.compare.runs import CommandRun
from seqsync.compare.verdict import ROUNDING, RunVerdict, rates_text

_WIDTH = 100
_WARNINGS_MAX = 3
_NOTABLE_RATIO = 0.9  # of the peaks


def text(verdict: RunVerdict, runs: Sequence[CommandRun]) -> str:
    """`runs` has the plain run, and then any split run and second plain run."""
    parts = []
    if len(runs) > 1:
        notes = [*_split_lines(runs[1]), *_memory_lines(*runs[:2])]
        parts = [_step_table(runs), _cost_table(*runs[:2]), notes]
    parts.append(textwrap.wrap(f"{verdict.kind.name}: {verdict.reason}.", _WIDTH))
    return "\n\n".join("\n".join(lines) for lines in parts if lines)


def _aligned(rows: list[list[str]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["   ".join(map(str.ljust, row, widths)).rstrip() for row in rows]


def _step_table(runs: Sequence[CommandRun]) -> list[str]:
    plain, split, *second = map(measures.steps_of, runs)
    rows = [["step", "learning rate", "samples", "gradient differs by", "weight change differs by"]]
    for index, (a, b) in enumerate(zip(plain, split, strict=False)):
        rates = rates_text(a)
        if not measures.have_equal_rates(a, b):
            rates += f" (split: {rates_text(b)})"
        gradient = f"{difference(a.gradient, b.gradient):.1e}"
        change = f"{difference(a.change, b.change):.1e}"
        if _is_hidden_by_clipping(a, b):
            gradient += f", before clipping {difference(a.norms, b.norms):.1e}"
        if second and index < len(second[0]):
            again = second[0][index]
            gradient += f" (plain: {difference(a.gradient, again.gradient):.1e})"
            change += f" (plain: {difference(a.change, again.change):.1e})"
        if not any(a.change) and not any(b.change):
            change = "no change"
        rows.append([str(index + 1), rates, _samples_text(a, b), gradient, change])
    return _aligned(rows) if len(rows) > 1 else []


def _is_hidden_by_clipping(plain: StepOfRun, split: StepOfRun) -> bool:
    if len(plain.norms) != len(split.norms):
        return False
    least = max(ROUNDING["float32"], 2 * difference(plain.gradient, split.gradient))
    return difference(plain.norms, split.norms) > least


def _samples_text(plain: StepOfRun, split: StepOfRun) -> str:
    if not plain.batches and not split.batches:
        return "no DataLoader seen"
    batches = "1 batch" if plain.batches == 1 else f"{plain.batches} batches"
    if plain.batches != split.batches:
        return f"{batches} (split: {split.batches})"
    return f"{batches}, {'same' if plain.checksums == split.checksums else 'not the same'}"


def _cost_table(plain: CommandRun, split: CommandRun) -> list[str]:
    if not split.ranks:
        return []
    has_gpu = any(record.gpu for record in split.ranks.values())
    peaks = [measures.peak_bytes(run) for run in (plain, split)]
    seconds = [measures.step_seconds(run) for run in (plain, split)]
    return _aligned(
        [
            ["", "plain", "split", "ratio"],
            [
                f"peak {'GPU' if has_gpu else 'CPU'} memory of the fullest rank",
                *("-" if x is None else size_text(x) for x in peaks),
                _ratio_text(*peaks),
            ],
            [
                "time of a step",
                *("-" if x is None else f"{x:.3g} s" for x in seconds),
                _ratio_text(*seconds),
            ],
        ]
    )


def _ratio_text(plain: float | None, split: float | None) -> str:
    return f"{split / plain:.2f}" if plain and split else "-"


def size_text(count: int) -> str:
    for unit, shift in ("GiB", 30), ("MiB", 20), ("KiB", 10):
        if count >= 1000 << (shift - 10):
            return f"{count / (1 << shift):.3g} {unit}"
    return f"{count} bytes"


def _split_lines(split: CommandRun) -> Iterator[str]:
    for model in measures.models_of(split):
        batches = model.split_batches + model.whole_batches
        line = f"{model.name}: {model.split_batches} of {batches} batches were split"
        if model.split_batches:
            line += f", with {model.flops_share:.0%} of the FLOPs"
        if model.split_batches and model.activation_share is not None:
            line += f"; a rank keeps {model.activation_share:.0%} of the activations"
        yield line
        for operator, source, count in model.gathers:
            yield f"  gathered {size_text(count)} for {operator} at {os.path.basename(source)}"
    warnings = dict.fromkeys(re.findall(r"SeqsyncWarning: (.*)", split.output))
    for warning in list(warnings)[:_WARNINGS_MAX]:
        yield from textwrap.wrap(f"warning: {warning}", _WIDTH, subsequent_indent="  ")


def _memory_lines(plain: CommandRun, split: CommandRun) -> list[str]:
    before, after = measures.peak_bytes(plain), measures.peak_bytes(split)
    if not before or not after or after < _NOTABLE_RATIO * before:
        return []
    text = (
        "The split has saved little memory. Only activations shrink, and seqsync has buffers of "
        "its own, so try longer samples."
    )
    return textwrap.wrap(text, _WIDTH)


def as_json(verdict: RunVerdict, runs: Sequence[CommandRun], split: int) -> dict[str, Any]:
    """Users send this to others. So it has neither the command, nor its output, nor any path."""
    records = [record for run in runs for record in run.ranks.values()]
    versions = {name: text for record in records for name, text in record.versions.items()}
    split_run = runs[1] if len(runs) > 1 else None
    ranks = max((run.ranks for run in runs), key=len).values()
    return {
        "verdict": verdict.kind.name.lower(),
        "reason": verdict.reason,
        "split": split,
        "ranks": len(ranks),
        "versions": {"seqsync": seqsync.__version__, **versions},
        "gpus": [record.gpu for record in ranks if record.gpu],
        "link_bytes_per_second": {k: v for x in records for k, v in x.links.items()},
        "runs": [_run_json(run, runs[0]) for run in runs],
        "models": list(map(_model_json, measures.models_of(split_run) if split_run else [])),
    }


def _run_json(run: CommandRun, plain: CommandRun) -> dict[str, Any]:
    references = [] if run is plain else measures.steps_of(plain)
    steps = []
    for index, step in enumerate(measures.steps_of(run)):
        row: dict[str, Any] = {
            "learning_rates": list(map(_finite, step.learning_rates)),
            "batches": step.batches,
            "norms_before_clipping": step.norms,
            "seconds": step.seconds,
        }
        if index < len(references):
            reference = references[index]
            row["same_samples"] = step.checksums == reference.checksums if step.batches else None
            row["gradient_difference"] = _finite(difference(reference.gradient, step.gradient))
            row["change_difference"] = _finite(difference(reference.change, step.change))
        steps.append(row)
    reserved = [x.reserved_bytes for x in run.ranks.values() if x.reserved_bytes]
    return {
        "name": run.name,
        "ending": run.ending.value,
        "precision": measures.precision(run) if run.ranks else None,
        "peak_bytes": measures.peak_bytes(run),
        "reserved_bytes": max(reserved, default=None),
        "step_seconds": measures.step_seconds(run),
        "steps": steps,
    }


def _finite(value: float) -> float | None:
    """JSON has neither NaN nor infinity."""
    return value if math.isfinite(value) else None


def _model_json(model: SplitModel) -> dict[str, Any]:
    gathers = [{"operator": operator, "bytes": count} for operator, _, count in model.gathers]
    return vars(model) | {"gathers": gathers}
