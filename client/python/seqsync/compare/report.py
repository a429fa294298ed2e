"""The table that `seqsync-compare` prints, and the JSON of its option --report."""

from __future__ import annotations

import math
import os
import re
import textwrap
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import seqsync
from seqsync.compare import _benefit, _tensors, files, measures
from seqsync.compare._codec import CodecEffect
from seqsync.compare.measures import StepOfRun, difference, size_text
from seqsync.compare.records import AutoChoices, ModelCalls, SplitModel, Variant
from seqsync.compare.runs import CommandRun
from seqsync.compare.verdict import ROUNDING, RunVerdict, VerdictKind, begin_alike, rates_text

_WIDTH = 100
_STEP_LINES = 6  # on the screen, with the table's head and foot
_DETAIL_LINES = 5
_BUFFER_NAMES = 3  # in the verdict; the report has all


def text(
    verdict: RunVerdict,
    runs: Sequence[CommandRun],
    judged: Sequence[CommandRun] = (),
    rest: str = "",
) -> str:
    """`runs` has the plain run, and then any split run and second plain run.

    `judged` has the runs in these roles on which the verdict rests, if they are other ones.
    Any perturbed run follows them.
    If `rest` names a file with the full text, long parts are cut to fit on a screen.
    """
    judged = judged or runs
    parts = []
    if len(judged) > 1:
        costs = _cost_table(*_measured(runs, judged))
        table = _call_table(judged[1]) if judged[0].calls else _step_table(judged)
        steps = _cut(table, _STEP_LINES, rest)
        if precision := judged[0].variant.precision:
            steps.insert(0, f"in {precision}:")
        split = runs[1] if precision else judged[1]  # whose gathers have their real sizes
        details = _cut(list(_split_lines(split)), _DETAIL_LINES, rest)
        parts = [steps, costs + details]
    reason = f"{verdict.kind.name}: {_reason(verdict, runs, judged)}."
    parts.append(_wrapped(reason))
    if verdict.files:
        parts[-1].append(f"  {files.first_of(verdict.files)}")
    measured = _measured(runs, judged)[-1]
    models = measures.auto_choices(measured)
    if measured.calls and any(model.fitting_batches for model in models):
        parts[-1].append(
            f"The peak is that of forced splits; {measured.single} may split fewer calls."
        )
    elif models and not measured.calls:
        sentences = [
            "The peak and the time are those of forced turns",
            *(_auto_sentence(model, measured.single or "auto") for model in models),
        ]
        parts[-1] += _wrapped(". ".join(sentences) + ".")
    return "\n\n".join("\n".join(lines) for lines in parts if lines)


def _wrapped(text: str) -> list[str]:
    return textwrap.wrap(text, _WIDTH, break_long_words=False, break_on_hyphens=False)


def _cut(lines: list[str], most: int, rest: str) -> list[str]:
    if not rest or len(lines) <= most:
        return lines
    return [*lines[: most - 1], f"... {len(lines) - most + 1} more lines are in {rest}"]


def _measured(runs: Sequence[CommandRun], judged: Sequence[CommandRun]) -> Sequence[CommandRun]:
    """Returns the plain and the split run whose costs count. A variant has other costs."""
    return (judged if judged[0].variant == Variant() else runs)[:2]


def _method(
    verdict: RunVerdict, runs: Sequence[CommandRun], judged: Sequence[CommandRun]
) -> list[str]:
    """Returns sentences that say why the verdict rests on other runs than the first two."""
    sentences = []
    variant = judged[0].variant
    if verdict.lower:
        sentences.append(f"This verdict is from runs in {variant.precision}. {verdict.lower}")
        if verdict.kind is VerdictKind.SAME:
            sentences.append(
                f"A fault of that size would pass if it does not occur in {variant.precision}"
            )
    if not variant.has_dropout and not verdict.has_other_masks:
        sentences.append(
            "This is with dropout turned off, since the split run draws other masks, as another "
            "seed would"
        )
    elif variant == Variant() and judged[0] is not runs[0]:
        cause = "the first differs from the later runs"
        if judged[0].read and begin_alike(runs[0], judged[0]):
            cause = "the later runs use a cache that the first has filled"
        elif judged[0].read:
            cause = "the later runs seem to have resumed from the first"
        sentences.append(f"The second plain run is the reference, since {cause}")
    return sentences


def _reason(verdict: RunVerdict, runs: Sequence[CommandRun], judged: Sequence[CommandRun]) -> str:
    """Adds to the verdict on the numbers how it was reached, and what it means for the job."""
    sentences = [verdict.reason, *_method(verdict, runs, judged)]
    if verdict.tolerances and (skipped := measures.skipped_buffers(judged[0])):
        names = ", ".join(skipped[:_BUFFER_NAMES])
        if len(skipped) > _BUFFER_NAMES:
            names += f" and {len(skipped) - _BUFFER_NAMES} more"
        sentences.append(f"These buffers were skipped for their size, type or values: {names}")
    if judged[0].calls:
        if verdict.kind is VerdictKind.SAME:
            sentences.append("The script's own result may differ more, as a sampler amplifies that")
        return ". ".join(sentences)
    if verdict.kind is VerdictKind.SAME:
        sentences.append(_tolerance_sentence(verdict))
    if verdict.codec:
        sentences.append(verdict.codec.sentence())
    if verdict.kind is VerdictKind.SAME:
        sentences.append(_benefit.sentence(*_measured(runs, judged)))
        sentences.append(
            "Only these steps were compared: not validation, sampling, checkpoints or later batches"
        )
        if any(record.has_whole_inference for record in judged[1].ranks.values()):
            sentences.append(
                "Calls without gradients could run whole; SEQSYNC_SPLIT_ABOVE=0 splits them too"
            )
    return ". ".join(sentences)


