"""A pytest plugin that measures the CPU time of each test, with that of its child processes.

`pytest -p cpu_time --cpu-times=FILE` prints the tests that are too costly, and writes all to FILE.
A child counts once it has been waited for. So a shared fixture's own time goes to the first test
that uses it, and that of its lasting processes to the last. Only a `Server` reports its own.
"""

import collections
from collections.abc import Generator
from pathlib import Path

import pytest
from suite import server

MOST_SECONDS = 6


def cpu_seconds() -> float:
    return server.own_cpu_seconds() + sum(server.cpu_seconds.values())


class CpuTimes:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.started = 0.0
        self.unfinished: set[str] = set()
        self.seconds: collections.Counter[str] = collections.Counter()

    def pytest_runtest_logstart(self) -> None:
        self.started = cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """Puts the time so far on the report, which xdist sends to the main process."""
        report = yield
        report.cpu_seconds = cpu_seconds() - self.started
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.passed:  # its time says nothing
            self.unfinished.add(report.nodeid)
        if report.when == "teardown" and report.nodeid not in self.unfinished:
            self.seconds[report.nodeid] = report.cpu_seconds

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        lines = [f"{seconds:7.2f} {name}\n" for name, seconds in self.seconds.most_common()]
        self.path.write_text("".join(lines))
        terminalreporter.section(
            f"CPU seconds: {self.seconds.total():.0f} in tests, {cpu_seconds():.0f} with collection"
        )
        costly = sum(seconds > MOST_SECONDS for seconds in self.seconds.values())
        terminalreporter.write("".join(lines[:costly]))
        terminalreporter.line(f"{costly} tests took over {MOST_SECONDS} s. {self.path} lists all.")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cpu-times", type=Path, metavar="FILE", help="write each test's CPU time")


def pytest_configure(config: pytest.Config) -> None:
    if path := config.getoption("--cpu-times"):
        config.pluginmanager.register(CpuTimes(path))
