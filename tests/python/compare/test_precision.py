"""The runs in a higher precision: how the probe raises it, and when they decide."""

import io
import json
import os
import re

import numpy as np
import pytest
import torch
from support.gpus import fully_shard
from support.split.jobs import Job, Net, error
from support.split.variable import set_variable
from torch import nn
from torch.nn import functional as F

import seqsync.torch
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
from seqsync.compare import command, report
from seqsync.compare.probe import _precision, facts
from seqsync.compare.probe.recorder import StepRecorder
from seqsync.compare.records import ProbeRequest, Variant, read_all
from seqsync.compare.runs import Ending

PRECISIONS = "float32", "float64"


@pytest.mark.oldest
@pytest.mark.parametrize("precision", PRECISIONS)
def test_each_choice_of_a_type_is_replaced(launch, precision):
    def script():
        stored = io.BytesIO()
        torch.save(nn.Linear(2, 2).half().state_dict(), stored)
        _precision.raise_to(precision)
        stored.seek(0)
        state = torch.load(stored, weights_only=True)
        loaded = nn.Linear(2, 2)
        x = torch.ones(2, 2)
        with torch.autocast("cpu", torch.bfloat16):
            product = x @ x
        results = [product, x.half(), x.bfloat16(), x.float(), x.to("cpu", torch.float16)]
        results += [x.type(dtype=torch.half), F.softmax(x, 0, dtype=torch.float32)]
        results += [torch.randn(2, dtype=torch.half), torch.from_numpy(np.ones(2, "float16"))]
        results += [nn.Linear(2, 2, dtype=torch.half).weight, loaded.half().weight]
        results += [state["weight"].to("cpu"), torch.arange(2) / 2]
        loaded.load_state_dict(state, assign=True)
        assert loaded.weight.tolist() == state["weight"].tolist()
        torch.set_default_dtype(torch.bfloat16)
        results += [loaded.weight, torch.empty(2)]
        assert [x.dtype for x in results] == [getattr(torch, precision)] * len(results)

        assert (x + 2**-20).half().gt(1).all()  # It has not passed through 16 bits.
        assert torch.ones(2, dtype=torch.uint8).view(torch.half).dtype == torch.half
        with torch.device("meta"):
            assert torch.zeros(2).is_meta

    launch(script)


class HalfNet(Net):
    def forward(self, x):
        x = x.half() + torch.randn_like(x, dtype=torch.float16)
        with torch.autocast("cpu", torch.float16):
            return super().forward(x).float()


@pytest.mark.parametrize("precision, limit", [("float32", 1e-5), ("float64", 1e-12)])
def test_a_split_call_keeps_the_higher_precision(launch, precision, limit):
    """The model draws random numbers, and has checkpoints and a scaler."""

    def gradient():
        job = Job("DDP")
        model = job.wrap(lambda: HalfNet(reentrant=False))
        scaler = torch.amp.GradScaler("cpu")
        x = job.batch()
        scaler.scale(error(model(x), x)).backward()
        scaler.unscale_(job.optimizers[model])
        return job.nets[0], torch.cat([x.grad.flatten() for x in model.parameters()])

    def script():
        _precision.raise_to(precision)
        _, plain = gradient()
        set_variable(2)
        net, split = gradient()
        assert seqsync.torch.explain(net).split_share > 0.99
        return float((split - plain).norm() / plain.norm())

    assert max(launch(script)) < limit


@pytest.mark.parametrize("precision", PRECISIONS)
def test_fsdp_gives_up_its_policy_and_the_run_records_that(launch, tmp_path, precision):
    def script():
        from torch.distributed.fsdp import MixedPrecisionPolicy

        StepRecorder(ProbeRequest(str(tmp_path), 2, os.getpid())).install()
        _precision.raise_to(precision)
        mesh = torch.distributed.device_mesh.init_device_mesh("cpu", (2,))
        policy = MixedPrecisionPolicy(torch.bfloat16)
        model = fully_shard(nn.Linear(4, 4), mesh=mesh, mp_policy=policy)
        model(torch.ones(4)).sum().backward()
        torch.optim.SGD(model.parameters(), 0.1).step()

    launch(script)
    assert read_all(tmp_path)[0].rounding_precision == precision


def _precisions_with_tf32():
    def precision():
        torch.set_float32_matmul_precision("high")
        weight = nn.Conv1d(2, 2, 2).cuda().weight
        return facts.precision_of([], [weight])

    facts._memory.used_gpus = lambda: [0]
    before = precision()
    _precision.raise_to("float32")
    return before, precision()


