"""Jobs of real width that `auto` once ended, or whose peak or log it got wrong."""

import contextlib
import io
import logging
import re
from types import SimpleNamespace

import mock_gpu
import pytest
import torch
import torch.nn.functional as F
from support.gpus import WITHOUT_VALUES, join
from support.split import loops, mistakes, states
from support.split.jobs import Job, Net, cases, compare, error, expecting
from support.split.tight import LLAMA, T4, TightJob
from support.split.variable import set_variable
from support.versions import needs_fsdp
from torch import nn

import seqsync.torch
from seqsync.torch._split.decision import agreement, fitting
from seqsync.torch._split.decision.reasons import Reason
from seqsync.torch._split.model.watched import MARK
from seqsync.torch._split.prediction import room
from seqsync.torch._split.reporting.training import training

pytestmark = pytest.mark.slow

thorough = pytest.mark.thorough

FULL_FINE_TUNE = TightJob(
    seed=0,
    gpu=90,
    model="llama",
    loss="inside",
    wrapper="DDP",
    trains_all=True,
    has_checkpoints=False,
    autocasts=True,
    width=2048,
    layers=8,
    vocabulary=128256,
    accumulation=1,
    resumes=False,
    longest=1024,
    growth=1,
    spare=1,
    steps=3,
)
LONG = FULL_FINE_TUNE._replace(layers=2, has_checkpoints=True, autocasts=False, steps=4)
# Each has the MiB of its GPU, and says whether its last step needs turns.
JOBS = {
    "short samples": (FULL_FINE_TUNE, 20024, True),
    "resumed": (FULL_FINE_TUNE._replace(resumes=True), 20024, True),
    # Without DDP's buckets, a later turn runs beside all gradients. The GPU lacks their bytes.
    "needless turns": (FULL_FINE_TUNE._replace(wrapper="none"), 17200, False),
    "needless after a resume": (
        FULL_FINE_TUNE._replace(wrapper="none", resumes=True),
        17200,
        False,
    ),
    "completions": (LONG._replace(loss="completions", longest=20000, growth=3), 16000, True),
    "transducer": (
        LONG._replace(model="transducer", width=512, longest=8000, growth=3),
        12000,
        True,
    ),
    "math kernel": (LONG._replace(model="denoiser", gpu=T4, width=896, longest=10240), 15000, True),
}


@thorough
@pytest.mark.parametrize("name", JOBS)
def test_the_job_finishes(gpus, tmp_path, name):
    job, memory_mib, needs_turns = JOBS[name]
    ranks = gpus(job.train, tmp_path, "auto", env=job.settings(memory_mib), imports=[LLAMA])
    assert any(steps[-1].split_batches for steps in ranks) == needs_turns


def _with_one_long_sample_of_a_second_model(folder):
    join(folder)
    set_variable("auto")

    def build():
        layers = (
            x for _ in range(8) for x in (nn.Linear(1024, 4096), nn.GELU(), nn.Linear(4096, 1024))
        )
        return nn.parallel.DistributedDataParallel(nn.Sequential(*layers).cuda())

    models = build(), build()
    for lengths in [(20000, 2000)] * 4 + [(20000, 52000)]:
        inputs = (torch.zeros(1, n, 1024, device="cuda") for n in lengths)
        sum(model(x).square().mean() for model, x in zip(models, inputs, strict=True)).backward()
        for model in models:
            model.zero_grad()
    return seqsync.torch.explain(models[1]).batches.split


@thorough
def test_a_model_leaves_room_for_a_long_sample_of_an_equal_one(gpus, tmp_path):
    env = WITHOUT_VALUES | {"MOCK_GPU_MEMORY_MIB": "16000"}
    assert min(gpus(_with_one_long_sample_of_a_second_model, tmp_path, env=env)) > 2


def _with_a_measurement_first(cases):
    """Each first call then runs a forward pass, and begins again."""
    fitting._TIGHT = 1e30
    compare("auto", cases)


def printing(job):
    class Printing(Net):
        def forward(self, x):
            print("a call")
            return super().forward(x)

    model = job.wrap(Printing)
    with contextlib.redirect_stdout(io.StringIO()) as output:
        job.train(model, lambda x, _: error(model(x), x))
    job.log.append(output.getvalue().count("a call"))


