"""seqsync-compare --split single, on scripts that do not train."""

import json
import math
import re
import sys
from pathlib import Path

import pytest
import torch
from torch import nn

from compare.commands import report_in
from compare.made_up import DIFFERENT, SAME, UNDECIDED
from seqsync.compare import records, report, verdict
from seqsync.compare.probe import _outputs
from seqsync.compare.probe._helpers import CallWatch
from seqsync.compare.records import Deviation, ModelCalls, ProbeRequest, RankRecord
from seqsync.compare.runs import CommandRun, Ending

SAMPLER = Path(__file__).with_name("one_gpu_sampler.py")
MOCK_GPUS = Path(__file__).parents[1] / "mock_gpu/run"


@pytest.fixture
def compare(start, finish):
    def run(*options, status, under=()):
        process = start(sys.executable, SAMPLER, *options, split="single:2", under=under)
        return finish(process, status)

    return run


@pytest.mark.slow
@pytest.mark.thorough
@pytest.mark.cases(prerelease=["mock GPUs"])
@pytest.mark.parametrize("under", [[], [MOCK_GPUS]], ids=["CPUs", "mock GPUs"])
def test_each_call_is_compared_although_the_sampler_amplifies_rounding(compare, place, under):
    place.environment["CUDA_VISIBLE_DEVICES"] = "0,1" if under else ""
    output = compare(status=0, under=under)
    assert ("peak GPU memory" in output) == bool(under)
    assert "SAME: 6 split call(s) have the outputs of whole calls on the same inputs" in output
    assert re.search(r"memory of the script \d\S* \w+ \d.* memory of the helper - \d", output)
    assert "warning" not in output
    assert under or "has written" not in output  # The mock has a file of its own.

    plain, split = report_in(place)["runs"]
    assert plain["peak_bytes"] and split["script_peak_bytes"] and split["helpers"]
    calls = {x["name"]: x for x in split["calls"]}
    counts = {name: x["compared_split"] for name, x in calls.items()}
    assert counts == {"Vae.encode": 1, "Denoiser": 4, "Vae.decode": 1}
    assert all(x["inputs"]["difference"] == 0 for x in calls.values())
    assert all(x["outputs"]["difference"] < 1e-5 for x in calls.values())


@pytest.mark.prerelease
@pytest.mark.slow
def test_a_fault_in_the_last_call_is_named(compare):
    assert "DIFFERENT: in call 1 of Vae.decode, the output differs by" in compare("shift", status=1)


@pytest.mark.prerelease
@pytest.mark.slow
def test_a_wrong_kernel_of_a_helper_is_found(compare, in_helpers):
    in_helpers(
        "import torch; library = torch.library.Library('aten', 'IMPL'); "
        "library.impl('tanh', lambda x: x.sigmoid(), 'CPU')"
    )
    assert re.search(r"DIFFERENT: in call \d of Denoiser, the output 'sample'", compare(status=1))


@pytest.mark.prerelease
@pytest.mark.slow
def test_noise_without_a_seed_is_no_fault(compare):
    assert "two plain runs differ too; give the script a fixed seed" in compare(
        "unseeded", status=2
    )


# The probe, in this process


class Scaling(nn.Sequential):
    def __init__(self, factor):
        super().__init__(nn.Identity())
        self.factor = factor

    def forward(self, x):
        return self.factor * x


@pytest.fixture
def sample(tmp_path):
    """`sample(model, x)` makes 3 calls, as a plain run the first time. It returns their record."""
    (tmp_path / "outputs").mkdir()
    folders = []

    def run(model, x):
        folder = tmp_path / f"run {len(folders)}"
        folder.mkdir()
        outputs = str(tmp_path / "outputs")
        request = ProbeRequest(str(folder), 4, 0, outputs=outputs, follows=bool(folders))
        folders.append(folder)
        watch = _outputs.OutputWatch(request, CallWatch(request.follows))
        for _ in range(3):
            x = watch._call("", nn.Module.__call__, model, x)
        (calls,) = records.read_callers(folder)[0].calls
        return calls

    return run


def test_errors_do_not_add_up_over_the_calls(sample):
    x = torch.linspace(0, 1, 1000)
    sample(Scaling(2), x)
    calls = sample(Scaling(2.02), x)
    assert (calls.calls, calls.compared, calls.inputs.size) == (3, 3, 0)
    assert calls.outputs.size == pytest.approx(0.01, rel=1e-3)


