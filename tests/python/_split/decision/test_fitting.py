"""Calls that fit run whole, and the others take turns."""

import contextlib
import io
import os
import re
import warnings
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from support.gpus import fully_shard, join
from support.split import loops, short
from support.split.auto import chosen_sizes
from support.split.jobs import (
    PROBES,
    WIDTH,
    Job,
    Net,
    cases,
    compare,
    compare_on_gpus,
    error,
    expecting,
)
from support.split.offered_calls import frozen, splitting, validate
from support.split.variable import set_variable
from support.versions import needs

import seqsync
import seqsync.torch
from seqsync import _run_job
from seqsync.torch._split.decision import fitting
from seqsync.torch._split.decision.reasons import Reason
from seqsync.torch._split.model.watched import MARK
from seqsync.torch._split.prediction import room

pytestmark = pytest.mark.slow

thorough = pytest.mark.thorough
prerelease = pytest.mark.prerelease


def growing(job):
    model = job.wrap(short.Noted)
    for tokens in short.each_step(job, [(60, 50), (70, 60), (50, 200), (60, 60)]):
        x = job.batch(tokens)
        job.backward(error(model(x), x), model)
        job.step(model)


def _with_found_and_pinned_limit():
    with mock.patch.object(room, "free_bytes", lambda _: 300_000):
        lines, ((found, _, _),) = compare("auto", cases("DDP", growing))
    with short.threshold(100):
        growing(Job("DDP"))
    return lines, found["steps"], PROBES["steps"]


@pytest.mark.oldest
def test_only_the_first_batches_and_one_that_does_not_fit_are_split(launch):
    lines, found, pinned = launch(_with_found_and_pinned_limit)[0]
    assert found == pinned == [[-60, -60, -50], [70], [-200, 50], [60]]  # split ones are negative
    assert "SEQSYNC_SPLIT_ABOVE" not in "".join(lines)  # The first steps cannot show a true limit.


def _debug_lines():
    os.environ["SEQSYNC_LOG"] = "debug"
    set_variable("auto")
    job = Job("DDP")
    model = job.wrap()
    embedding = job.wrap(lambda: torch.nn.Linear(WIDTH, WIDTH))
    with mock.patch.object(room, "free_bytes", lambda _: 300_000):
        with contextlib.redirect_stderr(io.StringIO()) as output:
            for lengths in (60, 50), (60, 60), (50, 200):
                error(model(embedding(job.batch(lengths[job.rank]))), 1).backward()
            with seqsync.torch.unsplit(model.module):
                model(job.batch())
    return re.findall(r"seqsync: rank \d: .*test_fitting.py:\d+: (.*)", output.getvalue())


def test_a_line_for_each_call_says_why_and_a_tiny_layer_takes_no_turn(launch):
    *lines, last = launch(_debug_lines)[1]
    assert len(lines) == 6
    assert all(re.match("Linear runs whole, since .* tiny layer", x) for x in lines[::2])
    first, fitting, long = lines[1::2]
    assert first.startswith("Net takes a turn, since no step like it has been measured")
    sizes = r"predicted whole: [\d.]+ KiB, left for it: [\d.]+ KiB, free: 293.0 KiB"
    assert re.fullmatch(f"Net runs whole, .*; {sizes}", fitting)
    assert long.startswith("Net takes a turn, since it is predicted to need more than")
    assert last == "Net runs whole, since it is inside seqsync.torch.unsplit"


def _alone():
    lines, _ = compare("auto", cases("DDP", loops.denoising))
    return lines, _run_job.nodes()


def test_with_one_rank_it_only_says_so(launch):
    (((line,), nodes),) = launch(_alone, workers=1)
    assert "splits nothing in a single process" in line and nodes == []


def _without_a_group(value, in_worker):
    for name in "RANK", "WORLD_SIZE":
        del os.environ[name]
    lines = set_variable(value)

    def train(_batch=None):
        optimizer = torch.optim.SGD(torch.nn.Linear(2, 2).parameters(), 0.1)
        with warnings.catch_warnings():
            warnings.simplefilter("error", seqsync.SeqsyncWarning)
            optimizer.step()
            optimizer.step()
        return lines

    if in_worker:
        return next(iter(torch.utils.data.DataLoader([0], num_workers=1, collate_fn=train)))
    # The fixture's ranks are children of pytest, whereas a user's script has no such parent.
    with mock.patch("multiprocessing.parent_process", lambda: None):
        return train()


