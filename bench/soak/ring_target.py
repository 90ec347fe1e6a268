"""The soak's dynamo ring: three nodes with production defaults."""

from __future__ import annotations

import re
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import dynamo
from bench.common import bulk
from bench.common.monitor import QUERY_TIMEOUT_S, addresses_of, pids_of
from bench.soak import build
from bench.soak.dataset import CACHE, SESSIONS, SMALL
from bench.soak.target import NODES, Comparison, NodeState
from dynamo.admin.transport import AdminTransport
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.summary import Json
from dynamo.bench.target import PRODUCTION
from dynamo.embedded.ring import LocalRing
from dynamo.storage.engines import engine_of

CONVERGE_S = 60.0
STALL_S, POLL_S = 60.0, 1.0  # a rebuild without progress for STALL_S has stalled
LOG_LINES_MAX = 30  # per node
_WARNING = re.compile(r"^\S+ (?:WARNING|ERROR|CRITICAL) .*", re.MULTILINE)


@contextmanager
def start(
    built: Path, partitions: int, durability: str, progress: Progress
) -> Iterator[RingTarget]:
    """Run a ring whose nodes each hold a copy of a build, and are in sync."""
    progress("Starting the ring", 0.0)
    options = PRODUCTION | {"partitions": partitions, "engine": engine_of(built / build.DATA)}
    with dynamo.local(NODES, durability=durability, auth=False, **options) as ring:
        for name in ring.nodes:
            ring.stop(name)
        for name in ring.nodes:
            build.install(built, ring.path / name / "node.toml")
        bulk.start_all(ring)
        bulk.await_trees(ring)
        ring.wait_converged(CONVERGE_S)
        yield RingTarget(ring, f"{NODES} dynamo nodes on {options['engine']}")


class RingClient:
    """Stores bytes. Each call has its own request scope, as in the cache backends."""

    def __init__(self, kv: dynamo.AsyncClient) -> None:
        self._buckets = {name: kv.bucket(name, codec="raw") for name in (SESSIONS, CACHE, SMALL)}

    async def get(self, bucket: str, key: str) -> bytes | None:
        with dynamo.request():
            return await self._buckets[bucket].get(key)

    async def put(self, bucket: str, key: str, value: bytes, ttl_s: float) -> None:
        with dynamo.request():
            await self._buckets[bucket].put(key, value, ttl=ttl_s)

    async def touch(self, bucket: str, key: str, ttl_s: float) -> bool:
        with dynamo.request():
            return await self._buckets[bucket].touch(key, ttl_s)

    async def clear(self, bucket: str) -> int:
        with dynamo.request():
            return await self._buckets[bucket].delete_all()


class RingTarget:
    def __init__(self, ring: LocalRing, about: str) -> None:
        self._ring, self._victim = ring, ring.nodes[-1]
        self._serving = addresses_of(ring)  # a query of the killed node would wait for its timeout
        self.about, self.nodes, self.url = about, ring.nodes, ring.url
        self.folders = [ring.path / name / "data" for name in ring.nodes]
        self.pids = pids_of(ring)

    @asynccontextmanager
    async def connect(self, timeout_s: float) -> AsyncIterator[RingClient]:
        async with dynamo.connect_async(self.url, key="", timeout=timeout_s, wait=CONVERGE_S) as kv:
            yield RingClient(kv)

    def kill(self) -> None:
        self._stop_sampling(self._victim)
        self._ring.kill(self._victim)

    def restart(self) -> None:
        self.start(self._victim)

    def stop(self, name: str) -> None:
        self._stop_sampling(name)
        self._ring.stop(name)

    def start(self, name: str) -> None:
        """Start a node, and return when it serves."""
        bulk.launch(self._ring, name)
        process = self._ring._process(name)
        self.pids = [*self.pids, process.pid]
        process.await_serving()
        self._serving[name] = process.client

    def _stop_sampling(self, name: str) -> None:
        del self._serving[name]
        # Another process can get the same id during a long run.
        self.pids = [pid for pid in self.pids if pid != self._ring._process(name).pid]

    def _statuses(self) -> dict[str, Json]:
        return AdminTransport().status(dict(self._serving), "status", QUERY_TIMEOUT_S)

    def states(self) -> list[NodeState]:
        return [
            NodeState(
                rows=reply["keys"],
                is_current=reply["ready"] and not reply["counting"] and not reply["behind"]["arcs"],
                tombstones=reply["deleted"]["keys"],
                hints=sum(reply["hints"].values()),
            )
            for reply in self._statuses().values()
        ]

    def compare(self, progress: Progress) -> Comparison:
        began = time.monotonic()
        rebuilding = self._await_trees(progress)
        waited_s = round(time.monotonic() - began, 1)
        if rebuilding:
            return Comparison(None, f"the rebuild has stalled: {_trees_left(rebuilding)}", waited_s)
        progress("Comparing the replicas", 1.0)
        try:
            self._ring.wait_converged(CONVERGE_S)
        except dynamo.DynamoError as error:
            if rebuilding := _rebuilding(self._statuses()):
                return Comparison(None, f"{_trees_left(rebuilding)}; {error}", waited_s)
            differ = isinstance(error, dynamo.NotConverged) and error.arcs
            return Comparison(False if differ else None, str(error), waited_s)
        return Comparison(True, "", waited_s)

    def _await_trees(self, progress: Progress) -> dict[str, Json]:
        """Wait for as long as a rebuild advances. Return the nodes whose rebuild has stalled."""
        statuses: dict[str, Json] = {}  # a node that does not respond keeps its last one
        most_left, furthest, advanced_at = 0, None, time.monotonic()
        while True:
            statuses |= self._statuses()
            rebuilding = _rebuilding(statuses)
            left = sum(reply["counting"] for reply in rebuilding.values())
            position = -left, sum(reply["keys"] for reply in rebuilding.values())
            if furthest is None or position > furthest:
                furthest, advanced_at = position, time.monotonic()
            if not left or time.monotonic() - advanced_at >= STALL_S:
                return rebuilding
            most_left = max(most_left, left)
            progress(f"Waiting: {_trees_left(rebuilding)}", 1 - left / most_left)
            time.sleep(POLL_S)

    def diagnostics(self) -> Json:
        replies, details = self._statuses(), {}
        for name in self._ring.nodes:
            log = (self._ring.path / name / "node.log").read_text("utf-8", "replace")
            warnings = _WARNING.findall(log)[-LOG_LINES_MAX:]
            details[name] = {"warnings": warnings, "status": replies.get(name)}
        return details


def _rebuilding(statuses: dict[str, Json]) -> dict[str, Json]:
    """Return the statuses of the nodes that are rebuilding Merkle trees."""
    return {name: reply for name, reply in statuses.items() if reply["counting"]}


def _trees_left(statuses: dict[str, Json]) -> str:
    counts = (f"{name} has {reply['counting']:,}" for name, reply in statuses.items())
    return f"{' and '.join(counts)} Merkle trees left to rebuild"