MEASURED = printing, loops.relay_and_replay, loops.gan, states.attributes


@thorough
@needs_fsdp
@pytest.mark.parametrize("wrapper", ["DDP", "FSDP1", "FSDP2", "none"])
def test_a_measurement_leaves_no_trace(launch, wrapper):
    launch(_with_a_measurement_first, cases(wrapper, *MEASURED[: 4 if wrapper == "DDP" else 1]))


@thorough
@pytest.mark.xdist_group("frameworks")
def test_a_measurement_under_zero(launch, with_deepspeed):
    launch(_with_a_measurement_first, cases("ZeRO-2", printing) + cases("ZeRO-3", printing))


def _turns_never_help():
    fitting._TIGHT = 1e30
    real = agreement.why_no_turn_helps

    def why_no_turn_helps(summaries, size):
        return real(summaries, size) if any(x.is_tight for x in summaries) else Reason.NO_SAVING

    agreement.why_no_turn_helps = why_no_turn_helps


@expecting(whole=True)
def with_attention_dropout(job):
    model = job.wrap()
    job.nets[0].blocks[0].attention_dropout = 0.1
    job.train(model, lambda x, _: error(model(x), x))


def _measured_and_then_whole():
    _turns_never_help()
    others = (expecting(whole=True)(x) for x in (printing, states.attributes))
    lines, _ = compare("auto", cases("DDP", with_attention_dropout, *others))
    return lines, training.split_batches


@pytest.mark.daemon_route  # On CPUs, only the C kernel has attention dropout.
def test_whole_calls_after_a_measurement_have_the_plain_weights_and_masks(launch):
    lines, split_batches = launch(_measured_and_then_whole)[0]
    assert not split_batches
    assert any("whole, since its turns would need more memory" in line for line in lines)


def _error_of_hidden_state():
    _turns_never_help()
    return mistakes.error_of(mistakes.counter_in_c, value="auto")


def test_a_measurement_that_advances_hidden_state_raises(launch):
    assert "a repeat of the model's call gives other values" in launch(_error_of_hidden_state)[0]


def _peaks_beside_a_teacher(folder, keeps_output):
    join(folder)
    set_variable(2)
    job = LONG._replace(vocabulary=32000, layers=4, has_checkpoints=False)
    model = job.build()
    teacher = job.build_net().eval().requires_grad_(False)
    teacher.config.use_cache = True
    ids = torch.ones(1, 16384, dtype=torch.long, device="cuda")

    def log_probability(output):
        return output.logits[:, :-1].log_softmax(-1).gather(2, ids[:, 1:, None]).mean()

    def peak_of_step():
        torch.cuda.reset_peak_memory_stats()
        with torch.no_grad():
            output = teacher(ids)
            wanted = log_probability(output)
        if not keeps_output:
            del output
        F.logsigmoid(log_probability(model(ids)) - wanted).backward()
        model.zero_grad()
        return torch.cuda.max_memory_allocated()

    return [peak_of_step() for _ in range(3)], seqsync.torch.explain(teacher).batches.split


@thorough
@pytest.mark.parametrize("keeps_output", [True, False])
def test_a_teacher_runs_whole_only_if_its_cache_is_dropped(gpus, tmp_path, keeps_output):
    results = gpus(
        _peaks_beside_a_teacher, tmp_path, keeps_output, env=WITHOUT_VALUES, imports=[LLAMA]
    )
    for (first, *later), split_batches in results:
        assert max(later) <= 1.05 * first
        assert split_batches == (6 if keeps_output else 2)  # The first call always takes turns.


def _free_share_without_a_fraction():
    """The allocator cudaMallocAsync reports this fraction."""
    unused, total = torch.cuda.mem_get_info()
    torch.cuda.get_per_process_memory_fraction = lambda _: 2**64 / total
    return room.free_bytes(torch.device("cuda", 0)) / unused


@pytest.mark.needs_mock("memory that no other test uses")
def test_an_allocator_without_a_limit_has_free_memory(gpus):
    (share,) = gpus(_free_share_without_a_fraction, workers=1)
    assert 0.9 < share <= 1


