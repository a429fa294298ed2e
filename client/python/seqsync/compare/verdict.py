"""Decides whether the split run has trained as the plain run has, and names what differs.

A split call adds in another order, so it rounds differently. How much that may change a gradient
follows from the precision, and from how much two plain runs differ.

Some models amplify rounding, which a plain run with errors of that size shows: the perturbed run.
It never widens a limit, since a fault could hide below the amplified errors. It only makes a
difference undecided that would otherwise count as a fault. Runs in a higher precision then decide;
see `in_higher_precision`.
"""

from __future__ import annotations

import enum
import math
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from seqsync.compare import _tensors, measures
from seqsync.compare._codec import CodecEffect
from seqsync.compare._guard import limits
from seqsync.compare._guard.changes import Action, OtherMountsError
from seqsync.compare.measures import StepOfRun, difference
from seqsync.compare.records import ModelCalls, Projection
from seqsync.compare.runs import TRACEBACK, CommandRun, Ending

# The relative difference of a gradient that counts as rounding.
# In float64, some tensors may still have 32 bits.
ROUNDING = {"float64": 1e-3, "float32": 1e-3, "tf32": 2e-2, "float16": 2e-2, "bfloat16": 1e-1}
# A difference of up to so many times the perturbed run's may be amplified rounding. In more bits,
# it comes from fewer events, such as one ReLU that switches, and so varies more between runs.
_AMPLIFIED_FACTORS = {"float64": 30, "float32": 30, "tf32": 10, "float16": 10, "bfloat16": 4}
_HIGHER = {"bfloat16": "float32", "float16": "float32", "tf32": "float32", "float32": "float64"}
_FLOPS_SLACK = 0.02  # of a model's FLOPs, that may be split in one precision only
_NOISE_FACTOR = 2  # a limit is at least so many times the difference of two plain runs
_FAULT_FACTOR = 3  # a difference of so many times its limit is a fault; less is undecided
_SCALE_SHARE = 1 / 3  # of a gradient's limit, by which a common factor may differ from 1
_GRADIENT_MAX = 0.25  # greater differences never count as the same, whatever the limit
_CHANGE_MAX = 0.5
_TENSOR_MAX = 0.5
_TENSOR_FACTOR = 1.5  # the limit of a single tensor, over that of all weights together
_START_MAX = 1e-6  # of the initial weights
_EXISTS = re.compile(r"(?<!not )exists|not empty", re.I)
_LOADS = re.compile(r"(?<![a-z])(load(ing)?(?![a-z])|resum)", re.I)  # but not a data loader
# These find messages of seqsync itself in the output of a run.
_SEVERAL_PROCESSES = re.compile(r"is for a script in one process, but this run has (\d+)")
_ONE_PROCESS = "splits nothing in a single process"

ONE_PROCESS_ADVICE = (
    "If the script is written for one GPU, start it with python and use --split single. If it is "
    "data-parallel, start several ranks with a launcher"
)
_ONLY_STEPS = (
    "A script that generates or evaluates is compared only with --split single, if it calls a "
    "model, builds no optimizer and runs no backward pass"
)

_TO_SPLIT = (
    "A split needs a second visible GPU, and token IDs need a sample of over 1,024 tokens or "
    "SEQSYNC_SPLIT_ABOVE=0. See the split run's warnings"
)
_UNCOMPARED = (
    "That happens if a call returns no tensor, or follows one whose outputs need gradients or were "
    "too large to store"
)


class VerdictKind(enum.IntEnum):
    """The values are the exit statuses."""

    SAME = 0
    DIFFERENT = 1
    UNDECIDED = 2


class Tolerance(NamedTuple):
    """The greatest relative differences that pass in one step."""

    gradient: float
    change: float


class RunVerdict(NamedTuple):
    kind: VerdictKind
    reason: str  # it goes into the report, and so has no paths
    needs_second_run: bool = False  # a second plain run could change the outcome
    has_other_masks: bool = False  # runs without dropout could change it
    files: tuple[Path, ...] = ()  # those of which the reason speaks
    needs_perturbed_run: bool = False  # amplified rounding could explain the difference
    is_amplified: bool = False  # rounding explains it, as when the perturbed run differs as much
    needs_more_bits: bool = False  # runs in a higher precision could decide
    lower: str = ""  # if they have decided, the finding in the script's own precision
    tolerances: tuple[Tolerance, ...] = ()  # of the steps whose numbers were judged
    codec: CodecEffect | None = None


