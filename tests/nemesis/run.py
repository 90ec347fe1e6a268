"""One run: start a ring and clients, inject faults, wait for convergence, check and clean up."""

from __future__ import annotations

import asyncio
import os
import random
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

import dynamo
from dynamo.embedded.processes import NodeFailed
from dynamo.sim.checkers.crdts import PREFIX
from tests.nemesis.disks import compare
from tests.nemesis.faults import Fault, Impossible, NotYet
from tests.nemesis.history import Loss, View, read_calls, uid_of
from tests.nemesis.load import Load
from tests.nemesis.machines import CLIENTS, ROOT, NemesisProcessRing, preloaded
from tests.nemesis.members import DONE_S
from tests.nemesis.mixes import KINDS, Event, schedule
from tests.nemesis.verdict import HistoryChecker, name_of

NODES = 5
KINDS_OF_CLIENTS = ("threads", "tasks")
REST_S = 90.0  # time to converge after the faults end, on two busy cores
READ_S = 10.0
READERS = 32
ENOUGH = 0.5  # share of requests that must succeed for a run to prove anything
TICK_S = 0.05
BACKGROUND_READS = "background reads"
PATIENCE_S = 15.0  # how long a fault waits for others to end


class Plan(NamedTuple):
    """The parameters that reproduce a run."""

    mix: str
    seed: str
    minutes: float
    engine: str = "mixed"
    sync_ms: int = 0
    read_ms: int = 0

    @property
    def command(self) -> str:
        return (
            f"python -m tests.nemesis run --minutes {self.minutes:g} --seed {self.seed} "
            f"--mix {self.mix} --engine {self.engine} --sync-ms {self.sync_ms} "
            f"--read-ms {self.read_ms}"
        )


class Result(NamedTuple):
    verdict: str  # valid, invalid, unknown
    why: list[str]
    counts: Counter[str]


def play(plan: Plan, directory: Path, say: Callable[[str], None]) -> Result:
    """Perform a run. Its files stay in `directory`, which the caller removes."""
    with preloaded(directory, plan.read_ms) as shim:
        events = schedule(plan.seed, plan.mix, plan.minutes * 60, shim)
        (directory / "schedule.json").write_bytes(msgspec.json.encode(events))
        if not shim:
            say("no C compiler: skipping the freeze, clock, sync, stall and full faults")
        nemesis = NemesisRun(plan, directory, say)
        with NemesisProcessRing(NODES, directory / "ring", plan.engine, plan.sync_ms) as machines:
            nemesis.run_faults(machines, events)
            nemesis.settle(machines)
            nemesis.read(machines)
        nemesis.check_disks(machines, directory / "ring")
    return nemesis.check()


def replay(directory: Path) -> Result:
    """Check the history of a saved run again. Its stores are not checked."""
    verdict = HistoryChecker()
    losses = msgspec.json.decode((directory / "losses.json").read_bytes(), type=list[Loss])
    views = msgspec.json.decode((directory / "rest.json").read_bytes(), type=list[View])
    verdict.play(read_calls(directory), losses)
    verdict.rest(views)
    return sentence(verdict.sentences, verdict.counts)


def sentence(why: list[str], counts: Counter[str]) -> Result:
    """Return the verdict. A run is valid only if enough requests succeeded."""
    asked = sum(counts[status] for status in ("ok", "fail", "info"))
    if why:
        return Result("invalid", why, counts)
    if counts["ok"] < max(1, ENOUGH * asked):
        return Result("unknown", [f"only {counts['ok']} of {asked} requests succeeded"], counts)
    return Result("valid", [], counts)


