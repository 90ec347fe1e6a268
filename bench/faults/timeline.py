"""Injects faults at set times, for `run --faults`. The presets are described in the README."""

from __future__ import annotations

import re
import threading
import time
from contextlib import suppress
from dataclasses import dataclass

import dynamo
from dynamo.bench.results.summary import Json
from dynamo.embedded.ring import LocalRing

PRESETS = ("kill", "partition", "slow", "rolling")
VERBS = ("kill", "stop", "start", "pause", "resume", "burst", "partition", "heal")
ENDING = ("start", "resume", "heal")  # these begin a recovery
BURST_S = 0.25
STEPS_MAX = 1_000
CONVERGE_S = 60.0
_STEP = re.compile(r"^(\w+)((?:\s+[\w,]+)*)\s*@\s*(\d+(?:\.\d+)?)\s*s?$")


class FaultError(ValueError):
    """A fault timeline is invalid."""


@dataclass(frozen=True)
class Step:
    """An action on the ring, `at_s` seconds into the measurement."""

    at_s: float
    verb: str
    nodes: tuple[str, ...] = ()

    def describe(self) -> str:
        return " ".join([self.verb, *self.nodes])


def parse(text: str, nodes: list[str], seconds: float) -> list[Step]:
    """Parse a preset, or steps such as "kill n3 @ 5s; start n3 @ 10s"."""
    if not text:
        return []
    steps = _preset(text, nodes, seconds) if text in PRESETS else _custom(text)
    for step in steps:
        if step.at_s >= seconds:
            raise FaultError(f"{step.describe()} @ {step.at_s:g}s is after the run of {seconds:g}s")
        for name in step.nodes:
            if name not in nodes:
                raise FaultError(f"no node {name!r}; this ring has {', '.join(nodes)}")
    if len(steps) > STEPS_MAX:
        raise FaultError(f"at most {STEPS_MAX:,} steps, not {len(steps):,}")
    return steps


def _preset(name: str, nodes: list[str], seconds: float) -> list[Step]:
    if len(nodes) < 2:
        raise FaultError(f"the preset {name!r} needs at least two nodes")
    last, begin, end = nodes[-1], seconds / 3, seconds * 2 / 3
    if name == "kill":
        return [Step(begin, "kill", (last,)), Step(end, "start", (last,))]
    if name == "partition":
        return [Step(begin, "partition", (last,)), Step(end, "heal")]
    if name == "slow":
        bursts = int((end - begin) / (2 * BURST_S))
        return [Step(begin + i * 2 * BURST_S, "burst", (last,)) for i in range(max(1, bursts))]
    gap = seconds / (len(nodes) + 1)
    return [
        Step(gap * (number + 0.5) + part * gap / 2, verb, (node,))
        for number, node in enumerate(nodes)
        for part, verb in enumerate(("stop", "start"))
    ]


def _custom(text: str) -> list[Step]:
    steps = []
    for part in filter(None, (part.strip() for part in text.split(";"))):
        match = _STEP.match(part)
        verb = match[1] if match else ""
        names = tuple(re.findall(r"\w+", match[2])) if match else ()
        right = {"heal": not names, "partition": bool(names)}.get(verb, len(names) == 1)
        if match is None or verb not in VERBS or not right:
            raise FaultError(
                f"{part!r} is not a fault: use {', '.join(PRESETS)}, or steps such as "
                f"'kill n3 @ 5s; start n3 @ 10s' with {', '.join(VERBS)}"
            )
        steps.append(Step(float(match[3]), verb, names))
    return sorted(steps, key=lambda step: step.at_s)


class Timeline:
    """Runs the steps in a thread during a block, and records them in `result`."""

    def __init__(self, ring: LocalRing, steps: list[Step], start: float, result: Json) -> None:
        self._ring, self._steps, self._start, self._result = ring, steps, start, result
        self.marks: list[Json] = []
        result.update(marks=self.marks, converged_s=None, fault_trouble="")
        self._aborted = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> None:
        self._thread.start()

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type:
            self._aborted.set()
            return
        self._thread.join(CONVERGE_S * 2)
        self._ring.heal()
        for name in self._ring.nodes:
            self._ring.start(name)

    def _run(self) -> None:
        try:
            for step in self._steps:
                if self._aborted.wait(self._start + step.at_s - time.monotonic()):
                    return
                self._apply(step)
            if self._steps[-1].verb in (*ENDING, "burst"):
                self._converge()
        except Exception as error:
            self._result["fault_trouble"] = f"{type(error).__name__}: {error}"

    def _now_s(self) -> float:
        return round(time.monotonic() - self._start, 3)

    def _apply(self, step: Step) -> None:
        at_s = self._now_s()
        ring, names = self._ring, step.nodes
        if step.verb == "heal":
            ring.heal()
        elif step.verb == "partition":
            ring.partition(list(names))
        elif step.verb == "burst":
            # `ring.resume` would wait for the node to be seen as up, which takes too long.
            process = ring._processes[names[0]]
            process.pause()
            time.sleep(BURST_S)
            process.resume()
        else:
            getattr(ring, step.verb)(names[0])
        repeated = step.verb == "burst" and bool(self.marks)
        if repeated:
            self.marks[-1]["over_s"] = self._now_s()
        else:
            what = f"slow {names[0]}" if step.verb == "burst" else step.describe()
            self.marks.append({"at_s": at_s, "what": what, "over_s": self._now_s()})

    def _converge(self) -> None:
        began = time.monotonic()
        with suppress(dynamo.NotConverged):
            self._ring.wait_converged(timeout=CONVERGE_S)
            self._result["converged_s"] = round(time.monotonic() - began, 3)
            self.marks.append({"at_s": self._now_s(), "what": "converged", "over_s": self._now_s()})