def _undecided(reason: str) -> RunVerdict:
    return RunVerdict(VerdictKind.UNDECIDED, reason)


def _amplified(reason: str) -> RunVerdict:
    return RunVerdict(VerdictKind.UNDECIDED, reason, is_amplified=True, needs_more_bits=True)


def _different(reason: str) -> RunVerdict:
    return RunVerdict(VerdictKind.DIFFERENT, reason, needs_second_run=True)


def _beyond_rounding(reason: str) -> RunVerdict:
    return _different(reason)._replace(needs_perturbed_run=True)


def obstacle_of_plain_run(plain: CommandRun) -> RunVerdict | None:
    """Returns why the split run need not even start."""
    if any(record.variable for record in plain.ranks.values()):
        return _undecided("the command sets SEQSYNC_SPLIT itself; remove that")
    if plain.single and (found := _SEVERAL_PROCESSES.search(plain.output)):
        return _undecided(
            f"--split {plain.single} is for a script in one process, but the command starts "
            f"{found[1]}. Start the script with python, or use --split auto if it is data-parallel"
        )
    # That the split run fits is worth knowing, but only in the script's own precision.
    is_of_use = plain.ending is Ending.OUT_OF_MEMORY and not plain.variant.precision
    return None if is_of_use else _obstacle(plain)


def _obstacle(run: CommandRun) -> RunVerdict | None:
    if run.refusal:
        return _refused(run)
    if run.ending is Ending.TIMED_OUT and run.calls:
        return _undecided(f"the {run.name} has neither ended nor made a call within --timeout")
    if run.ending is Ending.TIMED_OUT:
        reason = f"the {run.name} has made no step within --timeout"
        return _undecided(reason if run.steps or not run.has_probe else f"{reason}. {_ONLY_STEPS}")
    if run.ending is Ending.OUT_OF_MEMORY:
        return _undecided(f"the {run.name} has run out of memory in {run.position}")
    if limits.UNGUARDED in run.output:
        return _unguarded(run, "a service has started a process for it")
    if not run.is_complete and (files := _files_behind_error(run)):
        reason = (
            f"the {run.name} has failed before the end of {run.position}. If its error is "
            "about a file that an earlier run has written, turn saving off"
        )
        return RunVerdict(VerdictKind.UNDECIDED, reason, files=tuple(files))
    if not run.is_complete:
        return _undecided(f"the {run.name} has failed before the end of {run.position}")
    return None if run.calls else _obstacle_of_steps(run)


def _obstacle_of_steps(run: CommandRun) -> RunVerdict | None:
    if not run.steps and run.read:
        return _resumed(run)
    if not run.steps:
        advice = "The command must train on this machine, with a Python that has seqsync installed"
        if run.has_probe:
            advice = f"{_ONLY_STEPS}. If it should train, see in its output why it has ended"
        return _undecided(f"no optimizer of PyTorch has made a step in the {run.name}. {advice}")
    if not any(step.updates for record in run.ranks.values() for step in record.steps):
        return _undecided(
            "the command changes its weights without calling `step` of a PyTorch optimizer, so its "
            "gradients cannot be compared. For the comparison, use such an optimizer, and turn off "
            "any option that updates the weights during the backward pass"
        )
    if len(run.ranks) < measures.world_size(run):
        return _undecided(
            f"only {len(run.ranks)} of {measures.world_size(run)} ranks have made a step on this "
            "machine; run the command on one node"
        )
    return None


def _files_behind_error(run: CommandRun) -> list[Path]:
    """Returns the files of earlier runs over which a failed run seems to have tripped."""
    before, _, error = run.output_to_error.partition(TRACEBACK)
    if not error or "ChildFailedError" in error:  # The script has ended without a traceback.
        lines = [x for x in before.splitlines() if x.strip() and "torch/distributed/" not in x]
        error = "".join(lines[-1:])
    message = error.rpartition("\n")[2]
    words = {word.rstrip(".:") for word in re.split(r"""[\s/'"`(),]""", message)}
    if named := [path for path in run.found if path.name in words]:
        return named
    if _EXISTS.search(error):  # A trainer may refuse an output folder that has files.
        return run.found
    return run.read if _LOADS.search(error) else []


