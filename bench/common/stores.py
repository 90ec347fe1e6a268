"""The registry of stores that can be measured, and the launcher for dynamo itself."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from pkgutil import resolve_name
from typing import Protocol

import dynamo
from bench.common.deployed import deployed
from bench.common.monitor import pids_of
from dynamo.bench.engine.drivers import DynamoDriver, Spec
from dynamo.bench.results.summary import Json
from dynamo.embedded.ring import LocalRing

STORES = {
    "dynamo": "bench.common.stores:Dynamo",
    "dynamo-auth": "bench.common.stores:AuthenticatedDynamo",
    "dynamo-lww": "bench.common.stores:LastWriteWinsDynamo",
    "etcd": "bench.peers.etcd:Etcd",
    "redis": "bench.peers.redis:Redis",
    "nats": "bench.peers.nats:Nats",
    "rocksdb": "bench.peers.embedded:Rocks",
    "lmdb": "bench.peers.embedded:Lmdb",
}
DURABILITY = {
    "fsync": "synced to disk",
    "interval": "written, and synced within a second,",
    "memory": "held in memory",
}
SIBLINGS = "siblings are kept"


@dataclass
class RunningStore:
    """A store that has been started."""

    spec: Spec
    guarantee: str  # what an acknowledged write guarantees
    any_replica: Spec = field(default_factory=dict)  # driver options for possibly stale reads
    pids: list[int] = field(default_factory=list)
    ring: LocalRing | None = None
    leader: int = 0  # its index in `pids`


class StoreLauncher(Protocol):
    def missing(self) -> str:
        """Return installation instructions, or "" if the store is installed."""

    def start(
        self, nodes: int, durability: str, options: Json
    ) -> AbstractContextManager[RunningStore]:
        """Run an empty store on loopback."""


def store(name: str) -> StoreLauncher:
    if name not in STORES:
        raise ValueError(f"unknown store {name!r}: use {', '.join(STORES)}")
    return resolve_name(STORES[name])()


class Dynamo:
    """A ring from `dynamo.local`, or with the option `production` from configuration files."""

    secure = False

    def missing(self) -> str:
        return ""

    @contextmanager
    def start(self, nodes: int, durability: str, options: Json) -> Iterator[RunningStore]:
        if self.secure or options.get("production"):
            with deployed(nodes, durability, self.secure) as (url, key, pids):
                timeout = options["timeout_s"]
                spec = DynamoDriver.spec(url=url, key=key, bucket="default", timeout=timeout)
                yield RunningStore(spec, guarantee(nodes, durability, {}), {"r": 1}, pids)
            return
        levels = {name: options[name] for name in ("r", "w") if options.get(name)}
        knobs = options.get("knobs", {})
        client = levels | {"bucket": "default", "timeout": options["timeout_s"]}
        with dynamo.local(nodes=nodes, durability=durability, auth=False, **knobs) as ring:
            spec = DynamoDriver.spec(url=ring.url, **client)
            yield RunningStore(
                spec, guarantee(nodes, durability, knobs | levels), {"r": 1}, pids_of(ring), ring
            )


class AuthenticatedDynamo(Dynamo):
    """A ring whose client and peer connections are authenticated and encrypted with CURVE."""

    secure = True


class LastWriteWinsDynamo(Dynamo):
    """A ring whose bucket overwrites values, as the other stores do, and keeps no siblings."""

    @contextmanager
    def start(self, nodes: int, durability: str, options: Json) -> Iterator[RunningStore]:
        with super().start(nodes, durability, options) as running:
            with dynamo.connect(running.spec["url"], key="", timeout=10) as kv:
                kv.set_properties(conflicts="newest")
            running.guarantee = running.guarantee.replace(SIBLINGS, "the last write wins")
            yield running


def guarantee(nodes: int, durability: str, settings: Json) -> str:
    n = min(nodes, settings.get("n", 3))
    w, r = (settings.get(name) or n // 2 + 1 for name in ("w", "r"))
    return f"{DURABILITY[durability]} on {w} of {n} replicas; reads from {r}; {SIBLINGS}"
