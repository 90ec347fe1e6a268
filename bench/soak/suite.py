"""`soak`: web sessions and cache entries at a fixed rate, on a large store.

    0%   10%        25%                      50%             75%             100%
    |     | outage   | the node catches up    | third quarter | last quarter  |

A small bucket is filled and cleared throughout. `checks` evaluates the result.

With `maintenance`, the outage is earlier and shorter. As soon as the ring is healthy again, a
rolling restart and a backup follow, so that the second half of the run is undisturbed.
"""

from __future__ import annotations

import asyncio
import math
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from bench.common import machine
from bench.faults.traffic import BackgroundLoad
from bench.peers.servers import PeerFailed
from bench.soak import build, checks, maintenance, redis_target, ring_target
from bench.soak.dataset import SMALL, Sessions, key_of, value_of
from bench.soak.mix import Mix, WrongValue
from bench.soak.ring_target import RingTarget
from bench.soak.target import NODES, SoakClient, SoakTarget
from dynamo import DynamoError
from dynamo.bench.engine.loops import OPS_MAX, for_each, run_interruptible
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.report import Report, compose
from dynamo.bench.results.summary import Json

KILL_AT, RESTART_AT = 0.10, 0.25  # shares of the run
MAINTENANCE_SCALE = 1 / 3  # of those two, to leave time for the maintenance
SAMPLES_MAX, SAMPLE_S_MIN = 360, 1.0
CLEARS, QUIET_CLEARS = 32, 7  # during the load, and after it
SMALL_KEYS, SMALL_BYTES, SMALL_TTL_S = 100, 100, 3_600
SMALL_IN_FLIGHT = 2  # a burst of puts would dominate the latency of the other calls
BASELINE_S = 3.0  # how long the background's CPU time is measured before a clear


@dataclass(frozen=True)
class Config:
    store: str = "dynamo"
    keys: int = 500_000
    size: int = 200
    seconds: float = 1_800.0
    rate: float = 300.0
    lifetime_s: float = 14 * 86_400.0
    cache_size: int = 4_000
    cache_ttl_s: float = 30.0
    engine: str = "auto"
    durability: str = "fsync"
    partitions: int = 1024
    timeout_s: float = 1.0
    build: str = ""
    build_only: bool = False
    maintenance: bool = False


def run(config: Config, progress: Progress) -> Json:
    _validate(config)
    began = time.monotonic()
    sessions = Sessions(config.keys, config.size, config.lifetime_s, int(time.time() * 1000))
    stored = f"{config.keys:,} web sessions of {config.size:,} B"
    if config.build_only:
        build.ensure(Path(config.build), sessions, config.engine, config.partitions, progress)
        return document("soak", config, about=stored, prepared_s=round(time.monotonic() - began))
    with _started(config, sessions, progress) as (target, sessions):
        prepared_s = round(time.monotonic() - began)
        measured = run_interruptible(_measure(config, target, sessions, progress))
        comparison = target.compare(progress)
        measured |= {"converged": bool(comparison.is_equal), "comparison": comparison._asdict()}
        measured["diagnostics"] = target.diagnostics()
    about = f"{target.about}, {config.durability}; {stored}, cache entries of "
    about += f"{config.cache_size:,} B; {config.rate:,g} calls/s for {config.seconds:,g} s"
    result = document("soak", config, about=about, prepared_s=prepared_s, **measured)
    is_good = all(good is not False for good, _ in checks.verdicts(result))
    return result | {"good": is_good, "costs": checks.costs(result)}


def _validate(config: Config) -> None:
    if config.build_only and not config.build:
        raise ValueError("--build-only needs --build FOLDER")
    if config.build and config.store != "dynamo":
        raise ValueError("--build is only for dynamo: Redis is filled at the start of each run")
    if config.maintenance and config.store != "dynamo":
        raise ValueError("--maintenance is only for dynamo")
    if config.rate * config.seconds > 0.99 * OPS_MAX:
        raise ValueError(f"a run must have fewer than {OPS_MAX:,} calls: lower --rate or --seconds")
    if config.lifetime_s < 2 * config.seconds:
        raise ValueError("--lifetime must be at least twice --seconds")