def _refused(run: CommandRun) -> RunVerdict:
    assert run.refusal
    _, change, error = run.refusal
    cause = getattr(error, "strerror", None) or type(error).__name__
    if isinstance(error, OtherMountsError):
        return _unguarded(run, "one of its processes has other mounts, as in a container")
    if not change:
        return _undecided(
            f"the {run.name} was stopped, since it was about to change a file whose name could not "
            f"be read ({cause}). To run it anyway, {limits.WITHOUT_PROTECTION}"
        )
    if change.action is Action.START:
        return _unguarded(run, f"it was about to start {change.path.name}")
    target = "an old folder" if change.path.is_dir() else "an old file that is too large to copy"
    remedy = "Give the command a new output folder"
    if error:
        target = f"an old file that could not be copied ({cause})"
    elif change.action is Action.UPDATE:
        target = "an old file, such as a database or a memory-mapped data set"
        remedy = "Open it read-only, or give the command a copy"
    reason = (
        f"the {run.name} was stopped before it could {change.action.value} {target}. Nothing is "
        f"lost. {remedy}, or allow the change with --overwrite and the path"
    )
    return RunVerdict(VerdictKind.UNDECIDED, reason, files=(change.path,))


def _unguarded(run: CommandRun, cause: str) -> RunVerdict:
    return _undecided(
        f"the {run.name} was stopped, since {cause}. Your files cannot be protected from that. "
        f"{limits.REMEDY}"
    )


def _resumed(run: CommandRun) -> RunVerdict:
    reason = (
        f"the {run.name} seems to have resumed: it has read the files of an earlier run, and does "
        "not begin where that run began. Turn resuming or saving off, and give the command a new "
        "output folder. If those files are only a cache, look for a seed from the clock instead"
    )
    return RunVerdict(VerdictKind.UNDECIDED, reason, files=tuple(run.read))


def begin_alike(a: CommandRun, b: CommandRun) -> bool:
    """Returns whether two runs have the same weights before their first step."""
    first, second = (measures.steps_of(run)[0].weights for run in (a, b))
    return not difference(first, second) > _START_MAX  # NaN is reported later


def judge(
    plain: CommandRun,
    split: CommandRun,
    second: CommandRun | None = None,
    perturbed: CommandRun | None = None,
) -> RunVerdict:
    """The last two are other plain runs. Without them, the verdict says whether they are needed."""
    if plain.ending is Ending.OUT_OF_MEMORY:
        return _without_plain_run(plain, split)
    if split.ending is Ending.FINISHED and not split.steps and not split.read and plain.steps:
        return _undecided("the split run has ended without a step; it may have resumed")
    for run in filter(None, (plain, split, second, perturbed)):
        if obstacle := _obstacle(run):
            return obstacle
    if plain.calls:
        findings = list(_findings_in_calls(plain, split, second or plain, perturbed or plain))
        return _gravest(findings) if findings else _same_calls(split)
    comparison = _Judge(plain, split, second, perturbed)
    if findings := list(comparison.findings()):
        verdict = _gravest(findings)
    else:
        doubt = _nothing_compared(plain, split) or _rounded_by_another_model(plain, split, second)
        verdict = doubt or _same(plain, split, second)
    return verdict._replace(tolerances=tuple(comparison.tolerances))


def _gravest(findings: list[RunVerdict]) -> RunVerdict:
    faults = [finding for finding in findings if finding.kind is VerdictKind.DIFFERENT]
    unexplained = [finding for finding in findings if not finding.is_amplified]
    return (faults or unexplained or findings)[0]


def _findings_in_calls(*runs: CommandRun) -> Iterator[RunVerdict]:
    """Takes the plain, the split, the second and the perturbed run, which have not trained."""
    for key, model in (runs[1].calls | runs[0].calls).items():
        absent = ModelCalls(model.name, model.precision)
        plain, split, second, perturbed = (run.calls.get(key, absent) for run in runs)
        of_inputs = _deviation("input", split, second, perturbed)
        finding = of_inputs or _deviation("output", split, second, perturbed)
        if finding and measures.has_other_masks(runs[1]):
            reason = "dropout draws other masks in the split run; call eval() on the model"
            finding = _undecided(reason)._replace(has_other_masks=True)
        if finding:
            yield finding
        elif plain.calls == second.calls != split.calls:
            counts = f"{split.calls} calls in the split run, and {plain.calls} in the plain run"
            # Rounding may end a loop, if the script has gone on with outputs of its own.
            pairs = ((x, runs[0].calls.get(key, x)) for key, x in runs[1].calls.items())
            has_followed = all(a.compared >= min(a.calls, b.calls) for a, b in pairs)
            yield (_different if has_followed else _undecided)(f"{model.name} has {counts}")


