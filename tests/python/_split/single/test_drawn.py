"""Drawn scripts for one GPU have the numbers of their plain runs, and their long calls take turns.

support/split/one_gpu.py is their generator. SEQSYNC_TEST_SEEDS, such as 100-200, draws others.
"""

import os
import re
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from support.processes import finish, line
from support.seeds import seeds_from
from support.split.one_gpu import Call, Script

pytestmark = pytest.mark.slow

thorough = pytest.mark.thorough
prerelease = pytest.mark.prerelease

TESTS = Path(__file__).parents[2]

# A turn does not lend these values, so only a new copy brings a change to the helpers.
NEEDING_COPIES = {
    *("slots", "keyword_of_a_partial", "attribute_of_a_function", "weak_dictionary"),
    *("thread_local", "context_variable"),
}
REPLACED_FUNCTIONS = {"replaced_closure", "replaced_partial"}
READ_IN_BACKWARD = {"in_a_gradient_hook", "in_the_backward_of_a_function"}
NEVER_SENT = {"variable_of_a_library", "hook_of_all_modules"}


def results_of(place, seeds, has_gpus, **variables):
    folder = place.folder / str(len(place.started))
    folder.mkdir()
    variables["PYTHONPATH"] = f"{place.environment['PYTHONPATH']}{os.pathsep}{TESTS}"
    command = sys.executable, "-m", "support.split.one_gpu", folder, *seeds
    if has_gpus:
        command = sys.executable, TESTS / "mock_gpu/run", *command
        # With several GPUs, the plain run of Trainer would use DataParallel.
        variables["CUDA_VISIBLE_DEVICES"] = "0,1,2,3" if "SEQSYNC_SPLIT" in variables else "0"
    process = place.start(*command, OMP_NUM_THREADS=1, **variables)
    for seed in seeds:  # Each has its own deadline.
        assert line(process) == str(seed)
    finish(process)
    return [torch.load(folder / str(seed)) for seed in seeds]


def goes_stale_before_backward(script):
    """Returns whether a helper's copy may become stale between a call and its backward pass."""
    sources = {source for source, _ in script.values}
    is_written = script.writes_after_calls and sources & (NEEDING_COPIES | REPLACED_FUNCTIONS)
    return bool(is_written or script.edits_after_calls)


def expected_causes(script):
    """Returns a pattern for each cause for which a pass of this script may run whole."""
    causes = []
    if "derivative" in script.between:
        causes.append(r"torch\.autograd\.grad repeats the call")
    if "hook" in script.states or goes_stale_before_backward(script):
        causes.append("whose backward pass still needs the helpers' copy")
    # Only a forward pass is tried again with a new copy.
    in_backward = {source for source, site in script.values if site in READ_IN_BACKWARD}
    if goes_stale_before_backward(script) or in_backward & NEEDING_COPIES:
        causes.append("its turn has failed: (the ranks give|a repeat of|a hook has)")
        causes.append("its turn has failed: the helpers do not run")
        causes.append("the helpers have had to drop their copy")
    if NEVER_SENT & {*script.edits, *dict(script.values)}:
        causes.append("its turn has failed")
    return causes


def is_refused(script, actual):
    """Returns whether the script has ended since a repeat of a call could not have its values."""
    sources = dict(script.values)
    # A repeat gets the present environment, and runs on another thread.
    lacks_value = "thread_local" in sources or (
        "environment" in sources and script.writes_after_calls
    )
    is_repeated = not {"retained graph", "derivative"}.isdisjoint(script.between)
    may_differ = goes_stale_before_backward(script) or (is_repeated and lacks_value)
    refusal = r"UnsupportedError: .*(an unsplit repeat of the call|must be repeated unsplit)"
    return may_differ and re.search(refusal, actual.get("error", ""))


def check_numbers(script, actual, plain):
    assert "error" not in plain, f"the plain run has failed: {plain['error']}"
    assert "error" not in actual, actual["error"]
    tolerance = 3e-2 if script.autocast else 1e-4
    for (name, x), (_, expected) in zip(actual["tensors"], plain["tensors"], strict=True):
        assert x.shape == expected.shape, f"{name}: other sizes"
        difference, norm = (x - expected).norm(), expected.norm()
        assert difference <= tolerance * norm, f"{name}: off by {difference / norm:.1e}"
    np.testing.assert_allclose(actual["log"], plain["log"], tolerance, 1e-7)
    assert actual["exact"] == plain["exact"], "other random states or counters"


def check_routes(script, actual):
    causes = expected_causes(script)
    explained = [text for text in actual["warnings"] if any(re.search(x, text) for x in causes)]
    notes = ["keep needing new copies"]
    if "short call" in script.between and script.threshold:
        notes.append(r"splits only 0% of its FLOPs, with an input of shape \(1, 3, 16\)")
    for text in actual["warnings"]:
        assert text in explained or re.search("|".join(notes), text), f"unexpected warning: {text}"

    whole = [x for x in map(Call._make, actual["calls"]) if x.is_long and not x.is_split]
    if not any(text.startswith("a call of") for text in explained):
        # A call without gradients gives no warning if it fits.
        unexplained = [x for x in whole if x.has_gradients or not causes]
        assert not unexplained, f"long calls ran whole: {unexplained}"
    if not any(text.startswith(("the backward pass", "torch.autograd")) for text in explained):
        assert not actual["whole in backward"], "a backward pass ran whole"


@pytest.mark.parametrize(
    "size, has_gpus, first, count",
    [
        pytest.param(2, False, 0, 3, marks=thorough),
        pytest.param(3, False, 3, 5, marks=prerelease),
        pytest.param(4, False, 8, 4, marks=prerelease),
        pytest.param(2, True, 12, 4, marks=prerelease),
        pytest.param(4, True, 16, 3, marks=prerelease),
    ],
)
def test_drawn_scripts(place, size, has_gpus, first, count):
    seeds = seeds_from(first, count)
    expected = results_of(place, seeds, has_gpus)
    results = results_of(place, seeds, has_gpus, SEQSYNC_SPLIT=f"single:{size}")
    failures = []
    for script, actual, plain in zip(map(Script.draw, seeds), results, expected, strict=True):
        try:
            if not is_refused(script, actual):
                check_numbers(script, actual, plain)
                check_routes(script, actual)
        except AssertionError as error:
            failures.append(f"{script}\n{error}\nwarnings: {actual.get('warnings')}")
    assert not failures, "\n\n".join(failures)
