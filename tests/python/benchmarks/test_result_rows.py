"""A benchmark fails for a regression, and not for a time or a target that it has never met."""

import json
import math

import pytest
from result_rows import Target, TimeTarget, exact_row, finish, print_rows, row

UNMET_MAXIMUM = Target(1.0, reached=2.0, spread=0.1)
UNMET_MINIMUM = Target(3.0, reached=2.0, spread=0.1)


@pytest.mark.parametrize(
    "value, target, is_minimum, ok, regressed",
    [
        (0.9, UNMET_MAXIMUM, False, True, False),
        (2.19, UNMET_MAXIMUM, False, False, False),
        (2.21, UNMET_MAXIMUM, False, False, True),
        (3.1, UNMET_MINIMUM, True, True, False),
        (1.81, UNMET_MINIMUM, True, False, False),
        (1.79, UNMET_MINIMUM, True, False, True),
        (math.nan, UNMET_MAXIMUM, False, False, True),
        (41, Target(43, reached=40), False, True, True),
        (-1, Target(0, reached=-1), False, True, False),
        (0, 0, False, True, False),
        (1, 0, False, False, True),
        (0, 1, True, False, True),
        (5, None, False, None, False),
        (0.9, TimeTarget(1.0), False, True, False),
        (9, TimeTarget(1.0), False, False, False),
        (0.1, TimeTarget(3.0, reached=2.0), True, False, False),
        (math.nan, TimeTarget(1.0), False, False, True),
    ],
)
def test_the_goal_and_the_reached_figure_are_judged_apart(value, target, is_minimum, ok, regressed):
    result = exact_row("figure", value, "ratio", target, is_minimum)
    assert (result["ok"], result["regressed"]) == (ok, regressed)
    assert finish([result], None, gpu="none") == int(regressed)


@pytest.mark.parametrize("target", [1.0, UNMET_MAXIMUM, TimeTarget(1.0)])
def test_a_row_that_measured_nothing_fails(target):
    result = row("figure", [0, 0], "ratio", target)
    assert (result["ok"], result["regressed"]) == (False, True)


def test_the_line_names_a_regression_without_a_goal(capsys):
    print_rows([row("figure", [3], "ratio", Target(None, reached=2))])
    assert capsys.readouterr().out.endswith("reached 2 ± 2%; REGRESSED\n")


def test_the_line_of_a_time_names_its_missed_target(capsys):
    print_rows([row("figure", [3], "ratio", TimeTarget(1.0, reached=2))])
    assert capsys.readouterr().out.endswith("target 1, missed; reached 2\n")


def test_the_line_and_the_file_have_both_verdicts(capsys, tmp_path):
    rows = print_rows(row("figure", [value], "ratio", UNMET_MAXIMUM) for value in (2.1, 2.3))
    within, beyond = capsys.readouterr().out.splitlines()
    assert within.endswith("target 1, missed; reached 2 ± 10%; no regression")
    assert beyond.endswith("target 1, missed; reached 2 ± 10%; REGRESSED")

    path = tmp_path / "rows.json"
    assert finish(rows, path, gpu="none", versions={"library": "1"}) == 1
    expected = {"target": 1, "ok": False, "reached": 2, "reached_spread": 0.1, "regressed": False}
    assert json.loads(path.read_text())["rows"][0].items() >= expected.items()
