"""Decoders are found by their layers, each GPU gets a share that fits, and errors give advice."""

import re

import mock_gpu
import pytest
from support.processes import finish

from .running import GPUS, THREE_CPUS, check, on, run, variables_for

pytestmark = [pytest.mark.slow, pytest.mark.thorough]

# The mock's GPUs are separate in each process, so the helper itself takes 16 of its 24 GiB.
SMALL_HELPER = """
import ctypes, sys
if "single.serve" in "".join(sys.orig_argv):
    ctypes.CDLL(None).cudaMalloc(ctypes.byref(ctypes.c_void_p()), ctypes.c_size_t(16 << 30))
"""


@pytest.mark.cases(in_ci=["2-gpus"])
@on(GPUS, THREE_CPUS)
def test_decoders_with_unequal_shares_and_memory_that_is_given_back(place, machine):
    expected = {"given_back": 2} if machine.has_gpus else {}
    expected |= {"own_codec": 1, "codecs_of_transformers": 3, "frames_as_a_batch": 2}
    shares = [9, 23] if machine.has_gpus else [30, 6, 12]
    cases = check(place, machine, "unlike_gpus.py", expected, SEQSYNC_SPLIT_ABOVE=0, SHARES=shares)
    if machine.has_gpus:
        assert cases["given_back"].notes("has NCCL") == [True, False, True, False]


@pytest.mark.prerelease
@on(GPUS)
def test_small_convolutional_networks_run_whole(place, machine):
    check(place, machine, "unlike_gpus.py", {"small_networks": 0})


@pytest.mark.prerelease
@on(GPUS, THREE_CPUS)
def test_training_with_unequal_shares(place, machine):
    expected = dict.fromkeys(["padded_checkpoints", "wan_lora"], 1) | {"pipeline": 3}
    check(place, machine, "frameworks.py", expected, SHARES=[30, 6, 12][: machine.size])


@pytest.mark.prerelease
@pytest.mark.needs_mock("GPUs of a given size")
def test_a_card_of_8_gib_helps_one_of_24(place):
    (place.folder / "sitecustomize.py").write_text(SMALL_HELPER)
    place.environment["PYTHONPATH"] += f":{place.folder}"
    settings = mock_gpu.settings(without_values=1, longest_index=1_000_000, memory_mib=24 << 10)
    settings["PYTORCH_CUDA_ALLOC_CONF"] = "expandable_segments:True"  # as the guide advises
    plain = run(place, GPUS, "unlike_gpus.py", "long_clip", split="", **settings)
    assert len(plain.cases["long_clip"].notes("error")) == 2
    case = run(place, GPUS, "unlike_gpus.py", "long_clip", **settings).cases["long_clip"]
    assert not case.notes("error")
    first, second = map(int, re.findall(r"; shares: (\d+), \d+ %", case.log))
    assert min(first, second) > 60  # Only the third clip fits with equal shares.
    assert case.splits == 3


@pytest.mark.needs_mock("a GPU of a given size")
@pytest.mark.parametrize(
    "body, advice",
    [
        ("nn.Linear(8, 8).to('cuda:1')", "shows the script only one GPU"),
        (
            "layers = [nn.Linear(8192, 8192, device='cuda') for _ in range(9)]",
            "offload the weights to the CPU, or quantize them",
        ),
    ],
    ids=["second_gpu", "weights"],
)
def test_an_error_of_cuda_gets_advice(place, body, advice):
    variables = variables_for(place, GPUS, "single:2")
    variables |= mock_gpu.settings(without_values=1, memory_mib=2048)
    _, log = finish(place.python(f"from torch import nn; {body}", **variables), status=1)
    assert advice in log
