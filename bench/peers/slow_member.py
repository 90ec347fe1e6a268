"""`slow-member`: latency over time in dynamo, etcd and NATS while one member of three is slow.

The slow member is either the leader, to which the client is connected, or a follower. In dynamo,
the primary takes the place of the leader. Half of the operations are reads, in an open loop.

The fault "majority down" instead stops both other members, and dynamo uses `always_available`.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import ExitStack
from dataclasses import dataclass

from bench.common.machine import Usage
from bench.common.monitor import owners_of
from bench.common.stores import RunningStore, store
from bench.faults.impairments import OF_A_PROCESS, paused
from bench.faults.traffic import Traffic
from dynamo.bench.engine.drivers import StoreDriver, connected
from dynamo.bench.engine.loops import run_interruptible
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.report import Report, Table, compose, digits, others_busy
from dynamo.bench.results.summary import Json
from dynamo.bench.target import PRODUCTION

KEYS, SIZE, DETECTION_S = 1_000, 100, 5.0
ROLES = ("leader", "follower")
MAJORITY_DOWN, FOLLOWERS = "majority down", "both followers"


@dataclass(frozen=True)
class Config:
    stores: tuple[str, ...] = ("dynamo", "etcd", "nats")
    fault: str = "slow disk"
    rate: float = 200.0
    seconds: float = 15.0
    timeout_s: float = 1.0


def _members(running: RunningStore, role: str) -> list[int]:
    """Return the process ids of the members with a role."""
    leader = running.leader
    if (ring := running.ring) is not None:
        leader = ring.nodes.index(owners_of(ring)[0][0])
    offsets = (1, 2) if role == FOLLOWERS else (ROLES.index(role),)
    return [running.pids[(leader + offset) % len(running.pids)] for offset in offsets]


async def _scenario(driver: StoreDriver, pids: list[int], config: Config) -> Json:
    traffic = Traffic(driver.read, driver.update, KEYS, SIZE, config.timeout_s, Exception)
    async with traffic.running(config.rate):
        await asyncio.sleep(config.seconds / 3)
        began_s = traffic.mark("slow")
        with ExitStack() as faults:
            for pid in pids:
                faults.enter_context(OF_A_PROCESS.get(config.fault, paused)(pid))
            await asyncio.sleep(DETECTION_S + config.seconds * 2 / 3)
            ended_s = time.monotonic() - traffic.began
            await asyncio.sleep(config.timeout_s)  # or the recovery would save the last calls
        traffic.mark("recovered")
        await asyncio.sleep(config.seconds * 2 / 3)
    return {
        "healthy": traffic.between(min(1.0, began_s / 2), began_s)[0],
        "faulty": traffic.between(began_s + DETECTION_S, ended_s)[0],
        "marks": traffic.marks,
        "series": traffic.series()[:-1],
    }


async def _measure(running: RunningStore, pids: list[int], config: Config) -> Json:
    spec = running.spec
    if running.ring is not None and config.fault == MAJORITY_DOWN:
        spec = spec | {"always_available": True}
    before = Usage.now()
    async with connected(spec) as driver:
        measured = await _scenario(driver, pids, config)
    return measured | {"cpu": {"others_busy": Usage.now().since(before).others_busy}}


def run(config: Config, progress: Progress) -> Json:
    missing = {name: why for name in config.stores if (why := store(name).missing())}
    roles = (FOLLOWERS,) if config.fault == MAJORITY_DOWN else ROLES
    cells = [(name, role) for name in config.stores if name not in missing for role in roles]
    options, rows = {"timeout_s": config.timeout_s, "knobs": PRODUCTION}, []
    for name, role in cells:
        progress(f"{name}, slow {role}", len(rows) / len(cells))
        with store(name).start(3, "fsync", options) as running:
            time.sleep(1)
            measured = run_interruptible(_measure(running, _members(running, role), config))
        rows.append({"store": name, "role": role, **measured})
    about = f"3 members, {config.fault}, {config.rate:g} ops/s; the columns for the fault "
    about += f"begin {DETECTION_S:g} s after it"
    return document("slow-member", config, about=about, rows=rows, missing=missing)


def report(result: Json) -> Report:
    rows = [
        [
            row["store"],
            row["role"],
            f"{row['faulty']['failed']:,} of {row['faulty']['failed'] + row['faulty']['ok']:,}",
            *(digits(row[phase]["p99_ms"]) for phase in ("healthy", "faulty")),
            f"{row['cpu']['others_busy']:.2f}" if "cpu" in row else "",
        ]
        for row in result["rows"]
    ]
    names = ["store", "slow member", "failed", "p99 before", "p99 during", "cores of others"]
    skipped = [(None, f"{name} is {why}.") for name, why in result["missing"].items()]
    return compose(result, [*skipped, *others_busy(result["rows"])], [Table(names, rows, 2)])
