"""seqsync-compare on real runs of trainer.py."""

import itertools
import json
import os
import re
import shutil
import signal
import sys
import time
from pathlib import Path

import pytest
from support.processes import DEADLINE, until

from compare.commands import COMPARE, TORCHRUN, report_in

TRAINER = Path(__file__).with_name("trainer.py")
X_VECTOR = Path(__file__).with_name("x_vector.py")
MOCK_GPUS = Path(__file__).parents[1] / "mock_gpu/run"


@pytest.fixture
def compare(start, finish):
    return lambda *options, status: finish(start(sys.executable, TRAINER, *options), status)


@pytest.mark.slow
def test_a_right_run_is_the_same_and_its_report_is_fit_to_send(compare, place, capsys):
    (place.folder / "out").mkdir()
    (place.folder / "out/old.txt").write_text("the user's")
    output = compare("save", "--out=out", status=0)
    assert "SAME: the split run has the plain run's weights in 3 steps" in output
    assert "up to rounding in float32. The tolerance was 0.001" in output
    assert "too small to show a saving" in output
    assert "split run: 3 of 3 steps" in output and "second plain run" not in output
    assert "1 0.001, 0.002 2 batches, same" in output
    assert "Sequential: 6 of 6 batches were split, with 100% of the FLOPs" in output
    assert "plain run has written: out/step-1.txt out/step-2.txt out/step-3.txt" in output
    screen = re.sub(r".* after \d+ s\n", "", capsys.readouterr().out)  # A terminal erases these.
    assert len(screen.splitlines()) <= 24 and "step-1.txt" not in screen
    assert [x.read_text() for x in place.folder.glob("out/step-*")] == ["a checkpoint"] * 3

    report = report_in(place)
    assert (report["verdict"], report["ranks"], report["gpus"]) == ("same", 2, [])
    assert report["versions"].keys() >= {"seqsync", "torch", "python"}
    plain, split = report["runs"]
    assert plain["peak_bytes"] > 0 and split["step_seconds"] > 0
    assert [0 < step["gradient_difference"] < 1e-5 for step in split["steps"]] == [True] * 3
    assert (report["split"], report["auto"]) == (2, None)
    worst = max((step["worst_tensor"] for step in split["steps"]), key=lambda x: x["difference"])
    assert worst["name"] in output and report["saves_memory"] is False
    assert not re.search("/|trainer|a-secret", json.dumps(report))


@pytest.mark.slow
@pytest.mark.prerelease
def test_a_codec_is_measured_in_a_run_of_its_own(start, finish, place):
    place.environment["SEQSYNC_DAEMON_SUMS"] = "int8"
    output = finish(start(*TORCHRUN, TRAINER), 0)
    assert "This is with exact sums. SEQSYNC_DAEMON_SUMS=int8 changes the weights: with" in output
    report = report_in(place)
    assert all(step["gradient_difference"] < 1e-5 for step in report["runs"][1]["steps"])
    assert 1e-4 < report["codec"]["gradient_difference"] < 0.1


@pytest.mark.prerelease
@pytest.mark.slow
@pytest.mark.parametrize(
    "split, options", [(None, ["teacher"]), ("auto:4", ["fsdp"])], ids=["variable", "option"]
)
def test_auto_is_checked_on_batches_that_fit(start, finish, place, split, options):
    place.environment["SEQSYNC_SPLIT"] = "auto"
    output = finish(start(sys.executable, TRAINER, *options, split=split), 0)
    report = report_in(place)
    assert (report["split"], report["auto"]["value"]) == (2, split or "auto")
    assert {(x["split_batches"], x["whole_batches"]) for x in report["models"]} == {(6, 0)}
    assert ("Teacher: 6 batches without gradients" in output) == ("teacher" in options)
    (model,) = report["auto"]["models"]
    assert "those of forced turns. With auto, up to 4 of the 6 batches" in output
    assert model["most_tokens"] is None and "the limit for one rank" not in output


@pytest.mark.slow
@pytest.mark.prerelease
def test_auto_says_how_many_batches_would_fit_on_gpus(start, finish, place):
    place.environment["CUDA_VISIBLE_DEVICES"] = "0,1"
    output = finish(start(*TORCHRUN, TRAINER, "cuda", under=[MOCK_GPUS], split="auto"), 0)
    assert re.search(r"6 of 6 batches were split.* up to 4 of the 6 .* would run whole", output)


