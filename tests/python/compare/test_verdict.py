"""The verdict on made-up records, the projections, and the checksums of batches."""

import copy
import json
import math
import re
from pathlib import Path

import pytest
import torch

from compare.made_up import (
    AMPLIFIED,
    DIFFERENT,
    SAME,
    UNDECIDED,
    ending,
    from_step,
    in_model,
    in_steps,
    noise,
    run,
    times,
)
from seqsync.compare import files, measures, report
from seqsync.compare.probe._buffers import BufferWatch
from seqsync.compare.probe.checksums import checksum
from seqsync.compare.probe.projection import project
from seqsync.compare.records import (
    AutoChoices,
    HelperRecord,
    PeakPhase,
    SplitModel,
    Update,
)
from seqsync.compare.runs import Ending
from seqsync.compare.verdict import judge
from seqsync.integrations.split import session


def shortened(run):
    del run.ranks[0].steps[2]


def other_samples(offset):
    return in_steps("checksum", lambda x: x + offset)


OTHER_MASKS = in_model(has_other_masks=True)
OTHER_RATE = times(2, "learning_rates")

# The changes of the split run and of the second plain run, the outcome, and a part of the reason.
CASES = [
    ([noise(1e-5)], [], SAME, ""),
    ([noise(2e-3)], [], UNDECIDED, "much for rounding in float32"),
    ([noise(0.05)], [], DIFFERENT, "the gradient of step 1 differs by 0.0"),
    ([noise(0.05)], [noise(0.05, 101)], SAME, "two plain runs differ too"),
    ([noise(1)], [noise(1, 101)], UNDECIDED, "two plain runs differ too"),
    ([noise(1)], [noise(0.01, 101)], DIFFERENT, "the gradient of step 1"),
    ([times(0.5)], [], DIFFERENT, "is 0.5 times"),
    ([times(2, "change")], [], DIFFERENT, "the change of the weights in step 1 is 2 times"),
    ([times(2, "norms")], [], DIFFERENT, "step 1 before clipping is 2 times"),
    ([times(math.nan)], [], DIFFERENT, "differs by inf"),
    ([shortened], [], DIFFERENT, "the split run makes 2, and the plain run 3"),
    ([noise(1), OTHER_MASKS], [], UNDECIDED, "dropout"),
    ([noise(1), OTHER_MASKS, OTHER_RATE], [], DIFFERENT, "learning rate"),
    ([noise(1), OTHER_RATE], [noise(1, 101)], DIFFERENT, "learning rate"),
    ([noise(1), other_samples(1)], [other_samples(2)], UNDECIDED, "different samples"),
    ([other_samples(1)], [other_samples(2)], SAME, ""),  # such as the names of temporary files
    ([noise(1e-5), other_samples(1)], [], SAME, "The samples are not bitwise equal"),
    ([noise(1), other_samples(1)], [], DIFFERENT, "step 1 has other samples in the split run, and"),
    ([noise(1, name="weights")], [], DIFFERENT, "begins with other weights"),
    ([noise(1, name="weights")], [noise(1, 101, "weights")], UNDECIDED, "may resume"),
    ([in_model(is_trained=False)], [], UNDECIDED, "has split no training call"),
    ([ending(Ending.FAILED)], [], UNDECIDED, "has failed"),
    ([ending(Ending.OUT_OF_MEMORY)], [], UNDECIDED, "out of memory"),
]


@pytest.mark.parametrize("of_split, of_second, outcome, text", CASES)
def test_verdicts(of_split, of_second, outcome, text):
    runs = [run(), run(*of_split)]
    if judge(*runs).needs_second_run:
        runs.append(run(*of_second))
    if judge(*runs).needs_perturbed_run:
        runs.append(run(*of_second, noise(1e-5, 102)))
    verdict = judge(*runs)
    assert verdict.kind is outcome and text in verdict.reason, verdict
    assert outcome.name in report.text(verdict, runs)
    assert "/" not in json.dumps(report.as_json(verdict, runs, "2"), allow_nan=False)


