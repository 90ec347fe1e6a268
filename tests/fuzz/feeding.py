"""Run one fuzz target and collect its results."""

from __future__ import annotations

import json
import random
import resource
import signal
import time
import traceback
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType

from tests.fuzz.mutation import mutate, pack
from tests.fuzz.targets import TARGETS

FOUND = Path(__file__).with_name("found.jsonl")
HUNG_S = 30  # per input; a ring needs one or two seconds for its messages
BATCH = 500


class InputTimeout(Exception):
    """An input took too long."""


@dataclass
class FuzzResults:
    """Results of a fuzz run. `findings` maps a location to [target, input in hex, error]."""

    inputs: int = 0
    let_in: int = 0
    seconds: float = 0.0
    slowest_ms: float = 0.0
    grown_kib: int = 0
    findings: dict[str, list[str]] = field(default_factory=dict)

    def add(self, other: FuzzResults) -> None:
        """Add the results of another process."""
        self.inputs += other.inputs
        self.let_in += other.let_in
        self.seconds += other.seconds
        self.slowest_ms = max(self.slowest_ms, other.slowest_ms)
        self.grown_kib = max(self.grown_kib, other.grown_kib)
        self.findings = other.findings | self.findings


def feed(name: str, count: int, seed: str) -> FuzzResults:
    """Run a target on `count` inputs, which are determined by `seed`."""
    target, rng, results = TARGETS[name], random.Random(f"{name} {seed}"), FuzzResults()
    samples = target.samples()
    signal.signal(signal.SIGALRM, _hung)
    before_kib = 0
    began_s = time.perf_counter()
    for number in range(count):
        if number % BATCH == 0 or target.each > 1:
            signal.alarm(HUNG_S)
        if number == count // 4:
            before_kib = _memory_kib()  # caches have filled by now
        data = rng.randbytes(8) if target.each > 1 else mutate(rng, rng.choice(samples))
        at_s = time.perf_counter()
        error = attempt(name, target.close(data), results)
        results.slowest_ms = max(results.slowest_ms, 1_000 * (time.perf_counter() - at_s))
        if error:
            place, text = error
            results.findings.setdefault(place, [name, target.close(data).hex(), text])
    signal.alarm(0)
    results.seconds = time.perf_counter() - began_s
    results.inputs = count * target.each
    results.grown_kib = _memory_kib() - before_kib
    return results


def attempt(name: str, data: bytes, results: FuzzResults | None = None) -> tuple[str, str] | None:
    """Run one input. Return the location and text of the error, or None."""
    target = TARGETS[name]
    try:
        if target.read(data) and results is not None:
            results.let_in += target.each
    except Exception as error:
        last = traceback.extract_tb(error.__traceback__)[-1]
        place = f"{name}: {type(error).__name__} at {Path(last.filename).name}:{last.lineno}"
        return place, f"{type(error).__name__}: {error}"[:200]
    return None


def saved_findings() -> list[list[str]]:
    """Return the saved findings: target, input in hex, and error."""
    return [json.loads(line) for line in FOUND.read_text("utf-8").splitlines()]


def count_accepted(name: str) -> int:
    """Return how many of a target's unmodified samples it accepts."""
    target = TARGETS[name]
    packed = [each if type(each) is bytes else pack(each) for each in target.samples()]
    return sum(bool(target.read(target.close(each))) for each in packed)


def _hung(number: int, frame: FrameType | None) -> None:
    raise InputTimeout(f"still running after {HUNG_S} s")


def _memory_kib() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