def test_tf32_is_turned_off(gpus):
    assert gpus(_precisions_with_tf32, workers=1) == [("tf32", "float32")]


class MadeUpRunner:
    """Has the changes of each run by its name. A run that it does not name has none."""

    def __init__(self, own_precision, changes):
        self.own_precision = own_precision
        self.changes = changes
        self.names = []

    def say(self, _text):
        pass

    def run(self, name, _split, variant, **_options):
        self.names.append(name)
        result = run(*self.changes.get(name, ()), precision=variant.precision or self.own_precision)
        vars(result).update(name=name, variant=variant)
        result.ranks[0].world_size = 2
        result.ranks[1] = result.ranks[0]
        if variant.precision:
            result.ranks[0].peak_bytes *= 2
        return result


def still_in_float16(run):
    run.ranks[0].rounding_precision = "float16"


HIGH_PLAIN, HIGH_SPLIT = "plain run in float32", "split run in float32"
AMPLIFIES = {"split run": [from_step(2, noise(0.2))], "perturbed run": [AMPLIFIED]}
AMPLIFIES_TWICE = AMPLIFIES | {f"{name} in float32": x for name, x in AMPLIFIES.items()}
HIDDEN_FAULT = [from_step(2, times(1.05))]
# For a script in float16: the changes of its runs, their number, the verdict and its reason.
CASES = {
    "same": (AMPLIFIES, 6, SAME, "from runs in float32. In float16, the gradient of step 2"),
    "hidden fault": (AMPLIFIES | {HIGH_SPLIT: HIDDEN_FAULT}, 7, DIFFERENT, "1.05 .* in float32"),
    "same in float64": (AMPLIFIES_TWICE, 9, SAME, "from runs in float64. In float16"),
    "fault in float64": (
        AMPLIFIES_TWICE | {"split run in float64": HIDDEN_FAULT},
        10,
        DIFFERENT,
        "from runs in float64",
    ),
    "noisy kernels": (
        {"split run": [noise(0.5)], "second plain run": [noise(0.5, 101)]},
        5,
        SAME,
        "In float16, two plain runs differ too",
    ),
    "overflow": ({"split run": [in_steps("batches", lambda x: x + 1)]}, 4, UNDECIDED, "overflow"),
    "fault only in float16": ({"split run": [times(2)]}, 4, DIFFERENT, "is 2 times"),
    "small fault only in float16": ({"split run": [times(1.015)]}, 6, UNDECIDED, "not explain"),
    "fault after amplified rounding": (
        {
            "split run": [noise(0.03), from_step(3, times(1.015))],
            "perturbed run": [noise(0.01, 102), from_step(3, noise(-0.01, 102))],
        },
        6,
        UNDECIDED,
        "step 3 .* not explain",
    ),
    "no memory": (
        AMPLIFIES | {HIGH_PLAIN: [ending(Ending.OUT_OF_MEMORY)]},
        5,
        UNDECIDED,
        "amplifies rounding.* the plain run in float32 has run out of memory.* shorter samples",
    ),
    "failure": (AMPLIFIES | {HIGH_SPLIT: [ending(Ending.FAILED)]}, 6, UNDECIDED, "32 has failed"),
    "not raised": (AMPLIFIES | {HIGH_PLAIN: [still_in_float16]}, 6, UNDECIDED, "still computes"),
    "less split": (AMPLIFIES | {HIGH_SPLIT: [in_model(flops_share=0.5)]}, 6, UNDECIDED, "of Net"),
}


@pytest.mark.parametrize("case", CASES)
def test_when_a_higher_precision_decides(case):
    changes, count, kind, pattern = CASES[case]
    runner = MadeUpRunner("float16", changes)
    verdict, runs, judged = command._compare(runner, "2", Variant())
    result = report.as_json(verdict, runs, "2", judged)
    assert verdict.kind is kind and re.search(pattern, result["reason"]), result["reason"]
    assert len(set(runner.names)) == len(runner.names) == count
    assert result["rounding_precision"] == (judged[0].variant.precision or "float16")
    assert "1.0 GiB   1.0 GiB" in report.text(verdict, runs, judged)  # of the script's own types
    json.dumps(result, allow_nan=False)


@pytest.mark.parametrize("fault, kind", [([], SAME), ([noise(0.03)], DIFFERENT)])
def test_an_encoder_with_fewer_bits_hides_no_fault(fault, kind):
    changes = {"split run": [still_in_float16, noise(0.005)], HIGH_SPLIT: fault}
    runner = MadeUpRunner("float32", changes)
    verdict, _, _ = command._compare(runner, "2", Variant())
    assert verdict.kind is kind and HIGH_SPLIT in runner.names
