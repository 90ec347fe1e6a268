"""A pytest plugin that lets `.ci/run --failed` continue where the previous run ended.

If `PASSED_TESTS_FILE` is set, the tests that the file lists are left out, and each test that passes
is appended to it. What remains are the tests that failed, did not run or are new. A skipped test is
not recorded, because the reason may have gone by the next run.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

VARIABLE = "PASSED_TESTS_FILE"


class Selection:
    """Leaves out the tests that have passed. It runs in each process that collects tests."""

    def __init__(self, passed: list[str]) -> None:
        self.passed = set(passed)

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list) -> None:
        config.hook.pytest_deselected(items=[x for x in items if x.nodeid in self.passed])
        items[:] = [item for item in items if item.nodeid not in self.passed]


class Record:
    """Records each test at once, so that an interrupted run can be continued too."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.passed = path.read_text("utf-8").splitlines() if path.exists() else []
        self.not_passed: set[str] = set()

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node) -> None:
        node.workerinput[VARIABLE] = self.passed  # all workers must collect the same tests

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.passed:
            self.not_passed.add(report.nodeid)
        if report.when == "teardown" and report.nodeid not in self.not_passed:
            with self.path.open("a", encoding="utf-8") as file:
                file.write(f"{report.nodeid}\n")

    def pytest_sessionfinish(self, session: pytest.Session, exitstatus: int) -> None:
        if self.passed and exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK


def pytest_configure(config: pytest.Config) -> None:
    # The variable is removed, because some tests run pytest themselves.
    if path := os.environ.pop(VARIABLE, ""):
        record = Record(Path(path))
        config.pluginmanager.register(record)
        config.pluginmanager.register(Selection(record.passed))
    elif passed := getattr(config, "workerinput", {}).get(VARIABLE):
        config.pluginmanager.register(Selection(passed))
