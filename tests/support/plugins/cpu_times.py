"""A pytest plugin that reports the CPU time of each test file, including its child processes.

The tests run in parallel and keep the cores busy, so CPU time determines how long a run takes.
`--durations` also counts the time in which a test waits for a timeout or for a core.

    CPU_TIMES_FILE=~/cpu.txt .ci/run    also appends the seconds of every test to that file
"""

from __future__ import annotations

import os
from collections import Counter

import pytest

FILES_SHOWN = 25
SECONDS_MIN = 60  # shorter runs get no report


def cpu_seconds() -> float:
    """A child process counts once it has exited, so a shared ring counts for its last test."""
    return sum(os.times()[:4])


class CpuTimes:
    def __init__(self) -> None:
        self.started = 0.0
        self.by_test: Counter[str] = Counter()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self) -> None:
        self.started = cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        report.cpu_seconds = cpu_seconds() - self.started  # pytest-xdist forwards the attribute
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "teardown":
            self.by_test[report.nodeid] += report.cpu_seconds

    def pytest_terminal_summary(self, terminalreporter, config: pytest.Config) -> None:
        by_file: Counter[str] = Counter()
        for test, seconds in self.by_test.items():
            by_file[test.partition("::")[0]] += seconds
        if by_file.total() >= SECONDS_MIN and not hasattr(config, "workerinput"):
            terminalreporter.section(f"CPU time: {by_file.total():.0f} s")
            for path, seconds in by_file.most_common(FILES_SHOWN):
                terminalreporter.line(f"{seconds:6.0f} s  {path}")
            if path := os.environ.get("CPU_TIMES_FILE"):
                with open(path, "a") as file:
                    file.writelines(f"{x:.2f} {test}\n" for test, x in self.by_test.most_common())


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(CpuTimes())