# The changes of the split run and of the perturbed run, the outcome, and a part of the reason.
PERTURBED_CASES = {
    "amplified": ([from_step(2, noise(0.5))], [AMPLIFIED], UNDECIDED, "amplifies rounding"),
    "hidden fault": ([from_step(2, times(1.05))], [AMPLIFIED], UNDECIDED, "cannot be told"),
    "earlier fault": ([times(1.05)], [AMPLIFIED], DIFFERENT, "step 1 is 1.05 times"),
    "later fault": (
        [noise(0.005), from_step(3, times(2))],
        [noise(0.002, 102)],
        DIFFERENT,
        "step 3 is 2 times",
    ),
    "norm equal by chance": ([from_step(2, times(1.1, "norms"))], [AMPLIFIED], UNDECIDED, "ampl"),
    "start from activations": (
        [noise(1e-5, name="weights")],
        [noise(1e-5, 102, "weights")],
        UNDECIDED,
        "begins with other weights. But",
    ),
    "latents beside a fault": (
        [times(2), other_samples(1)],
        [other_samples(2)],
        DIFFERENT,
        "^the scale differs",
    ),
    "failed": ([noise(1)], [ending(Ending.FAILED)], UNDECIDED, "has failed"),
    "shorter": ([from_step(3, times(2))], [shortened], UNDECIDED, "numbers of steps"),
}


@pytest.mark.parametrize("case", PERTURBED_CASES)
def test_verdicts_with_a_perturbed_run(case):
    of_split, of_perturbed, outcome, pattern = PERTURBED_CASES[case]
    runs = [run(), run(*of_split), run()]
    assert judge(*runs).needs_perturbed_run
    verdict = judge(*runs, run(*of_perturbed))
    assert verdict.kind is outcome and re.search(pattern, verdict.reason), verdict


@pytest.mark.parametrize("change", [noise(1e-5), other_samples(1), OTHER_RATE])
def test_only_numbers_beyond_the_tolerance_cost_a_perturbed_run(change):
    assert not judge(run(), run(change), run()).needs_perturbed_run


def test_the_verdict_gives_the_tolerance_that_it_has_applied():
    runs = [run(), run(noise(0.01, name="change"))]
    result = report.as_json(judge(*runs), runs, "2")
    gradients = [step["gradient"] for step in result["tolerances"]]
    assert gradients == pytest.approx([0.001, 0.011, 0.021], rel=0.1)
    assert (
        f"tolerance was 0.001 to {gradients[2]:.2g} for a gradient, and 0.047" in result["reason"]
    )

    noisy = judge(run(), run(noise(0.05)), run(noise(0.05, 101)))
    assert noisy.tolerances[0].gradient == pytest.approx(0.1, rel=0.2)
    assert "of its norm (tolerance 0.001)" in judge(run(), run(noise(0.05))).reason


def buffer(*values):
    def change(run):
        watch = BufferWatch()
        layer = torch.nn.Module()
        layer.register_buffer("mask", torch.tensor([-1e4, -math.inf]))
        for step, value in enumerate(values):
            if value is not None:
                layer.register_buffer("mean", torch.tensor(value).float())
            run.buffers[Update(0, step, 0)] = watch.measure([("layer", layer)])

    return change


def bank(unused, last=3):
    return [1, unused, unused, unused], [1, 2, unused, unused], [1, 2, last, unused]


