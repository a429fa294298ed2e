"""`deploy/test gpu` and its pytest command, for which mock GPUs stand in for real ones."""

import getpass
import json
import socket
import sys
from pathlib import Path

import pytest
from real_gpu.plugin import anonymous
from support.processes import finish

TESTS = Path(__file__).parents[1]
OUTCOMES = {
    "real_gpu/test_gradients.py::test_a_model_has_the_plain_gradients[llama]": "passed",
    "_split/test_noise.py::test_the_mock_has_noise": "skipped",  # for a setting
    "_transport/test_gpu.py::test_an_elastic_job_is_staged": "skipped",  # for a counter
    "_transport/test_gpu.py::test_the_mock_notices_planted_faults": "skipped",  # for its marker
}


def pytest_command(*tests):
    options = "--real-gpus", "--gpu-report=report.json", "-p", "no:cacheprovider"
    return sys.executable, "-m", "pytest", *options, *(TESTS / name for name in tests)


@pytest.mark.slow
@pytest.mark.thorough
def test_the_report_has_each_outcome(place):
    command = sys.executable, TESTS / "mock_gpu/run", *pytest_command(*OUTCOMES)
    process = place.start(*command, CUDA_VISIBLE_DEVICES="0,1")
    output, log = process.communicate(timeout=600)
    assert process.returncode == 0, (output + log).decode()
    text = (place.folder / "report.json").read_text()
    report = json.loads(text)
    tests = {name.removeprefix("tests/python/"): x for name, x in report["tests"].items()}
    assert {name: test["outcome"] for name, test in tests.items()} == OUTCOMES
    reasons = [test["message"] for test in tests.values() if test["outcome"] == "skipped"]
    assert all("it needs the mock GPUs, for" in reason for reason in reasons)
    assert report["is_mock"] and len(report["gpus"]) == 2
    assert str(TESTS) not in text


def test_a_message_names_neither_the_user_nor_the_machine():
    user = getpass.getuser()
    host = socket.gethostname().partition(".")[0]
    text = (
        f'"/home/ann/venv/x.py", ../ann/y.py:3, /home/{user}, {host}.lab.example, 10.1.2.3:80, '
        "fe80::1:2:3, GPU-0123abcd-1111-2222-3333-444455556666, 1 / 2"
    )
    assert anonymous(text) == '"x.py", y.py:3, USER, HOST, ADDRESS:80, ADDRESS, GPU-UUID, 1 / 2'


@pytest.mark.thorough
def test_without_a_gpu_it_says_so_and_fails(place):
    _, log = finish(place.start(*pytest_command("real_gpu"), CUDA_VISIBLE_DEVICES=""), 4)
    assert "needs an NVIDIA GPU" in log