@pytest.mark.prerelease
@pytest.mark.slow
def test_auto_reports_by_the_users_own_limit(start, finish, place):
    place.environment["SEQSYNC_SPLIT_ABOVE"] = "80"
    output = finish(start(sys.executable, TRAINER, split="auto"), 0)
    assert "6 of 6 batches were split" in output
    assert re.search("up to 1 of the 6 batches .* is 80 tokens", output)


@pytest.mark.slow
@pytest.mark.thorough
def test_the_verdict_says_that_a_teacher_ran_whole(compare):
    assert "Calls without gradients could run whole" in compare("teacher", status=0)


@pytest.mark.slow
@pytest.mark.thorough
def test_auto_on_one_rank_proves_nothing(start, finish, place):
    code = "import torch; torch.optim.SGD([torch.ones(1, requires_grad=True)]).step()"
    output = finish(start(sys.executable, "-c", code, split="auto"), 2)
    assert re.search("ranks, 1. If .* use --split single. If .* with a launcher", output)
    assert report_in(place)["split"] == 1


def test_a_terminal_has_one_line_for_a_run(start):
    code = "import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))"
    process = start("true", under=[sys.executable, "-c", code])
    output = process.communicate(timeout=60)[0].decode()
    shutil.rmtree(re.search(r"output.txt in (\S+)", output)[1])
    assert "plain run: starting\r\x1b[Kseqsync-compare: plain run: 0 of 3 steps" in output


@pytest.mark.cases(prerelease=["rate", "scale", "clipped-scale", "scale-in-zero", "sample"])
@pytest.mark.slow
@pytest.mark.thorough
@pytest.mark.parametrize(
    "fault, text",
    [
        ("steps", "number of steps for the same data differs: step 1 takes 4 batches"),
        ("rate", "learning rate of step 1 is 0.003, 0.002 in the split run, and 0.001, 0.002"),
        ("scale", "the scale differs: the gradient of step 1 is 2 times the plain run's"),
        ("scale clip", "the gradient of step 1 before clipping is 2 times the plain run's"),
        ("scale zero", "the gradient of step 1 before clipping is 2 times the plain run's"),
        ("sample", "step 2 has other samples in the split run"),
    ],
    ids=["steps", "rate", "scale", "clipped-scale", "scale-in-zero", "sample"],
)
def test_a_planted_fault_is_named(compare, place, fault, text):
    assert text in compare(*fault.split(), status=1).partition("DIFFERENT: ")[2]
    assert len(report_in(place)["runs"]) == 3


@pytest.mark.prerelease
@pytest.mark.slow
def test_samples_from_a_split_encoder_are_judged_by_the_numbers(start, finish):
    output = finish(start(sys.executable, TRAINER, "teacher", "latents", split="auto"), 0)
    assert "The samples are not bitwise equal" in output and "second plain run" not in output


@pytest.mark.slow
@pytest.mark.parametrize(
    "options, status, pattern",
    [
        ("", 0, "from runs in float64. In float32, .* the model amplifies rounding"),
        ("scale", 1, "perturbed run: 5 of 5 .* step 1 is 2 times"),
        ("late", 1, "step 4 is 1.01 times .* from runs in float64"),
        ("half", 0, "from runs in float(32|64). In float16, "),
        ("half late", 1, "step 4 is 1.01 times .* from runs in float(32|64). In float16, "),
        ("strict", 2, "amplifies rounding.* the plain run in float64 has failed"),
    ],
    ids=["right", "fault", "hidden-fault", "half", "hidden-in-half", "strict"],
)
@pytest.mark.prerelease
def test_amplified_rounding_is_told_from_a_fault(start, finish, options, status, pattern):
    process = start(*TORCHRUN, X_VECTOR, *options.split(), options=["--steps=5"])
    assert re.search(pattern, finish(process, status))


@pytest.mark.cases(prerelease=["zero", "lora", "bf16"])
@pytest.mark.slow
@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["fsdp", "zero", "lora", "bf16"])
def test_other_ways_to_train_are_the_same(compare, place, kind):
    output = compare(kind, "clip", status=0)
    assert f"up to rounding in {'bfloat16' if kind == 'bf16' else 'float32'}" in output
    assert [step["batches"] for step in report_in(place)["runs"][1]["steps"]] == [2, 2, 2]