BUFFERS = {  # the values in the plain, the split and the second plain run
    "rounding": ((1, 2, 3), (1, 2, 3.0001), (1, 2, 3), SAME),
    "near zero": ((1e-8, 2e-8, 0), (-1e-8, 0, 1e-8), (1e-8, 2e-8, 0), SAME),
    "lost update": ((1, 2, 3), (1, 2, 2), (1, 2, 3), DIFFERENT),
    "no updates": ((1, 2, 3), (1, 1, 1), (1, 2, 3), DIFFERENT),
    "extra updates": ((1, 1, 1), (1, 2, 3), (1, 1, 1), DIFFERENT),
    "late buffer": ((None, 2, 3), (None, 2, 4), (None, 2, 3), DIFFERENT),
    "becomes NaN": ((1, 2, 3), (1, 2, math.nan), (1, 2, 3), DIFFERENT),
    "growing": (
        ([1], [1, 2], [1, 2, 3]),
        ([1], [1, 2], [1, 2]),
        ([1], [1, 2], [1, 2, 3]),
        DIFFERENT,
    ),
    "change within rounding": ((1, 1, 1), (1, 1, 1.000001), (1, 1, 1), SAME),
    "beside an infinity": (
        [[1, math.inf]] * 3,
        [[x, math.inf] for x in (1, 1, 1.000001)],
        [[1, math.inf]] * 3,
        SAME,
    ),
    "partly filled": (bank(7), bank(math.nan), bank(7), SAME),
    "wrongly filled": (bank(math.nan), bank(0, last=4), bank(7), DIFFERENT),
    "noise": ((1, 2, 3), (1, 2, 3.1), (1, 2, 2.9), SAME),
    "uninitialized": ((0, 0, 0), (7, 7, 7), (0, 0, 0), SAME),
    "uninitialized NaN": ((0, 0, 0), [math.nan] * 3, (0, 0, 0), SAME),
}


@pytest.mark.parametrize("case", BUFFERS)
def test_verdicts_on_buffers(case):
    *values, outcome = BUFFERS[case]
    verdict = judge(*(run(buffer(*x)) for x in values))
    assert verdict.kind is outcome
    assert ("the value of layer.mean differs" in verdict.reason) == (outcome is DIFFERENT)


def test_a_buffer_may_show_amplified_rounding():
    values = (1, 2, 3), (1, 2, 3.2), (1, 2, 3), (1, 2, 2.9)
    verdict = judge(*(run(buffer(*x)) for x in values))
    assert verdict.kind is UNDECIDED and "amplifies rounding" in verdict.reason


def test_the_verdict_names_the_buffers_that_it_has_skipped():
    layer = torch.nn.Module()
    layer.register_buffer("small", torch.ones(3))
    layer.register_buffer("empty", torch.ones(0))
    layer.register_buffer("cache", torch.ones(1 << 19), persistent=False)
    layer.register_buffer("queue", torch.ones(1 << 19))
    layer.register_buffer("mask", torch.ones(3, dtype=torch.bool))
    plain = run()
    plain.buffers[Update(0, 0, 0)] = BufferWatch().measure([("net", layer)])
    result = report.as_json(judge(plain, plain), [plain, plain], "2")
    assert result["skipped_buffers"] == ["net.queue", "net.mask"]
    assert "skipped for their size, type or values: net.queue, net.mask." in result["reason"]
    assert measures.skipped_buffers(run(buffer(1, 2, math.nan))) == ["layer.mask", "layer.mean"]


def test_one_step_cannot_show_which_buffers_change():
    short = run(buffer(1, 2, 3))
    del short.ranks[0].steps[1:]
    assert "the buffers needs at least 2 steps" in judge(short, short).reason


def test_bfloat16_may_round_more_but_not_hide_a_scale():
    plain = run(precision="bfloat16")
    assert judge(plain, run(noise(0.03))).kind is SAME
    assert judge(plain, run(noise(0.03), times(1.09))).kind is UNDECIDED
    assert judge(plain, run(noise(0.03), times(1.2))).kind is DIFFERENT
    assert judge(plain, run(times(1.4, "change"))).kind is DIFFERENT


def test_the_table_shows_a_scale_that_clipping_hides():
    runs = [run(), run(times(2, "norms"))]
    assert "0.0e+00, before clipping 1.0e+00" in report.text(judge(*runs), runs)


