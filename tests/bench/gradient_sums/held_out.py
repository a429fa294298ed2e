"""The parts `loss` and `errors`: what each codec does to the training of a pretrained model."""

import json
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from gradient_sums.settings import LOG_ENDINGS, check_log, daemon_variables, plain_environment
from result_rows import Target, exact_row

MODEL, LARGER_MODEL = "EleutherAI/pythia-14m", "HuggingFaceTB/SmolLM2-135M-Instruct"
WORST_TENSOR_TARGET = Target(0.04)
SEEDS = 0, 1, 2
TOKENS = 128
DEADLINE_S = 1800
SEQCTL = Path(sys.executable).with_name("seqctl")


def result_of(script_name, wire_format, *arguments):
    with tempfile.NamedTemporaryFile("r") as file:
        script = Path(__file__).with_name(script_name), file.name, *arguments
        done = subprocess.run(
            map(str, (SEQCTL, "run", "-n", 2, "-w", 2, "--", sys.executable, *script)),
            env=plain_environment() | daemon_variables(wire_format, TOKENS),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=DEADLINE_S,
        )
        if done.returncode:
            sys.exit(f"{done.stdout}\nthe script has failed with {wire_format} sums")
        check_log(done.stdout, LOG_ENDINGS[wire_format])
        return json.load(file)


def losses_with(wire_format):
    """Returns the loss of the pretrained model, and that after fine-tuning with each seed."""
    result = result_of("fine_tune.py", wire_format, MODEL, TOKENS, *SEEDS)
    before, after = result["before"], result["after"]
    each = ", ".join(f"{x:.5f}" for x in after)
    mean = statistics.mean(after)
    print(
        f"held-out loss, {wire_format}: {before:.5f} falls to {each}; mean {mean:.5f}", flush=True
    )
    return before, after


def loss(_):
    before, exact = losses_with("exact")
    mean, spread = statistics.mean(exact), max(exact) - min(exact)
    yield exact_row("held-out loss, spread of the exact runs", spread, "nats")
    # Otherwise a codec that trains nothing would pass too.
    fall = (before - mean) / spread
    yield exact_row("held-out loss, fall of the exact runs", fall, "spreads", 3, is_minimum=True)
    for codec in "bf16", "int8":
        distance = abs(statistics.mean(losses_with(codec)[1]) - mean) / spread
        yield exact_row(f"held-out loss, {codec}'s distance from exact", distance, "spreads", 1)


def errors(_):
    for model, codec in (MODEL, "bf16"), (MODEL, "int8"), (LARGER_MODEL, "int8"):
        for name, value in result_of("errors.py", codec, model, TOKENS).items():
            target = WORST_TENSOR_TARGET if (model, name[:5]) == (LARGER_MODEL, "worst") else None
            yield exact_row(
                f"{model}, {codec}, difference of the {name}", value, "relative", target
            )