def _deviation(what: str, *models: ModelCalls) -> RunVerdict | None:
    """Judges the inputs or the outputs of a model in the split run, as `_Judge` does a gradient."""
    worst, noise, amplified = (x.inputs if what == "input" else x.outputs for x in models)
    precision = models[0].precision
    limit = ROUNDING[precision]
    if worst.size <= limit:
        return None
    tensor = f"the {what} {worst.tensor!r}" if worst.tensor else f"the {what}"
    text = f"in call {worst.call} of {models[0].name}, {tensor} "
    if math.isinf(worst.size):
        text += "has another shape or type, or is zero or not finite in only one run"
    else:
        text += f"differs by {worst.size:.2g} of its norm (tolerance {limit:.2g})"
    if worst.size <= _FAULT_FACTOR * _NOISE_FACTOR * noise.size:
        return _undecided(f"{text}, but two plain runs differ too; give the script a fixed seed")
    if worst.size <= _AMPLIFIED_FACTORS[precision] * amplified.size:
        return _amplified(
            f"{text}. But the model amplifies rounding: errors of that size change the plain run "
            f"by {amplified.size:.2g} there, so a fault cannot be told from them"
        )
    if worst.size > _FAULT_FACTOR * limit:
        return _beyond_rounding(text)
    doubt = f"{text}, which is much for rounding in {precision}, but little for a fault"
    return _beyond_rounding(doubt)._replace(kind=VerdictKind.UNDECIDED, needs_more_bits=True)


def _same_calls(split: CommandRun) -> RunVerdict:
    models = [model for model in split.calls.values() if model.split]
    if not models:
        return _undecided(f"seqsync has split no call, so the equal runs show nothing. {_TO_SPLIT}")
    if unchecked := [model.name for model in models if not model.compared_split]:
        return _undecided(
            f"no split call of {unchecked[0]} could be compared. {_UNCOMPARED}. Use fewer sampling "
            "steps or a shorter sample, and call the models under torch.no_grad()"
        )
    compared = sum(model.compared_split for model in models)
    reason = f"{compared} split call(s) have the outputs of whole calls on the same inputs"
    reason += ", up to rounding"
    if others := sum(model.split for model in models) - compared:
        reason += f". {others} more could not be compared. {_UNCOMPARED}"
    return RunVerdict(VerdictKind.SAME, reason)


def _rounded_by_another_model(
    plain: CommandRun, split: CommandRun, second: CommandRun | None
) -> RunVerdict | None:
    """Keeps a split encoder with fewer bits from widening the limits of the model that trains."""
    own, lowest = measures.rounding_precision(plain), measures.rounding_precision(plain, split)
    if own == lowest or not any(_Judge(plain, split, second, None, own).findings()):
        return None
    return _amplified(f"a split model rounds to {lowest}, which may hide a fault in {own}")


def higher_precision(runs: Sequence[CommandRun]) -> str | None:
    """Returns the precision to try after `runs`, unless the probe has failed to raise theirs."""
    found = measures.rounding_precision(*runs)
    return _HIGHER.get(found) if runs[0].variant.precision in ("", found) else None


