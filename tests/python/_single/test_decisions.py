"""SEQSYNC_SPLIT=single splits a call only if that is needed or faster, and shows what it does."""

import json
import re

import mock_gpu
import pytest
from support.processes import SEQCTL, finish, line, until

from .running import CPUS, FOUR_GPUS, GPUS, check, on, run, start

pytestmark = [pytest.mark.slow, pytest.mark.prerelease]

WITHOUT_VALUES = mock_gpu.settings(without_values=1, longest_index=250_000)


@on(GPUS, FOUR_GPUS)
def test_a_call_that_fits_is_split_only_if_that_is_faster(place, machine):
    cases = run(
        place, machine, "sizes.py", "short_and_long", split="single", **WITHOUT_VALUES
    ).cases
    unmeasured = "is split", "no call like it has been measured"
    faster = "is split", "it fits, but is predicted to be faster when split"
    whole = "runs whole", "it is predicted to fit, and to be no faster when split"
    assert cases["short_and_long"].routes == [unmeasured, whole, unmeasured, faster, whole]


@on(GPUS, FOUR_GPUS)
def test_it_finishes_on_gpus_that_are_too_small_or_says_why_not(place, machine):
    plain = run(place, machine, "sizes.py", "long", split="", **WITHOUT_VALUES)
    peak = plain.cases["long"].results["peak"].item()
    small = WITHOUT_VALUES | mock_gpu.settings(memory_mib=peak >> 20)
    case = run(place, machine, "sizes.py", "long", split="single", **small).cases["long"]
    assert case.splits == 2
    assert "over 70 % of the memory" in case.routes[1][1]
    small["SEQSYNC_SPLIT_ABOVE"] = 1_000_000
    case = run(place, machine, "sizes.py", "long", split="single", **small).cases["long"]
    assert "seqsync: Denoiser ran whole, since its batch counts as short" in case.notes("error")[0]


@on(GPUS)
def test_the_prediction_counts_the_casts_of_a_frozen_head(place, machine):
    plain = run(place, machine, "sizes.py", "head_in_chunks", split="", **WITHOUT_VALUES)
    peak = plain.cases["head_in_chunks"].results["peak"].item()
    split = run(place, machine, "sizes.py", "head_in_chunks", split="single", **WITHOUT_VALUES)
    (predicted,) = re.findall(r"predicted whole: ([\d.]+) GiB", split.cases["head_in_chunks"].log)
    assert peak < float(predicted) * 2**30 < 1.5 * peak


@on(GPUS, FOUR_GPUS)
def test_accumulated_gradients_stay_on_the_gpu(place, machine):
    case = run(place, machine, "sizes.py", "accumulation", **WITHOUT_VALUES).cases["accumulation"]
    assert case.splits == 2
    assert case.results["gradients"] > 1 << 28  # from which size a data-parallel rank parks them
    assert case.results["to host"] < case.results["gradients"] / 100


@on(CPUS, GPUS, FOUR_GPUS)
def test_the_limit_and_the_report(place, machine):
    # Two of the four clips have over 1,040 tokens.
    expected = {"variables": (2, "SEQSYNC_TILE_TOKENS has no effect")}
    check(place, machine, "loops.py", expected, SEQSYNC_SPLIT_ABOVE=1040, SEQSYNC_TILE_TOKENS=100)
    output = run(place, machine, "loops.py", "variables", SEQSYNC_EXPLAIN=1).output
    assert output.count("seqsync: the first training step of Denoiser") == 1
    assert "100.0% of the FLOPs were split" in output, output


@on(CPUS, GPUS, FOUR_GPUS)
def test_seqctl_shows_the_split_calls(place, machine):
    shares = [3] + [1] * (machine.size - 1)
    split = f"single:{machine.size}"
    process, _ = start(place, machine, split, "failures.py", "waiting", SHARES=shares)
    assert line(process) == "trained"
    (socket,) = place.tmp.glob("seqsync-*/seqsync.sock")

    def ask(*command):
        output, _ = finish(place.start(SEQCTL, *command, SEQSYNC_SOCKET=socket))
        return output

    until(lambda: json.loads(ask("jobs", "--json"))["jobs"][0]["step"] == 1, "the first step")
    _, row = ask("jobs").splitlines()
    name, state, _, ranks, *figures = row.split()
    assert (state, ranks) == ("running", str(machine.size))
    assert "100%" in figures  # of the batches were split
    shown = ask("shards", name)
    assert re.findall(r"^ +(\d+) ", shown, re.M) == list(map(str, range(machine.size)))
    tokens = list(map(int, re.findall(r"(\d+) +contiguous", shown)))
    assert tokens[0] / sum(tokens) == pytest.approx(3 / sum(shares), abs=0.01), shown
    planned = ask("shards", name.replace(".run", ".single.0"))
    assert f"shares of the tokens: {300 // sum(shares)}% " in planned
    process.stdin.write(b"0\n")
    finish(process)