@pytest.mark.cases(prerelease=["fsdp", "zero"])
@pytest.mark.slow
@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["ddp", "fsdp", "zero"])
def test_statistics_that_no_gradient_shows_are_compared(compare, kind):
    compare(kind, "norm", status=0)
    output = compare(kind, "norm", "momentum", status=1)
    assert re.search(r"DIFFERENT: the value of model.\d.norm.running_mean and", output)


@pytest.mark.slow
@pytest.mark.thorough
def test_other_dropout_masks_lead_to_runs_without_dropout(compare, place):
    assert "This is with dropout turned off" in compare("dropout", status=0)
    report = report_in(place)
    assert [run["name"] for run in report["runs"]] == ["plain run", "split run"]
    assert report["judged_runs"][1]["steps"][0]["gradient_difference"] < 1e-5


@pytest.mark.cases(prerelease=["own-step", "cache-and-fault"])
@pytest.mark.slow
@pytest.mark.thorough
@pytest.mark.parametrize(
    "options, status, pattern",
    [
        ("own-step compress", 0, "in 3 steps, up to rounding in bfloat16"),
        ("no-step", 2, "3 of 3 steps .* without calling `step`"),
        ("cache", 0, "of earlier runs: latents.*The second plain run is the reference"),
        ("cache scale", 1, "third plain run.*the scale differs"),
        ("resume", 2, "the split run seems to have resumed.* last.pt$"),
    ],
    ids=["own-step", "no-step", "cache", "cache-and-fault", "resume"],
)
def test_habits_of_trainers(compare, options, status, pattern):
    assert re.search(pattern, compare(*options.split(), status=status))


@pytest.mark.slow
@pytest.mark.thorough
def test_a_plain_run_without_memory_is_a_result(compare, place):
    output = compare("memory", status=2)
    assert re.search(r"out of memory in step 1\. The split run fits, with a peak of 0\.\d", output)
    assert "shorter samples" in output
    assert [run["ending"] for run in report_in(place)["runs"]] == ["out of memory", "stopped"]


@pytest.mark.prerelease
@pytest.mark.slow
def test_gpus_and_their_links_are_reported(start, finish, place):
    place.environment["CUDA_VISIBLE_DEVICES"] = "0,1"
    output = finish(start(*TORCHRUN, TRAINER, "cuda", "bf16", under=[MOCK_GPUS]), 0)
    assert "peak GPU memory of the fullest rank" in output
    report = report_in(place)
    assert ["H100" in name for name in report["gpus"]] == [True, True]
    assert report["link_bytes_per_second"]["local"] > 0
    plain, split = report["runs"]
    assert split["peak_bytes"] < plain["peak_bytes"] + (32 << 20)  # the links' probe takes 64 MiB
    assert re.search(r"GPU memory outside PyTorch +1\.0 GiB +2\.4 GiB", output)
    assert (plain["outside_bytes"], split["outside_bytes"]) == (1024 << 20, 2496 << 20)
    assert report["versions"].keys() >= {"cuda", "nccl"}


@pytest.mark.slow
@pytest.mark.thorough
def test_ctrl_c_ends_ranks_that_ignore_sigterm(start, finish, place):
    process = start(sys.executable, TRAINER, "hang")
    until(lambda: list(place.tmp.glob("*/plain-run/rank-*.json")), "the first step")
    process.send_signal(signal.SIGINT)
    finish(process, 130)


def test_any_number_of_signals_ends_the_tool_and_its_command(start, finish, place, out):
    numbers = signal.SIGTERM, signal.SIGINT, signal.SIGHUP
    process = start("sh", "-c", "rm out/log.txt; exec sleep 1000")
    until(lambda: not (out / "log.txt").exists(), "the removal")
    deadline = time.monotonic() + DEADLINE
    for number in itertools.cycle(numbers):
        process.send_signal(number)
        if process.poll() is not None:
            break
        assert time.monotonic() < deadline, "the tool does not end"
    # After the clean-up, a signal ends the tool directly.
    assert any(process.returncode in (128 + number, -number) for number in numbers)
    assert "all are back" in finish(process, process.returncode)
    assert (out / "log.txt").read_text() == "old\n"


SIGNAL_BEFORE_CALL = """
import pkgutil, signal, sys
from seqsync.compare import command

path, _, name = sys.argv[1].rpartition(".")
owner = pkgutil.resolve_name(path)
original = getattr(owner, name)

def signaled(*args, **kwargs):
    signal.raise_signal(signal.SIGTERM)
    signal.raise_signal(signal.SIGTERM)
    return original(*args, **kwargs)

setattr(owner, name, signaled)
del sys.argv[1 : sys.argv.index("seqsync.compare") + 1]
sys.exit(command.main())
"""