def in_higher_precision(
    low: RunVerdict, runs: Sequence[CommandRun], high: RunVerdict, repeated: Sequence[CommandRun]
) -> RunVerdict:
    """Joins the undecided verdict on `runs` with that on their repetition in a higher precision.

    Other types take other kernels, which may lack a fault. So equal runs there count only if
    rounding explains all differences of `runs`, and if as much was split.
    """
    found = f"In {measures.rounding_precision(*runs)}, {low.reason}"
    wanted = repeated[0].variant.precision
    reached = measures.rounding_precision(*repeated)
    if not all(run.is_complete for run in repeated):
        cause = high.reason
        if any(run.ending is Ending.OUT_OF_MEMORY for run in repeated):
            cause += ". Compare with shorter samples or fewer layers"
        elif any(run.ending is Ending.FAILED for run in repeated):
            cause += f". A kernel or a check of the script may not allow {wanted}"
    elif measures.PRECISIONS.index(reached) < measures.PRECISIONS.index(wanted):
        cause = f"a part of the script still computes in {reached}"
    elif high.kind is VerdictKind.UNDECIDED:
        cause = high.reason
    elif high.kind is VerdictKind.SAME and (name := _less_split(runs[1], repeated[1])):
        cause = f"the runs are the same there, but less of {name} was split"
    elif high.kind is VerdictKind.SAME and not low.is_amplified:
        cause = "the runs are the same there, but rounding does not explain the first difference"
    else:
        return high._replace(lower=found)
    reason = f"{low.reason}. Repeating the runs in {wanted} has not decided: {cause}"
    return low._replace(reason=reason, files=low.files or high.files)


def _less_split(split: CommandRun, repeated: CommandRun) -> str | None:
    """Returns the name of a model that has had less of its work split in the `repeated` run."""
    shares = [(x.name, x.flops_share) for x in measures.models_of(repeated) if x.split_batches]
    for model in measures.models_of(split):
        share = max((share for name, share in shares if name == model.name), default=0)
        if model.split_batches and share < model.flops_share - _FLOPS_SLACK:
            return model.name
    return None


def _without_plain_run(plain: CommandRun, split: CommandRun) -> RunVerdict:
    text = f"the plain run has run out of memory in {plain.position}"
    peak = measures.peak_bytes(split)
    if split.ending is Ending.OUT_OF_MEMORY:
        more = "GPUs" if split.single else "ranks"
        advice = f"More {more} help only if its traceback is in a pass of the model"
        if _ONE_PROCESS in split.output:
            advice = f"The command has only one process. {ONE_PROCESS_ADVICE}"
        return _undecided(f"{text}, and the split run in {split.position}. {advice}")
    if obstacle := _obstacle(split):
        return obstacle._replace(reason=f"{text}, and {obstacle.reason}")
    assert peak is not None
    return _undecided(
        f"{text}. The split run fits, with a peak of {peak / 2**30:.3g} GiB. To compare the "
        "numbers, run this again with shorter samples"
    )


def _nothing_compared(plain: CommandRun, split: CommandRun) -> RunVerdict | None:
    if not any(x.is_trained and x.flops_share for x in measures.models_of(split)):
        reason = "seqsync has split no training call, so the equal runs show nothing"
        if split.single:
            reason += f". {_TO_SPLIT}"
        return _undecided(reason)
    steps = measures.steps_of(plain)
    if not any(any(step.gradient) for step in steps):
        return _undecided("no optimizer has had a gradient other than 0")
    if not any(any(step.change) for step in steps):
        return _undecided("no step has changed a weight; raise --steps, or shorten the warm-up")
    return None


def _same(plain: CommandRun, split: CommandRun, second: CommandRun | None) -> RunVerdict:
    steps = "1 step" if plain.steps == 1 else f"{plain.steps} steps"
    precision = measures.rounding_precision(plain, split)
    if second and any(_Judge(plain, split, None, None).findings()):
        within = "but two plain runs differ too, and the split run by no more than they allow"
    else:
        within = f"up to rounding in {precision}"
    reason = f"the split run has the plain run's weights in {steps}, {within}"
    pairs = zip(measures.steps_of(plain), measures.steps_of(split), strict=True)
    if any(a.checksums != b.checksums for a, b in pairs):
        reason += ". The samples are not bitwise equal, as when a split encoder computes them"
    if plain.steps == 1 and any(x.groups for x in plain.buffers.values()):
        reason += ". Comparing the buffers needs at least 2 steps"
    limit = _TENSOR_FACTOR * ROUNDING[precision]
    if small := _tensors.TensorComparison(plain, split).too_small(limit):
        reason += (
            f". In {len(small)} of the tensors, such as {small[0]}, the gradient differs more, "
            "but is too small to tell a fault from rounding"
        )
    return RunVerdict(VerdictKind.SAME, reason)