@pytest.mark.parametrize("value", ["auto", "auto:4", "2"])
def test_a_single_process_is_told_how_to_start_ranks(ranks, value):
    ((line,),) = ranks(_without_a_group, value, False, workers=1)
    assert f"SEQSYNC_SPLIT={value} splits nothing in a single process" in line
    assert "torchrun --nproc-per-node N" in line


@pytest.mark.parametrize("value, in_worker", [("1", False), ("auto", True), ("2", True)])
def test_a_loader_worker_and_a_value_of_1_get_no_line(ranks, value, in_worker):
    assert ranks(_without_a_group, value, in_worker, workers=1) == [[]]


def _with_value(value):
    set_variable(value)
    job = Job("DDP")
    with pytest.raises(seqsync.Error) as raised:
        job.wrap()(job.batch())
    return str(raised.value)


@thorough
@pytest.mark.parametrize(
    "value, advice", [("auto:0", "as in auto:4"), ("auto:2", "no size from 2 to 2 divides")]
)
def test_a_bad_value_is_an_error(launch, value, advice):
    assert advice in launch(_with_value, value, workers=3)[0]


@thorough
def test_auto_does_not_span_uneven_nodes_unasked(launch):
    for message in launch(_with_value, "auto", nodes=2, workers=3):
        assert "consecutive ranks are 2, 1" in message and "SEQSYNC_SPLIT=auto:3" in message


def trained(job, make):
    model = job.wrap(make)
    job.train(model, lambda *_: error(model(job.batch(1200)), 1), steps=1)
    return model


@expecting(whole=True)
def validation_and_teacher(job):
    model = trained(job, lambda: Net(layers=6))
    with splitting(False):
        validate(job, model, tokens=1200 - job.rank)
    with splitting():
        validate(job, model, tokens=4000)
    teacher = frozen(job)
    for is_first in (True, False):  # Its first turn shows its memory.
        with splitting(is_first):
            validate(job, teacher, tokens=1200)


@prerelease
def test_calls_without_gradients_run_whole_below_the_peak_of_training(launch):
    launch(compare, 2, cases("DDP", validation_and_teacher))


class NeedsMoreThanPredicted(Net):
    """Under the variable, a long whole call fails after it has drawn numbers and counted itself."""

    def __init__(self):
        super().__init__()
        self.calls = 0

    def forward(self, x):
        self.calls += 1
        if torch.is_inference_mode_enabled():
            x.mul_(2)
        y = super().forward(x + torch.rand((), device=x.device))
        if os.environ.get("SEQSYNC_SPLIT") and seqsync.torch.local_part(y).shape[1] > 1100:
            globals()["PROBES"]["failures"] += 1
            raise torch.cuda.OutOfMemoryError("CUDA out of memory.")
        return y


@expecting(whole=True)
def wrong_prediction(job):
    PROBES["failures"] = 0
    model = trained(job, NeedsMoreThanPredicted)
    for lengths in (1050, 1200), (1200, 1150), (1050, 1060):
        validate(job, model, tokens=lengths[job.rank])
        job.log.append(model.module.calls)
    validate(job, model, torch.inference_mode, tokens=(1050, 1200)[job.rank])
    job.train(model, lambda x, _: error(model(x), x), steps=1)


def _with_wrong_predictions(folder):
    with mock.patch.object(fitting, "_HARMLESS", 0):
        compare_on_gpus(folder, 2, cases("DDP", wrong_prediction))
    return PROBES["failures"]


@thorough
def test_a_call_without_gradients_takes_turns_if_it_runs_out_of_memory(gpus, tmp_path):
    assert gpus(_with_wrong_predictions, tmp_path) == [1, 3]


@expecting(whole=True)
def one_rank_fails(job):
    PROBES["failures"] = 0
    model = job.wrap(NeedsMoreThanPredicted)
    job.train(model, lambda x, _: error(model(x), x), steps=1)
    model.eval()
    with torch.no_grad():
        job.log.append(model(job.batch(1200 if job.rank == 1 else 1050)).std().item())


def _with_a_failure_in_one_group():
    def guarded(_):
        return fitting.Fit(Reason.FITS, may_fail=True)

    with mock.patch.object(fitting, "_without_gradients", guarded):
        compare(2, cases("ZeRO-2", one_rank_fails))
    return PROBES["failures"]


@thorough
@pytest.mark.xdist_group("frameworks")
def test_only_one_group_needs_a_second_attempt(launch, with_deepspeed):
    assert launch(_with_a_failure_in_one_group, workers=4) == [0, 1, 0, 0]


