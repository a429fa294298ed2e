"""SEQSYNC_SPLIT=single splits a call only if that is needed or faster, and shows what it does."""

import json
import re

import mock_gpu
import pytest
from support.processes import SEQCTL, finish, line, until

from .running import CPUS, FOUR_GPUS, GPUS, compare, on, routes, run, start

pytestmark = [pytest.mark.slow, pytest.mark.prerelease]

WITHOUT_VALUES = mock_gpu.settings(without_values=1, longest_index=250_000)


@on(GPUS, FOUR_GPUS)
def test_a_call_that_fits_takes_a_turn_only_if_that_is_faster(place, machine):
    cases = run(
        place, machine, "sizes.py", "short_and_long", split="single", **WITHOUT_VALUES
    ).cases
    found = re.findall(
        r"Denoiser (takes a turn|runs whole), since (.*?)[;\n]", cases["short_and_long"].log
    )
    assert [route == "takes a turn" for route, _ in found] == [True, False, True, True, False]
    assert found[3][1] == "it fits, but is predicted to be faster in a turn"


@on(GPUS, FOUR_GPUS)
def test_it_finishes_on_gpus_that_are_too_small_or_says_why_not(place, machine):
    plain = run(place, machine, "sizes.py", "long", split="", **WITHOUT_VALUES)
    peak = plain.cases["long"].results["peak"].item()
    small = WITHOUT_VALUES | mock_gpu.settings(memory_mib=peak >> 20)
    split = run(place, machine, "sizes.py", "long_without_helper", split="single", **small)
    assert split.cases["long_without_helper"].turns == 1
    assert "out of memory" in split.output
    assert (
        "the script has lost its helpers: the helper on GPU 1 was ended by SIGKILL" in split.output
    )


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
    assert case.turns == 2
    assert case.results["gradients"] > 1 << 28  # from which size a data-parallel rank parks them
    assert case.results["to host"] < case.results["gradients"] / 100


@on(CPUS, GPUS, FOUR_GPUS)
def test_the_limit_tiles_and_the_report(place, machine):
    variables = dict(SEQSYNC_SPLIT_ABOVE=1040, SEQSYNC_TILE_TOKENS=100)
    case = compare(place, machine, "loops.py", "variables", **variables)["variables"]
    assert routes({"": case}) == {"": (3, 0, [])}  # The first is measured, and the second is short.
    case = run(place, machine, "loops.py", "variables", SEQSYNC_EXPLAIN=1, **variables)
    assert "tiles" in case.output + case.cases["variables"].log


@on(CPUS, GPUS, FOUR_GPUS)
def test_seqctl_shows_the_turns(place, machine):
    process, _ = start(place, machine, f"single:{machine.size}", "failures.py", "waiting")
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
    rows = re.findall(r"^ +(\d+) ", ask("shards", name), re.M)
    assert rows == list(map(str, range(machine.size)))
    process.stdin.write(b"0\n")
    finish(process)