class _Aspect(NamedTuple):
    name: str
    runs: list[Projection]  # plain, split, second and perturbed
    limit: float
    most: float
    scale_limit: float

    @property
    def noise(self) -> float:
        plain, _, second, _ = self.runs
        return difference(plain, second)

    @property
    def tolerance(self) -> float:
        return min(max(self.limit, _NOISE_FACTOR * self.noise), self.most)


def _aspects(number: int, limit: float, *steps: StepOfRun) -> Iterator[_Aspect]:
    """`limit` is that of the gradient."""
    scale_limit = _SCALE_SHARE * limit
    gradient = f"the gradient of step {number}"
    yield _Aspect(gradient, [step.gradient for step in steps], limit, _GRADIENT_MAX, scale_limit)
    norms = [step.norms for step in steps]
    if len(set(map(len, norms[:3]))) == 1:  # or else one run was ended before it noted the last
        yield _Aspect(f"{gradient} before clipping", norms, limit, _GRADIENT_MAX, scale_limit)
    # Adam moves a weight by the sign of its gradient, which rounding can flip if it is small.
    limit_of_change = 1.5 * math.sqrt(limit)
    change = f"the change of the weights in step {number}"
    changes = [step.change for step in steps]
    yield _Aspect(change, changes, limit_of_change, _CHANGE_MAX, scale_limit)


