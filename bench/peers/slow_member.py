"""`slow-member`: latency over time in dynamo, etcd and NATS while one member of three is slow.

The slow member is either the leader, to which the client is connected, or a follower. In dynamo,
the primary takes the place of the leader. Half of the operations are reads, in an open loop.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass

from bench.common.monitor import owners_of
from bench.common.stores import RunningStore, store
from bench.faults.impairments import OF_A_PROCESS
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


@dataclass(frozen=True)
class Config:
    stores: tuple[str, ...] = ("dynamo", "etcd", "nats")
    fault: str = "slow disk"
    rate: float = 200.0
    seconds: float = 15.0
    timeout_s: float = 1.0


def _member(running: RunningStore, role: str) -> int:
    """Return the process id of the leader, or of a follower."""
    leader = running.leader
    if (ring := running.ring) is not None:
        leader = ring.nodes.index(owners_of(ring)[0][0])
    return running.pids[(leader + ROLES.index(role)) % len(running.pids)]


async def _scenario(driver: StoreDriver, pid: int, config: Config) -> Json:
    traffic = Traffic(driver.read, driver.update, KEYS, SIZE, config.timeout_s, Exception)
    async with traffic.running(config.rate):
        await asyncio.sleep(config.seconds / 3)
        began_s = traffic.mark("slow")
        with OF_A_PROCESS[config.fault](pid):
            await asyncio.sleep(DETECTION_S + config.seconds * 2 / 3)
        ended_s = traffic.mark("recovered")
        await asyncio.sleep(config.seconds * 2 / 3)
    return {
        "healthy": traffic.between(min(1.0, began_s / 2), began_s)[0],
        "faulty": traffic.between(began_s + DETECTION_S, ended_s)[0],
        "marks": traffic.marks,
        "series": traffic.series()[:-1],
    }


async def _measure(running: RunningStore, pid: int, config: Config) -> Json:
    async with connected(running.spec) as driver:
        return await _scenario(driver, pid, config)


def run(config: Config, progress: Progress) -> Json:
    missing = {name: why for name in config.stores if (why := store(name).missing())}
    cells = [(name, role) for name in config.stores if name not in missing for role in ROLES]
    options, rows = {"timeout_s": config.timeout_s, "knobs": PRODUCTION}, []
    for name, role in cells:
        progress(f"{name}, slow {role}", len(rows) / len(cells))
        with store(name).start(3, "fsync", options) as running:
            time.sleep(1)
            measured = run_interruptible(_measure(running, _member(running, role), config))
        rows.append({"store": name, "role": role, **measured})
    about = f"3 members, {config.fault} on one, {config.rate:g} ops/s; the columns for the fault "
    about += f"begin {DETECTION_S:g} s after it"
    return document("slow-member", config, about=about, rows=rows, missing=missing)


def report(result: Json) -> Report:
    rows = [
        [
            row["store"],
            row["role"],
            f"{row['faulty']['failed']:,} of {row['faulty']['failed'] + row['faulty']['ok']:,}",
            *(digits(row[phase]["p99_ms"]) for phase in ("healthy", "faulty")),
        ]
        for row in result["rows"]
    ]
    table = Table(["store", "slow member", "failed", "p99 before", "p99 during"], rows, 2)
    skipped = [(None, f"{name} is {why}.") for name, why in result["missing"].items()]
    return compose(result, [*skipped, *others_busy([result])], [table])
