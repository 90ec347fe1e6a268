"""Runs the tests without a mutant, and records the CPU time and the covered lines of each."""

from __future__ import annotations

import hashlib
import json
import os
import sys
from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path
from types import CodeType

import pytest

from tests.tools.mutation.forks import LEFT_OUT, Job, run_jobs
from tests.tools.mutation.mutant import resolve

TEST_SECONDS_MAX = 2.0
SIMULATOR_SEED = "dynamo.sim.runs.simulation:run"
PROCESS_EVENTS = {"subprocess.Popen", "os.fork", "os.posix_spawn", "_posixsubprocess.fork_exec"}


class BaselineFailed(Exception):
    """A test fails without a mutant."""


@dataclass
class MeasuredTest:
    item: pytest.Item
    seconds: float
    lines: dict[str, list[int]]  # by module


class Recorder:
    """Records the lines that run in some functions. Each line is reported once for each test."""

    def __init__(self, functions: Iterable[str]) -> None:
        self.modules = {
            code: function.partition(":")[0]
            for function in functions
            for code in with_nested(resolve(function).__code__)
        }
        self.seed = resolve(SIMULATOR_SEED).__code__
        self.lines: defaultdict[str, list[int]] = defaultdict(list)

    def start(self) -> None:
        """Start to record, and end the process if a test starts a process or a simulator seed."""
        monitoring, events = sys.monitoring, sys.monitoring.events
        tool = monitoring.COVERAGE_ID
        monitoring.use_tool_id(tool, "mutation")
        monitoring.register_callback(tool, events.LINE, self._on_line)
        for code in self.modules:
            monitoring.set_local_events(tool, code, events.LINE)
        monitoring.register_callback(tool, events.PY_START, lambda *_: os._exit(LEFT_OUT))
        monitoring.set_local_events(tool, self.seed, events.PY_START)
        sys.addaudithook(lambda event, _: event in PROCESS_EVENTS and os._exit(LEFT_OUT))

    def _on_line(self, code: CodeType, line: int) -> object:
        self.lines[self.modules[code]].append(line)
        return sys.monitoring.DISABLE

    def take(self) -> dict[str, list[int]]:
        lines, self.lines = self.lines, defaultdict(list)
        sys.monitoring.restart_events()
        return lines


def with_nested(code: CodeType) -> list[CodeType]:
    nested = (constant for constant in code.co_consts if isinstance(constant, CodeType))
    return [code, *(inner for constant in nested for inner in with_nested(constant))]


def cache_files(paths: Iterable[Path], functions: list[str], cache: Path) -> dict[Path, Path]:
    """Name a cache file for each test file. The name changes with that file or any non-test."""
    shared = hashlib.sha256(f"{sys.version} {TEST_SECONDS_MAX} {functions}".encode())
    for source in sorted([*Path("dynamo").rglob("*.py"), *Path("tests").rglob("*.py")]):
        if not source.match("test_*.py") and source.parent.name != "mutation":
            shared.update(source.read_bytes())
    return {
        path: cache / hashlib.sha256(shared.digest() + path.read_bytes()).hexdigest()
        for path in paths
    }


def measure(
    items: list[pytest.Item], functions: list[str], cache: Path, processes: int
) -> list[MeasuredTest]:
    """Return the tests that count. Only files without a cached result are run."""
    cache.mkdir(parents=True, exist_ok=True)
    files = cache_files({item.path for item in items}, functions, cache)
    records = {}  # by test; None if it does not count
    for file in filter(Path.exists, files.values()):
        records.update(json.loads(file.read_text()))
    recorder = Recorder(functions)
    missing = [item for item in items if item.nodeid not in records]
    jobs = deque(
        Job(name, list(group), TEST_SECONDS_MAX, recorder.start, recorder.take)
        for name, group in groupby(missing, lambda item: item.nodeid.partition("::")[0])
    )
    for outcome in run_jobs(jobs, processes):
        job, unfinished = outcome.job, outcome.unfinished
        records.update({record["test"]: record for record in outcome.passed})
        if unfinished:
            if not outcome.timed_out and outcome.exit_code != LEFT_OUT:
                reason = outcome.failure or f"exit code {outcome.exit_code}"
                raise BaselineFailed(f"{unfinished[0].nodeid} fails without a mutant:\n{reason}")
            records[unfinished[0].nodeid] = None
        if unfinished[1:]:
            jobs.appendleft(replace(job, items=unfinished[1:]))
            continue
        of_file = {test: x for test, x in records.items() if test.startswith(f"{job.name}::")}
        files[job.items[0].path].write_text(json.dumps(of_file))
        print(f"baseline {len(records)}/{len(items)} {job.name}", flush=True)
    return [
        MeasuredTest(item, record["seconds"], record["lines"])
        for item in items
        if (record := records[item.nodeid])
    ]
