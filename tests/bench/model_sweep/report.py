"""The benchmark's rows, and docs/reference/models.md."""

import re
import statistics
import textwrap
from pathlib import Path

import result_rows
from support.parity import TOLERANCE

TOP = Path(__file__).resolve().parents[3]
PAGE = """\
# Models

**The models in this table were checked with `parallelize` on CPUs.** They took the route of GPUs,
with `transport="device"`. Under `SEQSYNC_SPLIT`, the test suite compares only about 30 of them with
plain DDP.
A model is *right* if it gives the numbers of one process. Its *split* share is the part of its
forward FLOPs that the ranks divide. To check your own model, use
[`verify`](api.md#seqsynctorchverify) or [`seqsync-compare`](../guide/comparing.md).

| family | cases | right | at least 50% split | at least 90% split | median split | examples |
|---|---|---|---|---|---|---|
{table}

## Method

Each case is a tiny model with random weights, in float32 and train mode, without dropout. It has
about 200 tokens, more than its windows and chunks. The cases include every causal language model of
transformers and every video, audio and image transformer of diffusers.

A case is right if every rank has the loss, outputs, buffers and parameter gradients of one process,
within {tolerance:g} of their largest values. Some models magnify the rounding of float32, as a cast
to bfloat16 does. A case that is off by at most 1e-3 is therefore compared again with both sides in
float64, under the same tolerance. That applied to {repeated} of
the right cases.

Measured with `tests/bench/models --part models --ranks {ranks}{padded}` on {cores} cores ({cpu}),
with PyTorch {torch}, transformers {transformers} and diffusers {diffusers}.
"""
EXAMPLES = """llama qwen3_5 mamba2 deepseek_v3 bert:masked modernbert:masked t5:seq2seq bart:seq2seq
    whisper:speech wav2vec2 parakeet_ctc vits llava:image qwen3_vl:image gemma3:image HunyuanVideo
    CogVideoX Wan LTX2Video StableAudioDiT AceStep Flux SD3 QwenImage plain:nanogpt plain:conformer
    plain:unet""".split()
# Why a case has a low share, where its largest gather does not show that.
CAUSES = {
    "HunyuanVideo15": "Its ByT5 projection keeps a width of 2,048 in the tiny model, and so has "
    "most of the FLOPs. The prompt of 11 tokens is too short to be split.",
}


def row(name, values, unit, least=None, most=None):
    value = statistics.median(values)
    spread = (max(values) - min(values)) / value if value else 0
    result = dict(name=name, value=value, unit=unit, spread=spread)
    result |= result_rows.verdict(
        value, most if least is None else least, is_minimum=least is not None
    )
    return result | {"ok": result["ok"] is not False}  # also without a target


def line(row):
    text = f"{row['name']:<62} {round(row['value'], 3):7g}  spread {row['spread']:4.0%}"
    return f"{text}  {result_rows.verdict_text(row)}".rstrip()


def _with(outcomes, *verdicts):
    return [outcome for outcome in outcomes if outcome.verdict in verdicts]


def _runnable(outcomes):
    return _with(outcomes, "right", "refused", "failed", "wrong")


def _shares(outcomes, least=0.0):
    shares = (outcome.share for outcome in _with(outcomes, "right"))
    return [share for share in shares if share is not None and share >= least]


def model_rows(outcomes, ranks):
    for verdict, name, target in (
        ("right", "right", {"least": 1}),
        ("refused", "refused", {}),
        ("failed", "failed with another exception", {"most": 0}),
        ("wrong", "wrong", {"most": 0}),
        ("unbuilt", "that do not run in one process", {}),
    ):
        yield row(f"models {name}", [len(_with(outcomes, verdict))], "cases", **target)
    if ranks > 1:
        half = len(_shares(outcomes, 0.5)) / max(1, len(_runnable(outcomes)))
        most = len(_shares(outcomes, 0.9)) / max(1, len(_shares(outcomes)))
        yield row("right, with at least half of the FLOPs split", [half], "fraction", least=0.99)
        yield row(
            "served models with at least 90% of the FLOPs split", [most], "fraction", least=0.95
        )


def _table_line(family, outcomes, examples=()):
    shares = _shares(outcomes)
    counts = (
        _runnable(outcomes),
        _with(outcomes, "right"),
        *(_shares(outcomes, x) for x in (0.5, 0.9)),
    )
    median = f"{statistics.median(shares):.1%}" if shares else ""
    names = [f"`{o.case.name}`" for o in _with(outcomes, "right") if o.case.name in examples]
    return _cells(family, *map(len, counts), median, ", ".join(names))


def _cells(*cells):
    return "| " + " | ".join(str(cell).replace("|", r"\|") for cell in cells) + " |"


def _reason(outcome):
    """The known cause, or else the first sentence of the note, without this machine's folders."""
    if outcome.verdict == "right" and outcome.case.name in CAUSES:
        return CAUSES[outcome.case.name]
    sentence = re.sub(r"(?<![\w.])/\S*/", "", outcome.note).split(". ")[0]
    return textwrap.shorten(sentence, 160)


def page(outcomes, ranks, padded, machine):
    families = {outcome.case.family: [] for outcome in outcomes}
    for outcome in outcomes:
        families[outcome.case.family].append(outcome)
    table = [_table_line(*family, EXAMPLES) for family in families.items()]
    right = _with(outcomes, "right")
    text = PAGE.format(
        table="\n".join([*table, _table_line("total", outcomes)]),
        tolerance=TOLERANCE,
        repeated=sum(outcome.precise_error is not None for outcome in right),
        ranks=ranks,
        padded=" --padded" * padded,
        **machine,
    )
    exceptions = [(o, o.verdict) for o in _with(outcomes, "wrong", "failed", "refused")]
    exceptions += [
        (o, f"{o.share:.1%} split") for o in right if o.share is not None and o.share < 0.9
    ]
    exceptions += [(o, "not counted: fails in one process") for o in _with(outcomes, "unbuilt")]
    if exceptions:
        text += "\n## Exceptions\n\n| case | result | cause, or largest gather |\n|---|---|---|\n"
        text += "".join(
            _cells(f"`{o.case.name}`", what, _reason(o)) + "\n" for o, what in exceptions
        )
    return text
