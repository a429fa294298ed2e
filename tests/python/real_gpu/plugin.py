"""The part of `pytest --real-gpus` that finds the GPUs, selects the tests and writes the report."""

import collections
import getpass
import importlib.util
import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

import real_gpu
from seqsync import __version__

HERE = Path(__file__).parent
END_VARIABLE = "REAL_GPUS_END"  # the time after which no test starts, for xdist's workers
NO_TIME = "the run had no time left for it"
GRACE_SECONDS = 100  # for the tests that are running then
CLEANUP_SECONDS = 5
MESSAGE_CHARACTERS = 2000  # from the end of a failure's text

# It runs in a process of its own, since no rank could be forked from one that has used CUDA.
DESCRIBE_MACHINE = """
import json, torch
gpus = range(torch.cuda.device_count() if torch.cuda.is_available() else 0)
gpus = [torch.cuda.get_device_properties(index) for index in gpus]
print(json.dumps({
    "uuids": [f"GPU-{gpu.uuid}" for gpu in gpus],
    "gpus": [{"name": gpu.name, "gib": round(gpu.total_memory / 2**30)} for gpu in gpus],
    "torch": torch.__version__,
    "cuda": torch.version.cuda,
    "cudnn": torch.backends.cudnn.version() if gpus else None,
    "nccl": torch.cuda.nccl.version() if gpus else None,
}))
"""


def describe_machine(environment):
    command = sys.executable, "-c", DESCRIBE_MACHINE
    output = subprocess.check_output(command, env=environment, text=True, timeout=300)
    return json.loads(output.splitlines()[-1])


def anonymous(text):
    """Removes what could name the user or the machine. Of a path, only the last part remains."""
    host = socket.gethostname().partition(".")[0]
    for pattern, replacement in (
        (r"[\w.~+@-]*/(?:[\w.+@-]+/)*(?=[\w.])", ""),
        (rf"\b{re.escape(host)}\b(\.[\w-]+)*", "HOST"),
        (rf"\b{re.escape(getpass.getuser())}\b", "USER"),
        (r"\b\d{1,3}(\.\d{1,3}){3}\b|\b[0-9a-f]{4}(:[0-9a-f]{0,4}){3,7}", "ADDRESS"),
        (r"\b[0-9a-f]{8}(-[0-9a-f]+){4}", "UUID"),
    ):
        text = re.sub(pattern, replacement, text)
    return text


class Selection:
    """Keeps the tests that use GPUs, with those first that only real GPUs can run."""

    def pytest_ignore_collect(self, collection_path):
        """The other files would take long to import, and need further libraries."""
        if collection_path.name.startswith("test_") and collection_path.suffix == ".py":
            return not re.search(r"\b(gpus|GPUS|real_gpu)\b", collection_path.read_text()) or None
        return None

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config, items):
        others = [item for item in items if not item.get_closest_marker("gpu")]
        config.hook.pytest_deselected(items=others)
        items[:] = sorted((item for item in items if item.get_closest_marker("gpu")), key=urgency)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item):
        if mark := item.get_closest_marker("needs_mock"):
            real_gpu.skip_for_mock(*mark.args)
        for mark in item.iter_markers("gpu"):
            skip_if_lacking(**mark.kwargs)
        seconds_left = float(os.environ[END_VARIABLE]) - time.time()
        if seconds_left < 0:
            pytest.skip(NO_TIME)
        signal.signal(signal.SIGALRM, end_late_test)
        signal.setitimer(signal.ITIMER_REAL, seconds_left + GRACE_SECONDS, CLEANUP_SECONDS)

    def pytest_runtest_logfinish(self):
        signal.setitimer(signal.ITIMER_REAL, 0)


def skip_if_lacking(at_least=1, library="torch"):
    if len(real_gpu.found()) < at_least:
        pytest.skip(f"it needs {at_least} GPUs")
    if not importlib.util.find_spec(library):
        pytest.skip(f"it needs {library}")


def end_late_test(*_):
    pytest.fail(f"it still ran {GRACE_SECONDS} s after the time limit")


def urgency(item):
    """The time may end before the tests do. Those of CI precede their variants."""
    return HERE not in item.path.parents, bool(item.get_closest_marker("prerelease"))


class Report:
    """Runs in pytest's main process."""

    def __init__(self, path, machine):
        self.path = path
        self.machine = machine
        self.began = time.monotonic()
        self.tests = {}

    def pytest_collectreport(self, report):
        if report.failed:
            self.pytest_runtest_logreport(report)

    def pytest_runtest_logreport(self, report):
        test = self.tests.setdefault(report.nodeid, {"outcome": "unfinished", "seconds": 0})
        test["seconds"] = round(test["seconds"] + getattr(report, "duration", 0), 1)
        test.update(getattr(report, "user_properties", ()))
        if test["outcome"] == "failed":  # Its first failure says the most.
            return
        if report.failed:
            message = anonymous(report.longreprtext)[-MESSAGE_CHARACTERS:]
            test.update(outcome="failed", message=message)
        elif report.skipped:
            reason = anonymous(report.longrepr[2].removeprefix("Skipped: "))
            test.update(outcome="not run" if reason == NO_TIME else "skipped", message=reason)
        elif report.when == "call":
            test.update(outcome="passed")
        self.write()  # A run that is killed then has a report too.

    def totals(self):
        return collections.Counter(test["outcome"] for test in self.tests.values())

    def write(self):
        report = {
            "seqsync": __version__,
            "python": sys.version.split()[0],
            **self.machine,
            "is_mock": "MOCK_GPU_BUILD" in os.environ,
            "seconds": round(time.monotonic() - self.began),
            "totals": self.totals(),
            "tests": self.tests,
        }
        self.path.parent.mkdir(parents=True, exist_ok=True)
        self.path.write_text(json.dumps(report, indent=1) + "\n")

    def pytest_terminal_summary(self, terminalreporter):
        self.write()
        terminalreporter.section("report")
        if late := self.totals()["not run"]:
            terminalreporter.line(f"{late} tests did not start within the time limit.")
        terminalreporter.line(f"Please send us {self.path} in an issue, whatever the result.")


def configure(config, environment):
    """`environment` is the user's, in which the GPUs are still visible."""
    config.pluginmanager.register(Selection())
    if hasattr(config, "workerinput"):  # of xdist, which inherits the variables
        return
    os.environ[END_VARIABLE] = str(time.time() + 60 * config.getoption("--gpu-minutes"))
    machine = describe_machine(environment)
    if not machine["gpus"]:
        raise pytest.UsageError(
            f"--real-gpus needs an NVIDIA GPU, but PyTorch {machine['torch']} finds none; "
            "see nvidia-smi and CUDA_VISIBLE_DEVICES"
        )
    uuids = machine.pop("uuids")
    visible = environment.get("CUDA_VISIBLE_DEVICES")
    names = visible.split(",") if visible else map(str, range(len(uuids)))
    os.environ[real_gpu.VARIABLE] = json.dumps(dict(zip(names, uuids, strict=False)))
    config.pluginmanager.register(Report(config.getoption("--gpu-report"), machine))
