"""A script under SEQSYNC_SPLIT=single outlives its helpers, and none of them outlives it."""

import os
import re
import signal

import pytest
from support.processes import finish, line

from .running import CPUS, FOUR_GPUS, GPUS, compare, on, shortened, start

pytestmark = pytest.mark.slow

HELPER = "(helper [1-3]|the helper on GPU [1-3])"
KILLED = f"{HELPER} was ended by SIGKILL"
STEP_SECONDS = 15


def check_failures(place, machine, expected, **variables):
    """`expected` has the split calls of each case, and the pattern of its one error, if any."""
    cases = compare(place, machine, "failures.py", *expected, **shortened(machine), **variables)
    for name, (splits, pattern) in expected.items():
        errors = cases[name].notes("error")
        assert [bool(re.search(pattern, x)) for x in errors] == [True] * bool(pattern), errors
        assert cases[name].splits == splits, cases[name].log
    return cases


@pytest.mark.thorough
@pytest.mark.cases(in_ci=["2-cpus"])
@on(CPUS, GPUS, FOUR_GPUS)
def test_new_helpers_follow_a_death_or_a_signal(place, machine):
    expected = {
        "dies_with_kept_tensor": (2, f"split over helpers that are gone, since {KILLED}"),
        "dies_in_forward": (3, f"^Error: {KILLED}"),
        "handler_returns": (3, ""),
        "preempted_in_hang": (3, "^RuntimeError: preempted"),
        "cannot_restart": (1, ""),
    }
    cases = check_failures(place, machine, expected)
    (warning,) = cases["dies_with_kept_tensor"].warnings
    assert re.match(f"the script starts new helpers, since {KILLED}", warning)
    assert cases["preempted_in_hang"].notes("seconds")[0] < 30
    (warning,) = cases["cannot_restart"].warnings
    assert re.search(f"runs unsplit, since the script has no helpers: {HELPER} has ended", warning)


@pytest.mark.prerelease
@on(CPUS, GPUS, FOUR_GPUS)
def test_further_moments_of_a_death_and_ctrl_c(place, machine):
    expected = {
        "dies_at_start": (1, ""),
        "dies_between_calls": (3, ""),
        "dies_before_backward": (3, f"^Error: {KILLED}"),
        "dies_in_backward": (3, f"^Error: {KILLED}"),
        "interrupted": (3, "^KeyboardInterrupt"),
        "preempted_in_backward": (3, "^RuntimeError: preempted"),
    }
    cases = check_failures(place, machine, expected)
    assert cases["preempted_in_backward"].notes("seconds")[0] < 30


@pytest.mark.prerelease
@on(CPUS, GPUS)
def test_a_hang_ends_at_the_step_timeout(place, machine):
    expected = {
        "hangs_between_calls": (3, ""),
        "hangs_in_forward": (3, f"^Error: .*{HELPER}"),
        "hangs_in_backward": (3, f"^Error: .*{HELPER}"),
    }
    cases = check_failures(place, machine, expected, SEQSYNC_STEP_TIMEOUT=f"{STEP_SECONDS}s")
    assert max(x for case in cases.values() for x in case.notes("seconds")) < 2 * STEP_SECONDS


@pytest.mark.thorough
@pytest.mark.cases(prerelease=["2-gpus", "4-gpus"])
@on(CPUS, GPUS, FOUR_GPUS)
def test_no_process_outlives_a_killed_script(place, machine):
    process, _ = start(place, machine, f"single:{machine.size}", "failures.py", "waiting")
    assert line(process) == "trained"
    helpers = place.processes("single.serve")
    assert len(helpers) == machine.size - 1
    os.kill(helpers[0], signal.SIGSTOP)  # It cannot notice the script's end by itself.
    process.kill()
    finish(process, -signal.SIGKILL)
    place.wait_for_end()


@pytest.mark.prerelease
@on(CPUS, GPUS, FOUR_GPUS)
def test_the_script_keeps_its_exit_status_and_ends_last(place, machine):
    process, _ = start(place, machine, f"single:{machine.size}", "failures.py", "waiting")
    process.stdin.write(b"7\n")
    finish(process, 7)
    assert not place.processes("single.serve") + place.processes("seqsyncd")


@pytest.mark.parametrize("variable", ["WORLD_SIZE", "OMPI_COMM_WORLD_SIZE"])
def test_under_a_launcher_it_is_an_error_that_names_auto(place, variable):
    _, log = finish(place.python("", SEQSYNC_SPLIT="single", **{variable: 2}), 1)
    assert "is for a script in one process, but this run has 2" in log
    assert "SEQSYNC_SPLIT=auto" in log


def test_a_wrong_value_is_an_error(place):
    _, log = finish(place.python("", SEQSYNC_SPLIT="single:all"), 1)
    assert "as in single:4" in log


WITHOUT_GROUP = """
import torch
model = torch.nn.Linear(2, 2)
model(torch.ones(2)).sum().backward()
torch.optim.SGD(model.parameters(), lr=0.1).step()
"""


@pytest.mark.thorough
def test_under_auto_a_script_without_a_process_group_is_told_of_single(place, torchrun):
    _, log = finish(torchrun(place.script(WITHOUT_GROUP), SEQSYNC_SPLIT="auto"))
    assert "the script has no process group" in log
    assert "set SEQSYNC_SPLIT=single" in log