@contextmanager
def _started(
    config: Config, sessions: Sessions, progress: Progress
) -> Iterator[tuple[SoakTarget, Sessions]]:
    """Run the filled store, and yield it with its web sessions, which may be of an older build."""
    if config.store == "redis":
        with redis_target.start(sessions, config.durability, progress) as servers:
            yield servers, sessions
        return
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # it adds 0.3 s of CPU to every node start
    with tempfile.TemporaryDirectory(prefix="bench-soak-") as temporary:
        folder = Path(config.build or temporary)
        sessions = build.ensure(folder, sessions, config.engine, config.partitions, progress)
        with ring_target.start(folder, config.partitions, config.durability, progress) as ring:
            yield ring, sessions


async def _measure(
    config: Config, target: SoakTarget, sessions: Sessions, progress: Progress
) -> Json:
    async with target.connect(config.timeout_s) as client:
        mix = Mix(client, sessions, config.rate, config.cache_size, config.cache_ttl_s)
        return await Soak(config, target, client, mix).run(progress)


class Soak:
    """One run: the load, the outage, the clears and the samples."""

    def __init__(self, config: Config, target: SoakTarget, client: SoakClient, mix: Mix) -> None:
        self._config, self._target, self._client, self._mix = config, target, client, mix
        self._load = BackgroundLoad(mix.call, config.timeout_s)
        self._intervals = min(SAMPLES_MAX, int(config.seconds / SAMPLE_S_MIN))
        self._last_totals: dict[int, machine.ProcessTotals] = {}
        self._samples: list[Json] = []
        self._clears: list[Json] = []
        self._quiet_clears: list[Json] = []
        self._outage: Json = {}
        self._maintenance: list[Json] = []

    async def run(self, progress: Progress) -> Json:
        load, seconds = self._load, self._config.seconds
        async with load.running(self._config.rate):
            load.began = self._mix.failures.began = time.monotonic()
            before = machine.Usage.now()
            await asyncio.gather(self._sample(progress), self._disturb(), self._clear_often())
            used = machine.Usage.now().since(before)
        progress("Clearing the small bucket without other calls", 1.0)
        for _ in range(min(QUIET_CLEARS, math.ceil(seconds / 10))):
            await self._record_clear(self._quiet_clears)
        return {
            "calls": load.between(0, seconds)[0],
            "last_quarter": load.between(0.75 * seconds, seconds)[0],
            "series": load.between(0, seconds, self._intervals),
            "errors": dict(self._mix.failures.counts),
            "examples": self._mix.failures.examples,
            "expiries_per_s": round(self._mix.expiries_per_s, 1),
            "client_cores": round(used.client / used.wall, 2),
            "outage": self._outage,
            "maintenance": [
                task | {"calls": load.between(task["began_s"], task["ended_s"])[0]}
                for task in self._maintenance
            ],
            "marks": load.marks,
            "clears": self._clears,
            "quiet_clears": self._quiet_clears,
            "samples": self._samples,
        }

    @property
    def _elapsed_s(self) -> float:
        return time.monotonic() - self._load.began

    async def _until(self, share: float) -> None:
        await asyncio.sleep(share * self._config.seconds - self._elapsed_s)

    def _totals(self) -> machine.ProcessTotals:
        """Return the sum over all nodes. One that has exited counts as it was last seen."""
        for pid in self._target.pids:
            if totals := machine.totals(pid):
                self._last_totals[pid] = totals
        return machine.ProcessTotals(*map(sum, zip(*self._last_totals.values(), strict=True)))

    async def _sample(self, progress: Progress) -> None:
        before, before_s = self._totals(), 0.0
        for number in range(1, self._intervals + 1):
            is_late = self._elapsed_s > number / self._intervals * self._config.seconds
            if is_late and self._samples:
                continue  # a node was slow to respond
            await self._until(number / self._intervals)
            totals, at_s = self._totals(), self._elapsed_s
            length_s, written = at_s - before_s, totals.written_bytes - before.written_bytes
            sample = {
                "at_s": round(at_s, 2),
                "length_s": round(length_s, 3),
                "cores": round((totals.cpu_s - before.cpu_s) / length_s, 4),
                "written_mb_s": round(written / 1e6 / length_s, 4),
            }
            before, before_s = totals, at_s
            self._samples.append(sample | await asyncio.to_thread(_state_of, self._target))
            is_waiting = "start_s" in self._outage and "caught_up_s" not in self._outage
            if is_waiting and self._samples[-1]["current"] == NODES:
                self._outage["caught_up_s"] = self._load.mark("caught up")
            failures = ", with failed calls" if self._mix.failures.counts else ""
            progress(f"Running{failures}", at_s / self._config.seconds)

    async def _disturb(self) -> None:
        if not self._config.maintenance:
            await self._fail_node(KILL_AT, RESTART_AT)
            return
        await self._fail_node(KILL_AT * MAINTENANCE_SCALE, RESTART_AT * MAINTENANCE_SCALE)
        while "caught_up_s" not in self._outage and self._elapsed_s < self._config.seconds:
            await asyncio.sleep(SAMPLE_S_MIN)
        await self._maintain("rolling restart", maintenance.restart_in_turn)
        await self._maintain("backup", maintenance.back_up)

    async def _maintain(self, name: str, task: Callable[[RingTarget], None]) -> None:
        assert isinstance(self._target, RingTarget)
        try:
            await asyncio.to_thread(maintenance.await_health, self._target)
            began_s = self._load.mark(name)
            await asyncio.to_thread(task, self._target)
        except Exception as error:  # as in `Mix.call`
            self._mix.failures.add(name, error)
            return
        ended_s = round(self._elapsed_s, 2)
        self._maintenance.append({"what": name, "began_s": began_s, "ended_s": ended_s})

    async def _fail_node(self, kill_at: float, restart_at: float) -> None:
        await self._until(kill_at)
        self._totals()
        self._outage["killed_s"] = self._load.mark("killed")
        await asyncio.to_thread(self._target.kill)
        await self._until(restart_at)
        self._outage["restarted_s"] = restarted_s = self._load.mark("restarted")
        try:
            await asyncio.to_thread(self._target.restart)
        except (DynamoError, PeerFailed) as error:
            self._mix.failures.add("restart", error)
            return
        self._outage["start_s"] = round(self._elapsed_s - restarted_s, 2)

    async def _clear_often(self) -> None:
        """Fill and clear the small bucket at regular times, skipping those that have passed."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self._config.seconds):
                for number in range(CLEARS):
                    if self._elapsed_s < (share := (number + 0.5) / CLEARS) * self._config.seconds:
                        await self._until(share)
                        await self._record_clear(self._clears)

    async def _record_clear(self, clears: list[Json]) -> None:
        try:
            clears.append(await self._fill_and_clear())
        except Exception as error:  # as in `Mix.call`
            self._mix.failures.add("clear", error)

    async def _fill_and_clear(self) -> Json:
        """Return the CPU time of a clear in the nodes' main threads, net of the other calls."""
        client, value = self._client, value_of(0, 0, SMALL_BYTES)
        keys = map(key_of, range(SMALL_KEYS))
        await for_each(
            keys, lambda key: client.put(SMALL, key, value, SMALL_TTL_S), 1, SMALL_IN_FLIGHT
        )
        filled_s, filled = self._elapsed_s, self._totals().main_thread_s
        await asyncio.sleep(min(BASELINE_S, self._config.seconds / CLEARS / 2))
        began_s, began = self._elapsed_s, self._totals().main_thread_s
        count = await client.clear(SMALL)
        took_s, used_s = self._elapsed_s - began_s, self._totals().main_thread_s - began
        if count != SMALL_KEYS:
            raise WrongValue(f"{count} keys were deleted instead of {SMALL_KEYS}")
        background_s = (began - filled) / (began_s - filled_s) * took_s
        return {
            "at_s": round(began_s, 2),
            "took_ms": round(took_s * 1000, 1),
            "cpu_ms": round((used_s - background_s) * 1000, 2),
            "background_ms": round(background_s * 1000, 2),
        }


def _state_of(target: SoakTarget) -> Json:
    states = target.states()
    return {
        "memory_mb": max(machine.memory_mb(target.pids), default=0.0),
        "descriptors": max(map(machine.descriptors, target.pids), default=0),
        "disk_mb": round(max(map(_bytes_in, target.folders)) / 1e6, 1),
        "rows": max((state.rows for state in states), default=0),
        "tombstones": sum(state.tombstones for state in states),
        "hints": sum(state.hints for state in states),
        "current": sum(state.is_current for state in states),
    }


def _bytes_in(folder: Path) -> int:
    """Count each file once, because a backup's snapshot consists of hard links."""
    sizes = {}
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(FileNotFoundError):  # a compaction has deleted it
                status = Path(parent, name).stat()
                sizes[status.st_ino] = status.st_size
    return sum(sizes.values())


def report(result: Json) -> Report:
    if result["config"]["build_only"]:
        text = f"The store in {result['config']['build']} is ready after {result['prepared_s']} s."
        return compose(result, [(True, text)], [])
    return checks.report(result)
