"""A script under SEQSYNC_SPLIT=single outlives its helpers, and none of them outlives it."""

import signal

import pytest
from support.processes import finish, line

from .running import CPUS, FOUR_GPUS, GPUS, compare, on, routes, start

pytestmark = pytest.mark.slow

# The turns that each case completes before it loses a helper
TURNS = {
    "at_start": 0,
    "while_job_forms": 0,
    "between_calls": 1,
    "in_forward": 1,
    "before_backward": 2,
    "in_backward": 2,
    "among_swapped_blocks": 1,
}
IN_CI = ("in_backward", GPUS), ("in_forward", CPUS), ("while_job_forms", CPUS)


@pytest.mark.parametrize(
    ("moment", "machine"),
    [
        pytest.param(*x, marks=pytest.mark.thorough if x in IN_CI else pytest.mark.prerelease)
        for x in ((moment, machine) for moment in TURNS for machine in (CPUS, GPUS, FOUR_GPUS))
    ],
    ids=str,
)
def test_the_script_goes_on_alone_if_a_helper_dies(place, moment, machine):
    case = compare(place, machine, "failures.py", moment)[moment]
    assert case.turns == TURNS[moment], case.log
    assert case.warnings and all("was ended by SIGKILL" in x for x in case.warnings), case.log


@pytest.mark.prerelease
@on(CPUS, GPUS, FOUR_GPUS)
def test_turns_go_on_after_ctrl_c(place, machine):
    cases = compare(place, machine, "failures.py", "interrupted", "interrupted_in_copy")
    assert routes(cases) == {"interrupted": (5, 0, []), "interrupted_in_copy": (5, 0, [])}


@pytest.mark.thorough
@pytest.mark.cases(prerelease=["2-gpus", "4-gpus"])
@on(CPUS, GPUS, FOUR_GPUS)
def test_no_process_outlives_a_killed_script(place, machine):
    process, _ = start(place, machine, f"single:{machine.size}", "failures.py", "waiting")
    assert line(process) == "trained"
    assert len(place.processes("single.serve")) == machine.size - 1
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
