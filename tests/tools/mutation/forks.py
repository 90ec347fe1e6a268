"""Runs collected tests in forks of the pytest process, which has already imported everything."""

from __future__ import annotations

import json
import os
import signal
import sys
import tempfile
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

LEFT_OUT = 3  # the exit code of a fork whose current test does not count


@dataclass
class Job:
    """Tests to run in order, until one fails or exceeds the limit."""

    name: str
    items: list[pytest.Item]
    seconds_max: float  # CPU time of each test
    prepare: Callable[[], object]
    take_coverage: Callable[[], dict[str, list[int]]] = dict


@dataclass
class Outcome:
    job: Job
    passed: list[dict[str, Any]]  # "test", "seconds" and "lines"; includes skipped tests
    failure: str | None
    exit_code: int  # negative for a signal

    @property
    def unfinished(self) -> list[pytest.Item]:
        """The test that ended the job, and those after it."""
        return self.job.items[len(self.passed) :]

    @property
    def timed_out(self) -> bool:
        return self.exit_code == -signal.SIGPROF


class Failures:
    def __init__(self) -> None:
        self.texts: list[str] = []

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self.texts.append(report.longreprtext)


def run_jobs(jobs: deque[Job], processes: int) -> Iterator[Outcome]:
    """Yield each outcome when its fork ends. The caller may add jobs in the meantime."""
    running: dict[int, tuple[Job, tempfile.TemporaryDirectory]] = {}
    try:
        while jobs or running:
            while jobs and len(running) < processes:
                job, scratch = jobs.popleft(), tempfile.TemporaryDirectory(prefix="mutation-")
                running[_fork(job, Path(scratch.name))] = job, scratch
            pid, status = os.wait()
            job, scratch = running.pop(pid)
            with scratch:
                outcome = _read_outcome(job, Path(scratch.name), os.waitstatus_to_exitcode(status))
            yield outcome
    finally:
        for pid, (_, scratch) in running.items():
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            scratch.cleanup()


def _fork(job: Job, scratch: Path) -> int:
    (scratch / "passed").touch()
    sys.stdout.flush()
    if pid := os.fork():
        return pid
    try:
        _run_tests(job, scratch)
    except BaseException:
        (scratch / "error").write_text(traceback.format_exc())
    finally:
        os._exit(0)


def _run_tests(job: Job, scratch: Path) -> None:
    for descriptor in (1, 2):
        os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)
    tempfile.tempdir = str(scratch)
    job.prepare()
    failures = Failures()
    job.items[0].config.pluginmanager.register(failures)
    with open(scratch / "passed", "w", buffering=1) as passed:
        for item, following in zip(job.items, [*job.items[1:], None], strict=True):
            started = time.process_time()
            signal.setitimer(signal.ITIMER_PROF, job.seconds_max)  # the signal ends the process
            item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
            signal.setitimer(signal.ITIMER_PROF, 0)
            if failures.texts:
                (scratch / "failure").write_text(failures.texts[0])
                return
            seconds = time.process_time() - started
            record = {"test": item.nodeid, "seconds": seconds, "lines": job.take_coverage()}
            print(json.dumps(record), file=passed)


def _read_outcome(job: Job, scratch: Path, exit_code: int) -> Outcome:
    if (scratch / "error").exists():  # not a test failure, so it must not count as a detection
        raise RuntimeError(f"cannot run {job.name}:\n{(scratch / 'error').read_text()}")
    passed = [json.loads(line) for line in (scratch / "passed").read_text().splitlines()]
    failure = (scratch / "failure").read_text() if (scratch / "failure").exists() else None
    return Outcome(job, passed, failure, exit_code)
