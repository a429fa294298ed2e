"""Turns each patch off in turn, and expects its test in patches.txt to fail.

The tests run on a copy of the package, in which a patch does nothing while a file has its name.
That reaches forked ranks and new processes alike, so one run of pytest serves all patches.
This module is also the plugin of that run. The copy uses the C libraries of the installed wheel.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

import seqsync

TESTS = Path(__file__).absolute().parents[1]
PACKAGE = TESTS.parents[1] / "client/python/seqsync"

# The end of `_patching.py` and `_patches.py` in the copy. An empty `ExitStack` stands for the block
# or the handle that a patch may return.
SWITCHES = """
import os

def _switched(name, install):
    def switch(*args, **kwargs):
        is_off = os.path.exists(os.path.join({folder!r}, name))
        return contextlib.ExitStack() if is_off else install(*args, **kwargs)
    return switch

for _name in globals().keys() & {names!r}:
    if isinstance(_patch := globals()[_name], Patch):
        for _method in "wrap", "wrapped", "replace", "replaced":
            setattr(_patch, _method, _switched(_name, getattr(_patch, _method)))
    else:
        globals()[_name] = _switched(_name, _patch)
"""


def table():
    """Returns the name of each patch's test. Without parameters, it stands for all its cases."""
    lines = (TESTS / "suite/patches.txt").read_text().splitlines()
    return dict(line.split(maxsplit=1) for line in lines if not line.startswith("#"))


def parse(words):
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("patches", nargs="*", default=list(table()), help="by default, all")
    parser.add_argument("--no-controls", action="store_true", help="skip the runs with all patches")
    parser.add_argument("--seconds", type=int, default=120, help="after which ranks count as hung")
    options = parser.parse_args(words)
    if unknown := set(options.patches) - table().keys():
        parser.error(f"patches.txt has no {min(unknown)}")
    return options


def pytest_addoption(parser):
    parser.addoption("--switches", type=Path, help="the folder of the files that turn patches off")
    parser.addoption("--words", help="the arguments of without_patches.py")


class Trials:
    def __init__(self, config):
        self._switches = config.getoption("--switches")
        self._options = parse(config.getoption("--words").split())
        self._passing = set()
        self._reports = []
        self._surprises = []

    def pytest_runtest_logreport(self, report):
        self._reports.append(report)

    def pytest_runtestloop(self, session):
        if session.testsfailed:
            raise session.Interrupted("errors during collection")
        self._shorten_deadlines(session.config)
        for patch in self._options.patches:
            surprise = self._try(session, patch)
            print(f" {patch}: {surprise or 'needed'}", flush=True)
            if surprise:
                self._surprises.append(f"{patch}: {table()[patch]} {surprise}")
        session.testsfailed = len(self._surprises)  # which decides the exit status
        return True

    def _shorten_deadlines(self, config):
        conftest = config.pluginmanager.get_plugin(str(TESTS / "conftest.py"))
        conftest.DEADLINE_SECONDS = self._options.seconds
        sys.modules["support.processes"].DEADLINE = self._options.seconds
        sys.modules["suite.server"].ANSWER_SECONDS = 2 * self._options.seconds  # with its start

    def _try(self, session, patch):
        """Returns what is wrong, unless the test passes with the patch and fails without it."""
        test = table()[patch]
        if not self._options.no_controls and test not in self._passing:
            if (outcome := self._run(session, test, f"with {patch}")) != "passed":
                return f"{outcome} with the patch"
            self._passing.add(test)
        (self._switches / patch).touch()
        outcome = self._run(session, test, f"without {patch}")
        (self._switches / patch).unlink()
        return None if outcome == "failed" else f"{outcome} without the patch"

    def _run(self, session, test, heading):
        """Runs the cases of a test until one does not pass, and returns the outcome."""
        file, name = test.split("::")
        for item in session.items:
            if item.path != TESTS / file or name not in (item.name, item.originalname):
                continue
            self._reports.clear()
            item.ihook.pytest_runtest_protocol(item=item, nextitem=session)  # keeps the servers
            for report in self._reports:
                report.location = *report.location[:2], heading
                if report.failed and report.when == "call":
                    return "failed"
                if not report.passed:
                    return f"{report.outcome} in its {report.when}"
        return "passed"

    def pytest_unconfigure(self):
        print(f"unexpected outcomes: {len(self._surprises)}", *self._surprises, sep="\n")


def pytest_configure(config):
    if not Path(seqsync.__file__).is_relative_to(config.getoption("--switches").parent):
        raise pytest.UsageError("an editable installation hides the copy; use .cache/test-venv")
    config.pluginmanager.register(Trials(config))


def main(words):
    tests = sorted({f"{TESTS}/{table()[patch]}" for patch in parse(words).patches})
    with tempfile.TemporaryDirectory(prefix="without-patches-") as folder:
        package = Path(folder, "seqsync")
        shutil.copytree(PACKAGE, package, ignore=shutil.ignore_patterns("_native"))
        switches = Path(folder, "off")
        switches.mkdir()
        for name in "_patching.py", "_patches.py":
            with (package / name).open("a") as file:
                file.write(SWITCHES.format(folder=str(switches), names=set(table())))
        paths = filter(None, [folder, str(TESTS), os.environ.get("PYTHONPATH")])
        variables = {"PYTHONPATH": os.pathsep.join(paths)}
        command = [sys.executable, "-m", "pytest", "-p", "suite.without_patches", "-q", "-rN"]
        command += ["-p", "no:cacheprovider", "--tb=short", "--show-capture=no"]
        command += ["-o", "console_output_style=classic", "--disable-warnings"]
        command += [f"--switches={switches}", f"--words={' '.join(words)}", *tests]
        return subprocess.call(command, env=os.environ | variables)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