class _Judge:
    """Compares one aspect after another. Where two plain runs differ, it leaves that aspect out."""

    def __init__(
        self,
        plain: CommandRun,
        split: CommandRun,
        second: CommandRun | None,
        perturbed: CommandRun | None,
        precision: str = "",
    ) -> None:
        self.tolerances: list[Tolerance] = []  # that `findings` has applied
        self._plain = measures.steps_of(plain)
        self._split = measures.steps_of(split)
        self._second = measures.steps_of(second or plain)
        self._perturbed = measures.steps_of(perturbed or plain)
        self._runs = plain, split, second or plain, perturbed or plain
        self._tensors = _tensors.TensorComparison(plain, split)
        self._noise = _tensors.TensorComparison(plain, second or plain)
        self._amplified = _tensors.TensorComparison(plain, perturbed or plain)
        self._precision = precision or measures.rounding_precision(plain, split)
        self._amplified_factor = _AMPLIFIED_FACTORS[self._precision]
        self._has_other_masks = measures.has_other_masks(split)

    def findings(self) -> Iterator[RunVerdict]:
        """Yields the causes before their effects."""
        if finding := self._start():
            yield finding
            return
        if self._precision == "float16" and (finding := self._skipped_steps()):
            yield finding
            return
        yield from self._schedule()
        drift = 0.0  # the differences of the earlier steps' changes
        steps = zip(self._plain, self._split, self._second, self._perturbed, strict=False)
        for number, (plain, split, second, perturbed) in enumerate(steps, 1):
            # Once the weights differ, so do the gradients and the buffers.
            limit = ROUNDING[self._precision] + drift
            drift += difference(plain.change, split.change)
            aspects = list(_aspects(number, limit, plain, split, second, perturbed))
            self.tolerances.append(Tolerance(aspects[0].tolerance, aspects[-1].tolerance))
            for finding in filter(None, self._numbers(number, limit, aspects)):
                yield self._with_samples(number, finding)
                if not finding.is_amplified:  # or else a fault may still exceed the rounding
                    return
            if finding := self._worst_buffer(number, limit):
                yield finding

    def _start(self) -> RunVerdict | None:
        plain, split, second, _ = self._runs
        if not begin_alike(plain, second):
            if second.read:
                return _resumed(second if begin_alike(plain, split) or not split.read else split)
            return _undecided(
                "two plain runs begin with different weights. The command may resume from a "
                "remote store, or draw its weights with a seed of its own choice"
            )
        if not begin_alike(plain, split):
            # A script may initialize weights from the activations of a first batch.
            weights = self._plain[0].weights
            found = difference(weights, self._split[0].weights)
            amplified = difference(weights, self._perturbed[0].weights)
            text = "the split run begins with other weights"
            return self._if_amplified(text, found, amplified) or _beyond_rounding(text)
        if not _tensors.have_equal_layouts(plain, split):
            return _different("the optimizer of the split run has other tensors")
        return None

    def _skipped_steps(self) -> RunVerdict | None:
        plain, split = ([step.batches for step in x] for x in (self._plain, self._split))
        if plain == split:
            return None
        # No numbers have been compared, so a higher precision can only show a fault.
        return _undecided(
            "the runs make their steps after different numbers of batches, as when only one has "
            "skipped a step for an overflow of float16"
        )._replace(needs_more_bits=True)

    def _schedule(self) -> Iterator[RunVerdict]:
        """These do not depend on rounding or on random numbers."""
        if not len(self._plain) == len(self._second) == len(self._perturbed):
            yield _undecided("two plain runs make different numbers of steps")
        elif len(self._plain) != len(self._split):
            counts = f"{len(self._split)}, and the plain run {len(self._plain)}"
            yield _different(f"the number of steps differs: the split run makes {counts}")
        steps = zip(self._plain, self._split, self._second, strict=False)
        for number, (plain, split, second) in enumerate(steps, 1):
            if plain.batches == second.batches != split.batches:
                yield _different(
                    f"the number of steps for the same data differs: step {number} takes "
                    f"{split.batches} batches in the split run, and {plain.batches} in the plain "
                    "run"
                )
            if measures.have_equal_rates(plain, split):
                continue
            if measures.have_equal_rates(plain, second):
                yield _different(
                    f"the learning rate of step {number} is {rates_text(split)} in the split run, "
                    f"and {rates_text(plain)} in the plain run"
                )
            else:
                yield _undecided(f"two plain runs have different learning rates in step {number}")

    def _numbers(
        self, number: int, limit: float, aspects: list[_Aspect]
    ) -> Iterator[RunVerdict | None]:
        yield self._multiple()
        for aspect in aspects:
            yield self._within(number, aspect)
        yield self._worst_tensor(number, limit)

    def _with_samples(self, number: int, finding: RunVerdict) -> RunVerdict:
        """Checksums only explain a finding, since rounding changes samples that a model makes."""
        runs = self._plain, self._split, self._second, self._perturbed
        plain, split, second, perturbed = (steps[number - 1].checksums for steps in runs)
        if plain != second:
            return _undecided(
                f"two plain runs have different samples in step {number}; give the data a fixed "
                "seed. The steps and learning rates are equal"
            )
        if plain == perturbed != split and not finding.has_other_masks:
            cause = f"step {number} has other samples in the split run"
            return finding._replace(reason=f"{cause}, and {finding.reason}")
        return finding

    def _multiple(self) -> RunVerdict | None:
        limit = _TENSOR_FACTOR * ROUNDING[self._precision]
        found = self._tensors.multiples(limit)
        noises = list(map(self._noise.differences, range(len(self._plain))))
        found = [x for x in found if all(noise.get(x.name, 0) <= limit for noise in noises)]
        if not found:
            return None
        if self._has_other_masks:
            return self._other_masks()
        name, factor = max(found, key=lambda multiple: abs(multiple.factor - 1))
        size = f"{factor:.3g} times the plain run's" if factor else "0, unlike the plain run's"
        others = f"; {len(found)} tensors have such a fault" if len(found) > 1 else ""
        text = f"the gradient of {name} is {size}{others}"
        amplified = self._amplified.differences(0).get(name, 0)
        return self._if_amplified(text, abs(factor - 1), amplified) or _beyond_rounding(text)

    def _worst_tensor(self, number: int, limit: float) -> RunVerdict | None:
        comparisons = self._tensors, self._noise, self._amplified
        differences = (x.differences(number - 1) for x in comparisons)
        return self._worst("gradient", number, limit, *differences)

    def _worst_buffer(self, number: int, limit: float) -> RunVerdict | None:
        plain, *others = self._runs
        differences = (measures.buffer_differences(plain, x, number - 1) for x in others)
        return self._worst("value", number, limit, *differences)

    def _worst(
        self,
        what: str,
        number: int,
        limit_of_all: float,
        differences: dict[str, float],
        noise: dict[str, float],
        of_perturbed: dict[str, float],
    ) -> RunVerdict | None:
        limit = _TENSOR_FACTOR * limit_of_all
        tolerances = {
            name: min(max(limit, _NOISE_FACTOR * noise.get(name, 0)), _TENSOR_MAX)
            for name in differences
        }
        beyond = {name: found for name, found in differences.items() if found > tolerances[name]}
        if not beyond:
            return None
        if self._has_other_masks:
            return self._other_masks()
        least = self._amplified_in_gradient(number)
        amplified = {name: max(least, of_perturbed.get(name, 0)) for name in beyond}
        unexplained = [x for x in beyond if beyond[x] > self._amplified_factor * amplified[x]]
        name = max(unexplained or beyond, key=beyond.__getitem__)
        found = beyond[name]
        text = f"the {what} of {name} differs by {found:.2g} of its norm in step {number}"
        text += f" (tolerance {tolerances[name]:.2g})"
        if found <= _FAULT_FACTOR * _NOISE_FACTOR * noise.get(name, 0):
            return _amplified(f"{text}, but by {noise[name]:.2g} between two plain runs too")
        if finding := self._if_amplified(text, found, amplified[name]):
            return finding
        # In fewer bits, rounding can send a token to another expert, and so change a whole tensor.
        if measures.has_32_bits(self._precision) and found > _FAULT_FACTOR * limit:
            return _beyond_rounding(text)
        return self._doubtful(f"{text}, which is much for rounding in {self._precision}")

    def _amplified_in_gradient(self, number: int) -> float:
        """A single norm or tensor of the perturbed run may differ by less, by chance."""
        return difference(self._plain[number - 1].gradient, self._perturbed[number - 1].gradient)

    def _if_amplified(self, text: str, found: float, amplified: float) -> RunVerdict | None:
        """The figures are the differences of the split run and of the perturbed run."""
        if not found <= self._amplified_factor * amplified:
            return None
        return _amplified(
            f"{text}. But the model amplifies rounding: errors of that size change the plain run "
            f"by {amplified:.2g} there, so a fault cannot be told from them"
        )

    def _doubtful(self, text: str) -> RunVerdict:
        return _beyond_rounding(text)._replace(kind=VerdictKind.UNDECIDED, needs_more_bits=True)

    def _within(self, number: int, aspect: _Aspect) -> RunVerdict | None:
        what = aspect.name
        plain, split, _, perturbed = aspect.runs
        found = difference(plain, split)
        noise = aspect.noise
        if math.isnan(found):
            return _undecided(f"{what} is not finite in the plain run")
        factor, rest = measures.common_factor(plain, split)
        scale_error = abs(factor - 1) - rest / 2  # a large rest also moves the factor
        scale_tolerance = max(aspect.scale_limit, _NOISE_FACTOR * noise)
        if found <= aspect.tolerance and scale_error <= scale_tolerance:
            return None
        if self._has_other_masks:
            return self._other_masks()
        if noise > aspect.scale_limit and found <= _FAULT_FACTOR * _NOISE_FACTOR * noise:
            return _amplified(  # Atomic sums on a GPU round differently in each run.
                f"two plain runs differ too, by {noise:.2g} in {what}; the cause may be a seed "
                "from the clock or a generator without one. The steps and learning rates are equal"
            )
        text = f"{what} differs by {found:.2g} of its norm (tolerance {aspect.tolerance:.2g})"
        is_scaled = scale_error > max(_FAULT_FACTOR * aspect.scale_limit, rest)
        if is_scaled or found <= aspect.tolerance:
            text = f"the scale differs: {what} is {factor:.3g} times the plain run's"
            text += f" (tolerance {scale_tolerance:.2g})"
        amplified = max(self._amplified_in_gradient(number), difference(plain, perturbed))
        if finding := self._if_amplified(text, found, amplified):
            return finding
        if is_scaled or found > _FAULT_FACTOR * aspect.limit:
            return _beyond_rounding(text)
        return self._doubtful(
            f"{text}, which is much for rounding in {self._precision}, but little for a fault"
        )

    def _other_masks(self) -> RunVerdict:
        reason = (
            "dropout draws other masks in the split run, as another seed would. The steps and "
            "learning rates are equal. To compare the weights, set the model's dropout to 0"
        )
        return RunVerdict(VerdictKind.UNDECIDED, reason, has_other_masks=True)


def rates_text(step: StepOfRun) -> str:
    rates = [f"{rate:.6g}" for rate in step.learning_rates]
    return ", ".join(rates if len(rates) <= 2 else [rates[0], "...", rates[-1]]) or "none"
