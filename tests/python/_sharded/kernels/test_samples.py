"""Each entry of the table has a sample, which gives the numbers of one process on several ranks.

The selected tests share their launches. `-k NAME-3` runs only one sample, on 3 ranks.
"""

import functools
import itertools

import pytest

from _sharded.kernels.trials import PATTERNS, Trial, run_trials
from _sharded.kernels.wrong_letters import with_wrong_letter
from seqsync.torch._samples import all_samples

pytestmark = pytest.mark.slow
PLANTED_RANKS = 3  # 2 would cut a norm with two groups between them, which is right
CASES = list(itertools.product(all_samples(), [PLANTED_RANKS, 2, 4]))
# The rules of these only call other kernels or operators, and read no letters.
WITHOUT_LETTERS = (
    "bert_padding.IndexFirstAxis-0",
    "bert_padding.IndexPutFirstAxis-0",
    "linear.LinearFunctionForZeroStage3-0",
    "padding.IndexFirstAxis-0",
    "padding.IndexPutFirstAxis-0",
    "quant_primitives._RoundToFloat8-0",
    "selective_scan_interface.MambaInnerFn-0",
    "ssd_combined.MambaSplitConv1dScanCombinedFn-0",
)
# Only a running DeepSpeed engine has these classes, so test_zero_3.py covers them.
WITHOUT_SAMPLES = (
    "parameter_offload.PostBackwardFunctionModule-0",
    "parameter_offload.PreBackwardFunctionForModule-0",
)


def selected(request, test):
    """The parameters with which `test` runs in this session."""
    items = request.session.items
    return [x.callspec.params for x in items if getattr(x, "function", None) is test]


@pytest.fixture(scope="session")
def results_on(request, libraries):
    @functools.cache
    def run(workers):
        cases = selected(request, test_a_sample_equals_one_process)
        names = [case["name"] for case in cases if case["workers"] == workers]
        if workers == PLANTED_RANKS and selected(request, test_a_sample_finds_a_wrong_letter):
            names = all_samples()  # any of them may use an entry
        return libraries.call(run_trials, [Trial(name) for name in names], workers)

    return run


@pytest.fixture(scope="session")
def planted(request, libraries, results_on):
    """For each entry that a passing sample uses, a trial with a wrong letter and its result."""
    passing = {trial.sample: x for trial, x in results_on(PLANTED_RANKS).items() if is_right(x)}
    trials = []
    for case in selected(request, test_a_sample_finds_a_wrong_letter):
        entry = case["entry"]
        shapes = {name: x.used[entry] for name, x in passing.items() if entry in x.used}
        if shapes:
            simplest = min(shapes, key=lambda name: (len(passing[name].used), len(shapes[name])))
            pattern = with_wrong_letter(entry, PATTERNS[entry], shapes[simplest])
            trials.append(Trial(simplest, entry, pattern))
    results = libraries.call(run_trials, trials, PLANTED_RANKS)
    return {trial.entry: (trial, results[trial]) for trial in trials}


def is_right(result):
    return not result.exception and all(outcome.is_right for outcome in result.outcomes)


@pytest.mark.thorough
@pytest.mark.cases(in_ci=["liger_cross_entropy-2"])
@pytest.mark.parametrize(("name", "workers"), CASES)
def test_a_sample_equals_one_process(results_on, name, workers):
    result = results_on(workers)[Trial(name)]
    if result.exception:
        pytest.fail(result.exception, pytrace=False)
    assert len(result.outcomes) == workers
    for outcome in result.outcomes:
        assert outcome.is_right and not outcome.gathers, outcome


@pytest.mark.prerelease
@pytest.mark.parametrize("entry", [x for x in PATTERNS if x not in WITHOUT_SAMPLES])
def test_a_sample_finds_a_wrong_letter(planted, entry):
    if entry not in planted:
        pytest.fail("no passing sample uses this entry", pytrace=False)
    trial, result = planted[entry]
    print(entry, result.exception.splitlines()[-1:] or result.outcomes[0])
    assert is_right(result) == (entry in WITHOUT_LETTERS), trial