@pytest.mark.parametrize(
    "mebibytes, phase, text",
    [
        (512, PeakPhase.FORWARD, "falls to 0.50"),
        (1024, PeakPhase.START, "1.00 times the plain run's. It is reached before training"),
        (1000, PeakPhase.UPDATE, "optimizer's step, which has no activations"),
        (1434, PeakPhase.BACKWARD, "does not help here: the peak of memory is 1.40 times"),
    ],
)
def test_the_verdict_says_whether_the_peak_falls(mebibytes, phase, text):
    runs = [run(), run()]
    vars(runs[1].ranks[0]).update(peak_bytes=mebibytes << 20, peak_phase=phase)
    assert text in report.as_json(judge(*runs), runs, "2")["reason"]


@pytest.mark.parametrize(
    "mebibytes, text", [(1000, "too small to show a saving"), (512, "falls to 0.50")]
)
def test_a_tiny_model_does_not_show_that_splitting_hardly_helps(mebibytes, text):
    runs = [run(), run()]
    runs[0].ranks[0].start_bytes = 1000 << 20
    runs[1].ranks[0].peak_bytes = mebibytes << 20
    reason = report.as_json(judge(*runs), runs, "2")["reason"]
    assert text in reason and "help" not in reason


@pytest.mark.parametrize("added, is_named", [(100, False), (600, True)])
def test_the_verdict_says_if_nccl_takes_the_saving(added, is_named):
    runs = [run(), run()]
    runs[0].ranks[0].outside_bytes = 1000 << 20
    vars(runs[1].ranks[0]).update(peak_bytes=512 << 20, outside_bytes=(1000 + added) << 20)
    result = report.as_json(judge(*runs), runs, "2")
    assert result["saves_memory"]
    assert (f"{added}.0 MiB more are in use outside PyTorch" in result["reason"]) == is_named


@pytest.mark.parametrize("peak", [700, 1000])
@pytest.mark.parametrize("kept, is_named", [(10, False), (300, True)])
def test_the_verdict_names_the_gradients_beside_later_turns(peak, kept, is_named):
    runs = [run(), run()]
    runs[0].ranks[0].forward_bytes = 500 << 20
    record = runs[1].ranks[0]
    vars(record).update(peak_bytes=peak << 20, peak_phase=PeakPhase.FORWARD)
    vars(record).update(kept_gradient_bytes=kept << 20, kept_gradient_text="Remove that hook")
    assert ("Remove that hook" in report.as_json(judge(*runs), runs, "2")["reason"]) == is_named


@pytest.mark.parametrize("shares, is_blamed", [([1.0], True), ([1.0, 0.5], False)])
def test_a_whole_head_is_not_blamed_for_the_peak_beside_a_split_model(shares, is_blamed):
    runs = [run(), run()]
    record = runs[1].ranks[0]
    record.peak_bytes *= 2
    record.models = [SplitModel("Linear", True, 6, 0, 1.0, x, [], False) for x in shares]
    reason = report.as_json(judge(*runs), runs, "2")["reason"]
    assert ("few or none of the activations of Linear" in reason) == is_blamed


def test_no_second_share_contradicts_that_of_a_warning():
    runs = [run(), run(in_model(activation_share=1.33))]
    runs[1].ranks[0].peak_bytes *= 2
    runs[1].output = "SeqsyncWarning: a rank keeps 124%"
    text = report.text(judge(*runs), runs)
    assert "124%" in text and "133%" not in text
    assert report.as_json(judge(*runs), runs, "2")["models"][0]["activation_share"] == 1.33


def test_the_table_says_how_many_steps_were_timed():
    runs = [run(), run()]
    assert "time of a step (2 timed)" in report.text(judge(*runs), runs)