class WithShortCut(Net):
    def __init__(self):
        super().__init__(layers=8)

    def forward(self, x, is_deep):
        return super().forward(x) if is_deep else self.last(self.blocks[0](x))


def _sizes_of_kinds():
    set_variable("auto")
    job = Job("DDP")
    model = job.wrap(WithShortCut, find_unused_parameters=True)

    def size_of_last_step(is_deep):
        for _ in range(2):
            error(model(job.batch(100), is_deep), 1).backward()
        return sizes[-1]

    with chosen_sizes() as sizes, mock.patch.object(room, "free_bytes", lambda _: 400_000):
        model.requires_grad_(False).module.last.requires_grad_(True)
        found = [size_of_last_step(True)]
        model.requires_grad_(True)
        found += map(size_of_last_step, (False, True, False))
        sum(error(model(job.batch(100), False), 1) for _ in range(3)).backward()
    return found, list(vars(model.module)[MARK].short_calls.calls_in_backward.values())


@prerelease
def test_flags_and_unfrozen_layers_have_their_own_predictions(launch):
    assert launch(_sizes_of_kinds) == [([1, 1, 2, 1], [3])] * 2


class WithFrontend(Net):
    def __init__(self):
        super().__init__()
        self.frontend = torch.nn.Conv1d(1, WIDTH, 320, 320)

    def forward(self, audio):
        return super().forward(self.frontend(audio[:, None]).mT)


def _sizes_of_speech():
    set_variable("auto")
    job = Job("DDP")
    model = job.wrap(WithFrontend)
    with chosen_sizes() as sizes:
        job.train(model, lambda *_: model(torch.randn(1, (160000, 16000)[job.rank])).mean())
    return sizes


@thorough
def test_samples_of_audio_do_not_count_as_work_of_the_layers(launch):
    assert launch(_sizes_of_speech) == [[2, 1, 1]] * 2


def _devices_with_offloaded_weights(folder):
    from torch.distributed.fsdp import CPUOffloadPolicy

    join(folder)
    set_variable("auto")
    job = Job("none", "cuda")
    torch.manual_seed(0)
    model = Net()
    mesh = dist.device_mesh.init_device_mesh("cuda", (2,))
    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh, offload_policy=CPUOffloadPolicy(pin_memory=False))
    with mock.patch.object(room, "free_bytes", wraps=room.free_bytes) as free_bytes:
        for _ in range(2):
            error(model(job.batch()), 1).backward()
    return {call.args[0].type for call in free_bytes.call_args_list}


@thorough
@needs("torch", "2.6", "the public FSDP2")
def test_offloaded_weights_leave_the_decision_to_the_gpu(gpus, tmp_path):
    assert gpus(_devices_with_offloaded_weights, tmp_path) == [{"cuda"}] * 2


class WithSpans(torch.nn.Module):
    """As in GLiNER, no planned attention shows its tokens, and there are 12 spans for a word."""

    def __init__(self):
        super().__init__()
        self.embedding = torch.nn.Embedding(10, 64)
        self.blocks = torch.nn.Sequential(*(torch.nn.Linear(64, 64) for _ in range(24)))

    def forward(self, ids, spans):
        return self.blocks(self.embedding(ids)).mean() + spans.float().mean()


def _turns_of_a_validation_with_spans():
    set_variable(2)
    model = torch.nn.parallel.DistributedDataParallel(WithSpans())

    def call(tokens, words):
        ids, spans = torch.ones(1, tokens), torch.ones(1, 12 * words, 2)
        return model(ids.long(), spans.long())

    for words in 1500, 1200:
        call(2000, words).backward()
    before = seqsync.torch.explain(model).batches.split
    with torch.no_grad():
        call(2000, 1500)
    return seqsync.torch.explain(model).batches.split - before


def test_an_input_that_turns_out_to_vary_alone_raises_no_bound(launch):
    assert launch(_turns_of_a_validation_with_spans) == [0, 0]


def _turns_of_decoding():
    set_variable(2)
    net = torch.nn.Transformer(128, 2, 2, 2, 512, dropout=0.0, batch_first=True)
    model = torch.nn.parallel.DistributedDataParallel(net)
    audio, text = torch.randn(1, 1500, 128), torch.randn(1, 24, 128)
    model(audio, text).square().mean().backward()
    with torch.no_grad():
        net.eval().decoder(text[:, :1], audio)
    return tuple(seqsync.torch.explain(net).batches)


@pytest.mark.thorough
def test_a_decoder_needs_no_turn_of_its_own_to_be_predicted(launch):
    assert launch(_turns_of_decoding)[0][0] == 2