def _tolerance_sentence(verdict: RunVerdict) -> str:
    gradients = [x.gradient for x in verdict.tolerances]
    changes = [x.change for x in verdict.tolerances]
    return (
        f"The tolerance was {_range_text(gradients)} for a gradient, and {_range_text(changes)} "
        "for a weight change"
    )


def _range_text(values: list[float]) -> str:
    return " to ".join(dict.fromkeys([f"{min(values):.2g}", f"{max(values):.2g}"]))


def _auto_sentence(model: AutoChoices, value: str) -> str:
    """The daemon may also split a batch that fits, if the other ranks would wait for it."""
    count = f"up to {model.fitting_batches}" if model.fitting_batches else "none"
    text = f"With {value}, {count} of the {model.batches} batches of {model.name} would run whole"
    if model.most_tokens is None:
        return text
    return f"{text}; the limit for one rank is {model.most_tokens} tokens"


def _aligned(rows: list[list[str]], gap: str = "   ") -> list[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return [gap.join(map(str.ljust, row, widths)).rstrip() for row in rows]


def _step_table(runs: Sequence[CommandRun]) -> list[str]:
    plain, split = map(measures.steps_of, runs[:2])
    second = [measures.steps_of(run) for run in runs[2:3] if run is not runs[0]]
    rows = [["step", "learning rate", "samples", "gradient differs by", "weight change differs by"]]
    rows[0].append("worst tensor")
    tensors = _tensors.TensorComparison(*runs[:2])
    worst_of_steps = []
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
        worst = tensors.worst(index)
        tensor = "-"
        if worst and worst.difference:
            tensor = f"{worst.difference:.1e}"
            worst_of_steps.append((worst.difference, f"{worst.name}, in step {index + 1}"))
        rows.append([str(index + 1), rates, _samples_text(a, b), gradient, change, tensor])
    foot = [f"worst tensor: {max(worst_of_steps)[1]}"] if worst_of_steps else []
    return _aligned(rows, gap="  ") + foot if len(rows) > 1 else []


def _call_table(split: CommandRun) -> list[str]:
    rows = [["model", "calls", "split", "compared", "input differs", "output differs", "tolerance"]]
    for model in sorted(split.calls.values(), key=lambda model: not model.split):
        counts = map(str, (model.calls, model.split, model.compared))
        sizes = (f"{x.size:.1e}" if model.compared else "-" for x in (model.inputs, model.outputs))
        rows.append([model.name, *counts, *sizes, f"{ROUNDING[model.precision]:g}"])
    return _aligned(rows, gap="  ") if split.calls else []


def _is_hidden_by_clipping(plain: StepOfRun, split: StepOfRun) -> bool:
    if len(plain.norms) != len(split.norms):
        return False
    least = max(ROUNDING["float32"], 2 * difference(plain.gradient, split.gradient))
    return difference(plain.norms, split.norms) > least


def _samples_text(plain: StepOfRun, split: StepOfRun) -> str:
    if not plain.batches and not split.batches:
        return "not compared"
    batches = "1 batch" if plain.batches == 1 else f"{plain.batches} batches"
    if plain.batches != split.batches:
        return f"{batches} (split: {split.batches})"
    return f"{batches}, {'same' if plain.checksums == split.checksums else 'not the same'}"


def _cost_table(plain: CommandRun, split: CommandRun) -> list[str]:
    if not split.ranks:
        return []

    def row(name: str, measure: Callable[..., Any], text_of: Callable[..., str]) -> list[str]:
        before, after = measure(plain), measure(split)
        ratio = _ratio_text(before, after)
        return [name, *("-" if x is None else text_of(x) for x in (before, after)), ratio]

    device = "GPU" if any(record.gpu for record in split.ranks.values()) else "CPU"
    rows = [row(f"peak {device} memory of the fullest rank", measures.peak_bytes, size_text)]
    if split.single:
        rows = [row(f"peak {device} memory of the script", measures.script_peak_bytes, size_text)]
    if peak := measures.helper_peak_bytes(split):
        count = len(split.helpers)
        name = f"the fullest of {count} helpers" if count > 1 else "the helper"
        ratio = _ratio_text(measures.peak_bytes(plain), peak)
        rows.append([f"peak {device} memory of {name}", "-", size_text(peak), ratio])
    if device == "GPU":
        rows.append(row("GPU memory outside PyTorch", measures.outside_bytes, size_text))
    timed = split.steps - 1
    name = f"time of a step ({timed} timed)" if timed else "time of a step"
    if not split.calls:
        rows.append(row(name, measures.step_seconds, "{:.3g} s".format))
    heading = "forced turns" if measures.auto_choices(split) else "split"
    return _aligned([["", "plain", heading, "ratio"], *rows])


def _ratio_text(before: float | None, after: float | None) -> str:
    return f"{after / before:.2f}" if before and after else "-"


def _split_lines(split: CommandRun) -> Iterator[str]:
    """Yields the most important lines first."""
    models = sorted(measures.models_of(split), key=lambda model: not model.is_trained)
    for model in () if split.calls else models:
        batches = model.split_batches + model.whole_batches
        line = f"{model.name}: {model.split_batches} of {batches} batches were split"
        if model.split_batches and not model.is_trained:  # Nothing counts all of its whole calls.
            line = f"{model.name}: {model.split_batches} batches without gradients were split"
        if model.split_batches:
            line += f", with {model.flops_share:.0%} of the FLOPs"
        yield line
    for warning in dict.fromkeys(re.findall(r"SeqsyncWarning: (.*)", split.output)):
        yield from textwrap.wrap(f"warning: {warning}", _WIDTH, subsequent_indent="  ")
    for model in models:
        for operator, source, count in model.gathers:
            place = os.path.basename(source)
            yield f"{model.name} gathered {size_text(count)} for {operator} at {place}"


def as_json(
    verdict: RunVerdict, runs: Sequence[CommandRun], split: str, judged: Sequence[CommandRun] = ()
) -> dict[str, Any]:
    """Users send this to others. So it has neither the command, nor its output, nor any path."""
    judged = judged or runs
    records = [record for run in runs for record in run.ranks.values()]
    versions = {name: text for record in records for name, text in record.versions.items()}
    split_run = runs[1] if len(runs) > 1 else None
    processes = max(map(measures.processes, runs), key=len)
    return {
        "verdict": verdict.kind.name.lower(),
        "reason": _reason(verdict, runs, judged),
        "saves_memory": _benefit.saves_memory(*_measured(runs, judged)) if split_run else None,
        "rounding_precision": measures.rounding_precision(*judged) if records else None,
        "tolerances": [tolerance._asdict() for tolerance in verdict.tolerances],
        "codec": verdict.codec and _codec_json(verdict.codec),
        "skipped_buffers": measures.skipped_buffers(judged[0]),
        **_split_json(split, _measured(runs, judged)[-1]),
        "ranks": max(len(run.ranks) for run in runs),
        "versions": {"seqsync": seqsync.__version__, **versions},
        "gpus": [record.gpu for record in processes if record.gpu],
        "link_bytes_per_second": {k: v for x in records for k, v in x.links.items()},
        "runs": [_run_json(run, runs[0]) for run in runs],
        "judged_runs": [_run_json(run, judged[0]) for run in {id(x): x for x in judged}.values()],
        "models": list(map(_model_json, measures.models_of(split_run) if split_run else [])),
    }


def _split_json(split: str, run: CommandRun) -> dict[str, Any]:
    """The key "split" is always the number of ranks that share a batch."""
    if split.isdecimal():
        return {"split": int(split), "auto": None}
    models = measures.auto_choices(run)
    auto = {"value": split, "models": [model._asdict() for model in models]}
    return {"split": max((model.ranks for model in models), default=1), "auto": auto}


def _codec_json(effect: CodecEffect) -> dict[str, Any]:
    return {k: _finite(x) if isinstance(x, float) else x for k, x in effect._asdict().items()}


def _run_json(run: CommandRun, plain: CommandRun) -> dict[str, Any]:
    references = [] if run is plain else measures.steps_of(plain)
    tensors = _tensors.TensorComparison(plain, run)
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
            worst = tensors.worst(index)
            row["worst_tensor"] = worst and worst._asdict()
        steps.append(row)
    reserved = [x.reserved_bytes for x in measures.processes(run) if x.reserved_bytes]
    return {
        "name": run.name,
        "ending": run.ending.value,
        "precision": measures.precision(run) if run.ranks else None,
        "peak_bytes": measures.peak_bytes(run),
        "reserved_bytes": max(reserved, default=None),
        "outside_bytes": measures.outside_bytes(run),
        "script_peak_bytes": measures.script_peak_bytes(run),
        "helpers": [helper._asdict() for helper in run.helpers],
        "step_seconds": measures.step_seconds(run),
        "steps": steps,
        "calls": list(map(_calls_json, run.calls.values())),
    }


def _calls_json(model: ModelCalls) -> dict[str, Any]:
    worst = {"inputs": model.inputs, "outputs": model.outputs}
    sizes = {key: {"difference": _finite(x.size), "call": x.call} for key, x in worst.items()}
    return vars(model) | sizes


def _finite(value: float) -> float | None:
    """JSON has neither NaN nor infinity."""
    return value if math.isfinite(value) else None


def _model_json(model: SplitModel) -> dict[str, Any]:
    gathers = [{"operator": operator, "bytes": count} for operator, _, count in model.gathers]
    return vars(model) | {"gathers": gathers}