def test_auto_has_the_batches_of_all_ranks_and_their_lowest_limit():
    runs = [run(), run()]
    for each in runs:
        each.ranks[1] = copy.deepcopy(each.ranks[0])
    runs[1].ranks[0].auto = [AutoChoices("Net", 2, 3, 2, 900), AutoChoices("Head", 2, 3, 0, None)]
    runs[1].ranks[1].auto = [AutoChoices("Net", 2, 3, 1, 700)]
    reason = " ".join(report.text(judge(*runs), runs).split())
    assert "3 of the 6 batches of Net would run whole; the limit for one rank is 700" in reason
    assert (
        "none of the 3 batches of Head would run whole" in reason
        and "Head would run whole;" not in reason
    )


@pytest.mark.parametrize(
    "helper_mib, text",
    [(768, "falls to 0.75 of the plain run's"), (1024, "Only the script's own peak falls")],
)
def test_the_peak_of_a_helper_counts(helper_mib, text):
    runs = plain, split = run(), run()
    plain.single = split.single = "single"
    split.ranks[0].peak_bytes = 512 << 20
    split.helpers = [HelperRecord(None, size << 20, None, 0) for size in (256, helper_mib)]
    output = " ".join(report.text(judge(*runs), runs).split())
    assert text in output
    assert re.search(
        rf"script 1.0 GiB 512.0 MiB 0.50 .* 2 helpers - .* {helper_mib / 1024:.2f}", output
    )
    assert report.as_json(judge(*runs), runs, "single")["saves_memory"] == (helper_mib < 1024)


def test_host_memory_is_never_the_peak_of_a_gpu():
    plain = run()
    plain.ranks[1] = copy.deepcopy(plain.ranks[0])
    vars(plain.ranks[1]).update(gpu="H100", peak_bytes=5 << 20)
    plain.helpers = [HelperRecord(None, 1 << 30, None, 0)]
    assert (measures.peak_bytes(plain), measures.helper_peak_bytes(plain)) == (5 << 20, None)


def test_one_process_without_memory_is_told_to_use_single():
    plain, split = (run(ending(Ending.OUT_OF_MEMORY)) for _ in range(2))
    split.output = f"seqsync: SEQSYNC_SPLIT=auto {session._ONE_RANK}"
    assert "use --split single" in judge(plain, split).reason


def traceback(call, message):
    return f'Traceback (most recent call last):\n  File "train.py", line 9\n    {call}\n{message}\n'


LAUNCHER = "E0101 torch/distributed/elastic/multiprocessing/api.py:882] failed\n" + traceback(
    "load_entry_point()", "torch.distributed.elastic.multiprocessing.errors.ChildFailedError: "
)
LOG = Path("/job/out/log.txt")
WEIGHTS = Path("/job/out/last.pt")
FAILURES = {  # the output, the files that the run has read, and those that the verdict names
    "other error": (traceback("step()", "RuntimeError: the weights differ"), [], []),
    "after a log": ("last.pt exists\n" + traceback("step()", "KeyError: 0"), [], []),
    "after a cache": (traceback("next(loader)", "IndexError: out of range"), [WEIGHTS], []),
    "other load": (traceback("torch.load(base)", "EOFError"), [], []),
    "crash": ("log.txt exists\nSegmentation fault\n", [], []),
    "silent": ("", [WEIGHTS], []),
    "killed": ("step 1\n" + LAUNCHER, [WEIGHTS], []),
    "named": (traceback("check()", "ValueError: remove out/last.pt."), [], [WEIGHTS]),
    "folder": (traceback("os.mkdir(out)", "FileExistsError: 'out'"), [], [LOG, WEIGHTS]),
    "exit": ("out is not empty\n" + LAUNCHER, [], [LOG, WEIGHTS]),
    "resumed": (traceback("net.load_state_dict(x)", "KeyError: 'bias'"), [WEIGHTS], [WEIGHTS]),
}


