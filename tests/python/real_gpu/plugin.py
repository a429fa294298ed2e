"""The part of `pytest --real-gpus` that finds the GPUs, selects the tests and writes the report."""

import collections
import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

import real_gpu

HERE = Path(__file__).parent
END_VARIABLE = "REAL_GPUS_END"  # the time after which no test starts, for xdist's workers
NO_TIME = "the run had no time left for it"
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


def without_folders(text):
    """A path could name the user or the machine."""
    return re.sub(r"(?<![\w.])/(?:[^\s/\"']+/)+", "", text)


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
        if time.time() > float(os.environ[END_VARIABLE]):
            pytest.skip(NO_TIME)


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
        test = self.tests.setdefault(report.nodeid, {"outcome": "passed", "seconds": 0})
        test["seconds"] = round(test["seconds"] + getattr(report, "duration", 0), 1)
        test.update(getattr(report, "user_properties", ()))
        if report.failed:
            message = without_folders(report.longreprtext)[-MESSAGE_CHARACTERS:]
            test.update(outcome="failed", message=message)
        elif report.skipped:
            reason = without_folders(report.longrepr[2].removeprefix("Skipped: "))
            test.update(outcome="not run" if reason == NO_TIME else "skipped", message=reason)

    def pytest_terminal_summary(self, terminalreporter):
        from seqsync import __version__

        totals = collections.Counter(test["outcome"] for test in self.tests.values())
        report = {
            "seqsync": __version__,
            "python": sys.version.split()[0],
            **self.machine,
            "is_mock": "MOCK_GPU_BUILD" in os.environ,
            "seconds": round(time.monotonic() - self.began),
            "totals": totals,
            "tests": self.tests,
        }
        self.path.parent.mkdir(parents=True, exist_ok=True)
        self.path.write_text(json.dumps(report, indent=1) + "\n")
        terminalreporter.section("report")
        if totals["not run"]:
            terminalreporter.line(f"{totals['not run']} tests did not start within the time limit.")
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