class NemesisRun:
    """A run in progress."""

    def __init__(self, plan: Plan, directory: Path, say: Callable[[str], None]) -> None:
        self._plan = plan
        self._directory = directory
        self._say = say
        self._losses: list[Loss] = []
        self._counts: Counter[str] = Counter()
        self._broken: list[str] = []  # violations found outside the history
        self._began_s = 0.0
        self._waits_s = 0.0  # when the next fault began waiting to start

    # --- while faults are active ------------------------------------------------------------------

    def run_faults(self, machines: NemesisProcessRing, events: list[Event]) -> None:
        """Run the clients and the fault schedule."""
        with self._clients(machines):
            self._began_s = time.monotonic()
            machines.calm = False
            waiting, active, late_s = events[::-1], dict[Fault, float](), 0.0
            while self._now_s < self._plan.minutes * 60:
                while waiting and waiting[-1].at_s + late_s <= self._now_s:
                    fault = self._begin(machines, waiting[-1])
                    if fault is not None:
                        active[fault] = self._now_s + waiting[-1].lasts_s
                    elif self._waits_s:
                        break  # later faults wait too
                    # A delayed fault delays all later ones, or they would start together.
                    late_s = max(late_s, self._now_s - waiting.pop().at_s)
                for fault in [fault for fault, end_s in active.items() if end_s <= self._now_s]:
                    del active[fault]
                    fault.end()
                self._watch(machines, list(active))
                time.sleep(TICK_S)
            for fault in active:
                fault.end()

    @property
    def _now_s(self) -> float:
        return time.monotonic() - self._began_s

    def _begin(self, machines: NemesisProcessRing, event: Event) -> Fault | None:
        kind = KINDS[event.kind]
        rng = random.Random(f"{self._plan.seed}/{event.kind}/{event.at_s}")
        fault = kind(machines, self._losses, rng)
        try:
            words = fault.begin()
        except Impossible as error:
            self._waits_s = self._waits_s or self._now_s
            if not isinstance(error, NotYet) or self._now_s > self._waits_s + PATIENCE_S:
                self._waits_s = 0.0
                self._log(f"skipped {event.kind}: {error}")
                self._counts["skipped"] += 1
            return None
        except NodeFailed as error:
            if not machines.may_fail(fault.name):
                self._break(str(error))
            return None
        self._waits_s = 0.0
        self._counts[kind.kind] += 1
        self._log(f"{words}, for {event.lasts_s:g} s")
        return fault

    def _watch(self, machines: NemesisProcessRing, active: list[Fault]) -> None:
        """Restart down nodes that no fault holds. Report exits not caused by a disk fault."""
        down = [name for name in machines.nodes if not machines.process(name).running]
        for name in down:
            code = machines.process(name).exit_code
            if code not in (0, -9) and not machines.may_fail(name):
                self._break(f"{name} exited unexpectedly with code {code}")
                machines.let_fail(name)  # report it only once
        try:
            held = [name for name in down for fault in active if fault.holds(name)]
            machines.start_stopped([name for name in down if name not in held])
        except NodeFailed as error:
            self._break(str(error))

    def _break(self, words: str) -> None:
        self._broken.append(words)
        self._log(words)

    def _log(self, words: str) -> None:
        with open(self._directory / "events.log", "a") as log:
            log.write(f"{time.monotonic_ns() // 1000} {self._now_s:.2f} {words}\n")
        self._say(f"{self._now_s:6.1f} s  {words.splitlines()[0]}")

    @contextmanager
    def _clients(self, machines: NemesisProcessRing) -> Iterator[None]:
        """Run one client process of each kind. They exit when their input is closed."""
        with ExitStack() as stack:
            processes = []
            for source, kind in zip(CLIENTS, KINDS_OF_CLIENTS, strict=True):
                load = Load(
                    name=kind,
                    kind=kind,
                    url=machines.url,
                    seed=self._plan.seed,
                    directory=str(self._directory),
                )
                log = stack.enter_context(open(self._directory / f"{kind}.log", "wb"))
                settings_json = msgspec.json.encode(load).decode()
                process = subprocess.Popen(
                    [sys.executable, "-m", "tests.nemesis.load", settings_json],
                    cwd=ROOT,
                    stdin=subprocess.PIPE,
                    stdout=log,
                    stderr=log,
                    process_group=0,
                    env=os.environ | {"NEMESIS_SOURCE": str(source)},
                )
                processes.append(process)
            try:
                yield
            finally:
                for process in processes:
                    assert process.stdin is not None
                    process.stdin.close()
                for kind, process in zip(KINDS_OF_CLIENTS, processes, strict=True):
                    self._await_end(kind, process)

    def _await_end(self, kind: str, process: subprocess.Popen[bytes]) -> None:
        try:
            code = process.wait(READ_S * 2)
        except subprocess.TimeoutExpired:
            process.kill()
            code = process.wait()
        if code != 0:
            said = (self._directory / f"{kind}.log").read_text(errors="replace")[-2_000:]
            self._break(f"the {kind} client process exited with code {code}\n{said}")

    # --- after the faults -------------------------------------------------------------------------

    def settle(self, machines: NemesisProcessRing) -> None:
        """End any remaining faults and wait until all replicas have converged."""
        for name in machines.nodes:
            machines.shim(name)
        if self._plan.read_ms:
            self._counts[BACKGROUND_READS] = machines.background_reads()
        self._watch(machines, [])
        began_s = time.monotonic()
        if machines.change_under_way.ident:
            machines.change_under_way.join(2 * DONE_S)
        if machines.change_failed:
            self._break(f"I10 {machines.change_failed}")
        machines.calm = True
        for name, (old, _) in machines.unread.items():
            if machines.process(name).pid == old:
                machines.kill(name)
                machines.start_stopped([name])
        while (unread := machines.continue_scrub()) and time.monotonic() < began_s + REST_S:
            time.sleep(0.2)
        for name in unread:
            self._break(f"I14 {name} did not finish its scrub")
        while (open_ := machines.unfinished()) and time.monotonic() < began_s + REST_S:
            time.sleep(0.5)
        for text in open_:
            self._break(f"I10 {text}")
        try:
            machines.wait_converged(REST_S)
        except dynamo.DynamoError as error:
            self._break(f"I5 {error}")
        self._log(f"finished waiting for convergence after {time.monotonic() - began_s:.1f} s")

    def read(self, machines: NemesisProcessRing) -> None:
        """Read every key through two nodes, each time from all replicas."""
        self._verdict = HistoryChecker()
        calls = read_calls(self._directory)
        self._verdict.play(calls, self._losses)
        keys = self._verdict.keys
        views = asyncio.run(_views(machines, keys, random.Random(self._plan.seed)))
        (self._directory / "rest.json").write_bytes(msgspec.json.encode(views))
        (self._directory / "losses.json").write_bytes(msgspec.json.encode(self._losses))
        self._verdict.rest(views)
        self._owners = machines.owners()

    def check_disks(self, machines: NemesisProcessRing, ring: Path) -> None:
        """After the ring has stopped, check its logs and that its replicas are identical."""
        self._broken += machines.tracebacks(ring)
        compare(self._verdict.oracle, ring, self._owners)

    def check(self) -> Result:
        why = self._broken + self._verdict.sentences
        result = sentence(why, self._counts + self._verdict.counts)
        if self._plan.read_ms and not why and not result.counts[BACKGROUND_READS]:
            return Result("unknown", ["no node read a row in a thread"], result.counts)
        return result


async def _views(machines: NemesisProcessRing, keys: list[bytes], rng: random.Random) -> list[View]:
    """Read each key through two random nodes."""
    views: list[View] = []
    turns = asyncio.Semaphore(READERS)
    clients = {
        name: machines.async_client(via=name, codec="utf8", timeout=READ_S, r="all")
        for name in machines.nodes
    }

    async def look(key: bytes, node: str) -> None:
        async with turns:
            with_answer = await _shown(clients[node], key)
            views.extend(View(name_of(key), node, shows) for shows in with_answer)

    try:
        async with asyncio.TaskGroup() as group:
            for key in keys:
                for node in rng.sample(list(clients), 2):
                    group.create_task(look(key, node))
    finally:
        for client in clients.values():
            await client.aclose()
    return views


async def _shown(client: Any, key: bytes) -> list[Any]:
    name = name_of(key)
    try:
        if not key.startswith(PREFIX):
            entry = await client.read(name)
            return [[uid_of(value) for value in entry.siblings]]
        merged = client.bucket("merged", codec="auto")
        if name.startswith("hits"):
            return [await merged.counter(name).value]
        return [sorted(await merged.set(name).value)]
    except dynamo.DynamoError:
        return []