@pytest.mark.parametrize("masked", [-1e4, -1e9, torch.finfo().min])
def test_a_mask_hides_no_error(sample, masked):
    def masking(factor):
        model = Scaling(factor)
        model.register_forward_hook(lambda *x: x[2].index_fill(0, torch.tensor(7), masked))
        return model

    sample(masking(2), torch.ones(1000))
    assert sample(masking(3), torch.ones(1000)).outputs.size > 0.3


def test_outputs_of_zeros_prove_nothing(sample):
    sample(Scaling(0), torch.ones(1000))
    assert sample(Scaling(0), torch.ones(1000)).compared == 0


def test_other_inputs_are_noticed(sample):
    sample(Scaling(2), torch.ones(1000))
    size, call, tensor = sample(Scaling(2), torch.full([1000], 1.5)).inputs
    assert (size, call, tensor) == (pytest.approx(0.5), 1, "argument 1")


def test_an_infinity_counts_only_if_one_run_lacks_it(sample):
    x = torch.tensor([1, 2, -math.inf, 3e38 / 16])
    sample(Scaling(2), x)
    assert sample(Scaling(2), x).outputs.size == 0
    assert sample(Scaling(8), x).outputs.size == math.inf


def test_the_stored_outputs_are_bounded(sample, tmp_path, monkeypatch):
    """Only the first output fits, so the third call has other inputs."""
    x = torch.arange(100_000.0)
    monkeypatch.setattr(_outputs, "_DISK_BYTES", 5 * x.nbytes // 2)
    sample(Scaling(2), x)
    assert sum(path.stat().st_size for path in tmp_path.glob("outputs/*")) < 2 * x.nbytes
    calls = sample(Scaling(2.02), x)
    assert (calls.calls, calls.compared, calls.inputs.size) == (3, 2, 0)


def test_an_output_with_gradients_is_not_overwritten(sample):
    x = torch.arange(1000.0, requires_grad=True)
    sample(Scaling(2), x)
    assert sample(Scaling(2.02), x).compared == 1


def test_caches_are_left_out_but_not_the_outputs_that_hold_them():
    x = torch.ones(1)
    cache = type("DynamicCache", (), {})()
    cache.keys = x
    output = type("OutputWithPast", (dict,), {})(logits=x, past_key_values=[x], others=(cache, x))
    assert list(dict(_outputs._tensors_in(output))) == ["logits", "others.1"]


# The verdict, on made-up records


def run(size=0, **changes):
    model = ModelCalls("Net", "float32", 4, 4, 4, 4, outputs=Deviation(size, 2, "sample"))
    vars(model).update(changes)
    record = RankRecord(0, 1, 1, "", {}, peak_bytes=1 << 30, calls=[model])
    return CommandRun("run", Ending.FINISHED, {0: record}, single="single")


@pytest.mark.parametrize(
    "others, kind, text",
    [
        ([run(1e-5)], SAME, "4 split call(s) have the outputs"),
        ([run(0.05, precision="bfloat16")], SAME, "4 split call(s)"),
        ([run(compared_split=3)], SAME, "1 more could not be compared"),
        ([run(compared_split=0)], UNDECIDED, "no split call of Net could be compared"),
        ([run(split=0)], UNDECIDED, "has split no call"),
        ([run(2e-3)], UNDECIDED, "much for rounding in float32, but little for a fault"),
        ([run(0.05), run(), run(1e-6)], DIFFERENT, "call 2 of Net, the output 'sample' differs"),
        ([run(0.05), run(), run(0.01)], UNDECIDED, "the model amplifies rounding"),
        ([run(0.05), run(0.04)], UNDECIDED, "two plain runs differ too"),
        ([run(math.inf)], DIFFERENT, "has another shape or type"),
        ([run(inputs=Deviation(1, 3, "x"))], DIFFERENT, "call 3 of Net, the input 'x' differs"),
        ([run(calls=3, compared=3)], DIFFERENT, "3 calls in the split run, and 4 in the plain"),
        ([run(calls=3, compared=1)], UNDECIDED, "3 calls in the split run, and 4 in the plain"),
        ([run(calls=5)], DIFFERENT, "5 calls in the split run, and 4 in the plain"),
    ],
)
def test_verdicts(others, kind, text):
    runs = [run(split=0, compared=0), *others]
    found = verdict.judge(*runs)
    assert found.kind is kind
    assert text in " ".join(report.text(found, runs[:3], runs).split())
    contents = json.loads(json.dumps(report.as_json(found, runs, "single"), allow_nan=False))
    assert contents["runs"][1]["calls"][0]["outputs"]["call"] == 2