def _free_share_of_an_integrated_gpu():
    room._available_on_host = lambda: 4 << 30
    torch.cuda.get_device_properties = lambda _: SimpleNamespace(is_integrated=True)
    return room.free_bytes(torch.device("cuda", 0)) / (4 << 30)


def test_an_integrated_gpu_has_the_free_memory_of_its_host(gpus):
    (share,) = gpus(_free_share_of_an_integrated_gpu, workers=1)
    assert 0.6 < share <= 1


class Encoder(Net):
    pass


class Decoder(Net):
    def __init__(self):
        super().__init__(layers=6)


def _log_of_three_models(free_bytes):
    room.free_bytes = lambda _: free_bytes
    lines = set_variable("auto")
    job = Job("DDP")
    first, second, third = models = [job.wrap(x) for x in (Net, Encoder, Decoder)]
    for _ in range(5):
        error(third(second(first(job.batch(100)))), 1).backward()
        job.step(*models)
    return "\n".join(lines)


def test_several_models_share_their_lines(launch):
    log = launch(_log_of_three_models, 1 << 30)[0]
    assert re.findall(r"splits (.*) over", log) == ["Net", "Encoder, Decoder"]
    assert "every batch" not in log


def _log_with_a_margin_of(free_over_needed):
    lines = set_variable("auto")
    job = Job("DDP")
    model = job.wrap(Decoder)
    error(model(job.batch(400)), 1).backward()
    job.step(model)
    (demand,) = vars(model.module)[MARK].short_calls.limits(model.module, True).demands()
    room.free_bytes = lambda _: free_over_needed * demand.bytes_of_whole(400, 1, False)
    job.train(model, lambda *_: error(model(job.batch(400)), 1), steps=6)
    return sum("has split every batch" in line for line in lines)


@pytest.mark.cases(thorough=["0.9-0"])
@pytest.mark.parametrize("free_over_needed, lines", [(0.9, 0), (1.2, 1), (2, 0)])
def test_one_line_says_if_the_plain_run_may_fit(launch, free_over_needed, lines):
    assert launch(_log_with_a_margin_of, free_over_needed)[0] == lines


def _output_under(configure):
    output = io.StringIO()
    configure(output)
    set_variable(2)
    logging.getLogger("seqsync").filters.clear()
    job = Job("DDP")
    with contextlib.redirect_stderr(output):
        job.wrap()(job.batch()).sum().backward()
    return output.getvalue()


def replaced_root(output):
    logging.root.handlers.clear()
    logging.root = logging.getLogger("trainer")
    logging.root.setLevel(logging.INFO)
    logging.root.addHandler(logging.StreamHandler(output))


def only_errors(output):
    logging.basicConfig(stream=output, level=logging.ERROR, force=True)


@pytest.mark.parametrize("configure", [replaced_root, only_errors])
def test_the_line_that_says_what_is_split_appears(launch, configure):
    assert launch(_output_under, configure)[0].count("splits Net") == 1


class Upsampler(nn.Module):
    """Stretches its input to a number of frames, which it rounds up to a multiple of 8,192."""

    def __init__(self, width=1024):
        super().__init__()
        self.layers = nn.ModuleList(
            nn.Sequential(nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))
            for _ in range(4)
        )

    def forward(self, x, frames):
        x = x.repeat_interleave(-(-frames // 8192) * 8192 // x.shape[1], 1)
        for layer in self.layers:
            x = x + layer(x)
        return x.square().mean()


def _turns_for_rounded_lengths(folder):
    join(folder)
    set_variable("auto")
    with torch.device("cuda"):
        model = nn.parallel.DistributedDataParallel(Upsampler())
        x = torch.zeros(1, 2048, 1024)
    for frames in 3000, 8000, 5000, 30000:
        before = training.split_batches
        model(x, frames).backward()
    return training.split_batches - before


@thorough
def test_a_length_that_is_rounded_to_buckets_is_no_counter(gpus, tmp_path):
    env = mock_gpu.settings(without_values=True, memory_mib=7000)
    assert all(gpus(_turns_for_rounded_lengths, tmp_path, env=env))