@pytest.mark.parametrize("case", FAILURES)
def test_saving_is_blamed_only_for_an_error_about_earlier_files(case):
    split = run(ending(Ending.FAILED))
    split.output, split.read, blamed = FAILURES[case]
    split.found = [LOG, WEIGHTS]
    result = judge(run(), split)
    assert "has failed" in result.reason and list(result.files) == blamed
    assert ("turn saving off" in result.reason) == bool(blamed)


def test_a_long_result_is_cut_for_the_screen():
    runs = [run(), run()]
    for each in runs:
        each.ranks[0].steps *= 10
    runs[1].output = "".join(f"SeqsyncWarning: number {n}\n" for n in range(20))
    screen = report.text(judge(*runs), runs, rest="result.txt")
    assert len(screen.splitlines()) <= 21 and max(map(len, screen.splitlines())) <= 100
    assert screen.count("more lines are in result.txt") == 2
    assert "warning: number 19" in report.text(judge(*runs), runs)


def test_float16_may_skip_other_steps():
    split = run(in_steps("batches", lambda x: x + 1))
    assert judge(run(), split).kind is DIFFERENT
    assert "overflow" in judge(run(precision="float16"), split).reason


@pytest.mark.parametrize("change", [times(0, "change"), times(math.nan), times(math.nan, "change")])
def test_equal_runs_without_numbers_do_not_pass(change):
    assert judge(run(change), run(change)).kind is UNDECIDED


def test_equal_runs_without_a_gradient_do_not_pass():
    """Weight decay changes the weights all the same."""
    assert judge(run(times(0)), run(times(0))).kind is UNDECIDED


def test_a_projection_keeps_norms_and_a_tiny_change():
    torch.manual_seed(0)
    weights = [torch.randn(700, 400), torch.randn(3), torch.empty(0), torch.ones(1 << 19)]
    before = project(weights, 1)
    assert before.norm() == pytest.approx(math.hypot(*(x.norm() for x in weights)), rel=0.15)
    changed = [x + 1e-6 * torch.randn_like(x) for x in weights]
    changes = [b.double() - a.double() for a, b in zip(weights, changed, strict=True)]
    torch.testing.assert_close(
        project(changed, 1) - before, project(changes, 1), rtol=0, atol=1e-11
    )


def test_equal_tensors_do_not_cancel_in_a_projection():
    x = torch.ones(1000)
    assert project([x, -x], 0).norm() == pytest.approx(math.sqrt(2000), rel=0.2)


def test_a_projection_allocates_little_and_draws_no_random_numbers():
    weight = torch.ones(64, 64, 32, 32, dtype=torch.bfloat16).to(memory_format=torch.channels_last)
    state = torch.get_rng_state()
    with torch.profiler.profile(profile_memory=True) as profile:
        project([weight], 0)
    assert 0 < max(event.self_cpu_memory_usage for event in profile.events()) <= 1 << 20
    assert torch.equal(torch.get_rng_state(), state)


def test_a_checksum_sees_every_part_of_a_batch():
    def batch(ids=1, text="a", scale=0.5):
        tensors = torch.tensor([[ids, 2]]).T, torch.tensor(scale, dtype=torch.bfloat16)
        return {"tensors": tensors, "text": [text], "none": None, "empty": torch.empty(0)}

    batches = batch(), batch(ids=2), batch(text="b"), batch(scale=1)
    assert len({checksum(x, 0) for x in batches}) == len(batches)
    assert checksum(copy.deepcopy(batch()), 0) == checksum(batch(), 0)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_folders_are_found_in_a_configuration_file(tmp_path, monkeypatch, encoding):
    monkeypatch.chdir(tmp_path)
    for name in "saves/my run", "data", "other":
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "sft.yaml").write_text("output_dir: saves/my run # new\r\nroot: /\r\n", encoding)
    found = files.named_folders(["train", "--data=data", "sft.yaml"])
    assert found == [tmp_path / "data", tmp_path / "saves/my run"]