@pytest.mark.parametrize(
    "call, script",
    [
        ("seqsync.compare.command.Runner", "exec sleep 1000"),
        ("subprocess.Popen", "exec sleep 1000"),
        ("seqsync.compare.runs.SaveWatch.wait", "sleep 1000 &"),
        ("seqsync.compare._processes.end_all", "sleep 1000 &"),
        ("seqsync.compare.runs.Runner.summarize_files", "true"),
    ],
    ids=["before-the-runs", "launch", "save", "clean-up", "summary"],
)
def test_signals_in_any_phase_leave_nothing_behind(start, finish, call, script):
    under = sys.executable, "-c", SIGNAL_BEFORE_CALL, call
    assert "UNDECIDED" not in finish(start("sh", "-c", script, under=under), 143)


def test_it_ignores_a_hangup_under_nohup(start, finish):
    assert "UNDECIDED" in finish(start("sh", "-c", "kill -HUP $PPID $$", under=["nohup"]), 2)


def test_a_failing_command_shows_its_error_and_leaves_no_process(start, finish, place):
    output = finish(start("sh", "-c", "setsid sleep 1000 & echo no such data set; exit 3"), 2)
    assert "| no such data set" in output
    assert "UNDECIDED: the plain run has failed before the end of step 1" in output
    assert report_in(place)["verdict"] == "undecided"


@pytest.mark.slow
@pytest.mark.thorough
def test_a_run_that_refuses_the_folder_of_an_earlier_one_gets_advice(start, finish):
    script = 'mkdir out && echo > out/log.txt && exec "$@"'
    output = finish(start("sh", "-c", script, "sh", sys.executable, TRAINER), 2)
    assert "turn saving off. out/log.txt" in output


def test_it_spares_the_children_that_it_has_inherited(start, finish):
    with_tee = "bash", "-c", 'exec "$@" > >(tee log)', "bash"
    assert "UNDECIDED" in finish(start("true", under=with_tee), 2)


def test_a_command_that_trains_nothing_does_not_pass(start, finish):
    assert "no optimizer of PyTorch has made a step" in finish(start("true"), 2)


def test_a_run_without_progress_is_ended(start, finish):
    assert "no step within --timeout" in finish(start("sleep", "1000", options=["--timeout=1"]), 2)


def test_the_plain_run_has_none_of_the_variables_and_the_same_seeds(start, finish, place):
    place.environment |= {"SEQSYNC_SPLIT": "4", "SEQSYNC_TILE_TOKENS": "8"}
    code = (
        "import os, random, numpy; names = [x for x in os.environ if x.startswith('SEQSYNC')]; "
        "print(names, random.random(), numpy.random.rand(), hash('a'), file=open('seen', 'a'))"
    )
    for _ in range(2):
        finish(start(sys.executable, "-c", code), 2)
    first, second = (place.folder / "seen").read_text().splitlines()
    assert first == second and first.startswith("[]")


@pytest.mark.parametrize(
    "command, options, text",
    [
        ([], [], "give the training command after --"),
        (["true"], ["--split=1"], "--split is 1, but must be at least 2"),
        (["true"], ["--split=auto:1"], "--split is auto:1, but must be at least 2"),
        (
            ["true"],
            ["--split=auto:"],
            "must be a number of ranks, auto, auto:N, single or single:N",
        ),
        (["true"], ["--split=single:1"], "--split is single:1, but must be at least 2"),
        (["true"], ["--split="], "give --split, or set SEQSYNC_SPLIT"),
        (["A=1", "true"], [], "set A before seqsync-compare"),
        (["train.py"], [], "'train.py' is no program"),
        (["true"], ["--report=none/r.json"], "cannot write to none/r.json"),
    ],
)
def test_wrong_arguments_are_named_before_anything_runs(start, finish, command, options, text):
    assert text in finish(start(*command, options=options), os.EX_USAGE)


def test_the_manual_page_has_every_option(place):
    usage, _ = place.start(*COMPARE, "--help").communicate(timeout=60)
    page = (Path(__file__).parents[3] / "deploy/man/seqsync-compare.1").read_text()
    options = set(re.findall(r"--(\w+)", usage.decode().partition("example:")[0]))
    assert options - {"help"} == set(re.findall(r"^\.It Fl -(\w+)", page, re.M))
