"""seqsync-compare --split single, on real runs of a script for one GPU."""

import re
import sys
from pathlib import Path

import pytest

from compare.commands import TORCHRUN, contents, report_in

TRAINER = Path(__file__).with_name("one_gpu_trainer.py")
DATA_PARALLEL = Path(__file__).with_name("trainer.py")
MOCK_GPUS = Path(__file__).parents[1] / "mock_gpu/run"


@pytest.fixture
def compare(start, finish):
    def run(*options, status, split="single", under=()):
        return finish(start(sys.executable, TRAINER, *options, split=split, under=under), status)

    return run


@pytest.mark.slow
@pytest.mark.thorough
def test_a_right_run_is_the_same_and_has_the_peak_of_its_helper(compare, place):
    output = compare("hook", status=0)
    assert "SAME: the split run has the plain run's weights in 3 steps" in output
    assert "Net: 3 of 3 batches were split" in output
    assert "With single, up to 2 of the 3 batches of Net would run whole" in output
    assert re.search(r"memory of the script \d.* memory of the helper - \d", output)
    assert "warning" not in output and "has written" not in output

    report = report_in(place)
    assert (report["ranks"], report["split"], report["auto"]["value"]) == (1, 2, "single")
    plain, split = report["runs"]
    (helper,) = split["helpers"]
    assert plain["helpers"] == [] and helper["peak_bytes"] > 0
    assert split["peak_bytes"] == max(split["script_peak_bytes"], helper["peak_bytes"])
    assert 0 < split["steps"][0]["gradient_difference"] < 1e-5


@pytest.mark.prerelease
@pytest.mark.slow
@pytest.mark.parametrize("split, count", [("single:2", 2), (None, 4)], ids=["option", "variable"])
def test_the_plain_run_has_one_gpu_and_the_helpers_have_the_others(compare, place, split, count):
    place.environment |= {"CUDA_VISIBLE_DEVICES": "3,2,1,0", "SEQSYNC_SPLIT": "single"}
    output = compare(status=0, split=split, under=[MOCK_GPUS])
    assert "Net: 3 of 3 batches were split" in output
    report = report_in(place)
    assert (report["ranks"], report["split"], len(report["gpus"])) == (1, count, count)
    plain, run = report["runs"]
    assert len(run["helpers"]) == count - 1
    for helper in run["helpers"]:  # The links' probe takes 64 MiB.
        assert 0 < helper["peak_bytes"] < plain["peak_bytes"] + (32 << 20)


@pytest.mark.prerelease
@pytest.mark.slow
def test_a_planted_fault_is_named(compare):
    assert "the gradient of step 1 is 2 times the plain run's" in compare("scale", status=1)


@pytest.mark.prerelease
@pytest.mark.slow
def test_a_fault_in_a_helper_is_found(compare, in_helpers):
    """The helper runs the same operators as the script, but one of its kernels is wrong."""
    in_helpers(
        "import torch; library = torch.library.Library('aten', 'IMPL'); "
        "library.impl('tanh', lambda x: x.sigmoid(), 'CPU')"
    )
    assert "DIFFERENT: " in compare(status=1)


@pytest.mark.prerelease
@pytest.mark.slow
def test_dropout_is_turned_off_in_the_helpers_too(compare, place):
    output = compare("dropout", status=0)
    assert "This is with dropout turned off" in output
    assert "Net: 3 of 3 batches were split" in output
    assert report_in(place)["judged_runs"][1]["steps"][0]["gradient_difference"] < 1e-5


@pytest.mark.prerelease
@pytest.mark.slow
def test_the_helpers_compute_in_the_higher_precision_too(start, finish, place):
    code = (
        "import functools, sys; from seqsync.compare import command; del sys.argv[1:4]; "
        "command.Variant = functools.partial(command.Variant, precision='float64'); "
        "sys.exit(command.main())"
    )
    under = sys.executable, "-c", code
    output = finish(start(sys.executable, TRAINER, "half", split="single", under=under), 0)
    assert "up to rounding in float64" in output and "warning" not in output
    assert 0 < report_in(place)["judged_runs"][1]["steps"][0]["gradient_difference"] < 1e-12


@pytest.mark.prerelease
@pytest.mark.slow
def test_a_run_without_a_turn_does_not_pass(compare):
    output = compare("short", status=2)
    assert re.search("has split no training call.* a second visible GPU", output)


@pytest.mark.prerelease
@pytest.mark.slow
def test_a_new_helper_takes_the_place_of_a_lost_one(compare, place):
    output = compare("kill", status=0)
    assert "Net: 3 of 3 batches were split" in output and "was ended by SIGKILL" in output
    assert len(report_in(place)["runs"][1]["helpers"]) == 1


@pytest.mark.prerelease
@pytest.mark.slow
def test_calls_without_helpers_count_as_whole(compare, in_helpers):
    in_helpers("import os; os._exit(1) if os.path.exists('started') else open('started', 'w')")
    output = compare("kill", status=0)
    assert "Net: 1 of 3 batches were split" in output and "was ended by SIGKILL" in output


@pytest.mark.prerelease
@pytest.mark.slow
def test_the_guard_covers_the_helpers(compare, in_helpers, out):
    before = contents(out)
    in_helpers("open('out/step 9/model.pt', 'w')")
    assert "the split run was stopped before it could overwrite" in compare(status=2)
    assert contents(out) == before


@pytest.mark.prerelease
@pytest.mark.slow
@pytest.mark.parametrize("launcher", [TORCHRUN, [sys.executable]], ids=["torchrun", "fork"])
def test_several_processes_are_told_to_use_auto(start, finish, launcher):
    output = finish(start(*launcher, DATA_PARALLEL, split="single"), 2)
    assert "the command starts 2. Start the script with python, or use --split auto" in output
    assert "split run" not in output


@pytest.mark.prerelease
@pytest.mark.slow
def test_a_script_without_a_model_is_told_how_to_compare(start, finish):
    output = finish(start(sys.executable, "-c", "import torch", split="single"), 2)
    assert "is compared only with --split single, if it calls a model" in output


@pytest.mark.prerelease
@pytest.mark.parametrize("split, seen", [("single", "5"), ("auto", "5,6")])
def test_an_exported_single_hides_gpus_only_under_single(start, finish, place, split, seen):
    place.environment |= {"CUDA_VISIBLE_DEVICES": "5,6", "SEQSYNC_SPLIT": "single"}
    code = "import os; open('seen', 'w').write(os.environ['CUDA_VISIBLE_DEVICES'])"
    finish(start(sys.executable, "-c", code, split=split), 2)
    assert (place.folder / "seen").read_text() == seen
