"""Keys that are written, expire and are purged over and over use a constant amount of memory."""

from __future__ import annotations

import gc
import sys
from types import FunctionType, ModuleType

import pytest

import dynamo
import dynamo.sim
from dynamo.core.base.spaces import META, OBJECTS
from dynamo.core.values.context import peek
from dynamo.sim.runs.application_ring import LoggingCaller
from tests.support.repetitions import slow_after

pytestmark = pytest.mark.thorough

TTL = 0.05
# Short deadlines bring each purge forward, to about half a second after the expiry.
SETTINGS = {"partitions": 2, "timeout_ms_max": 60, "background_timeout_ms": 60, "probe_ms": 1_000}


def size_of(*roots, without):
    """The bytes that are reachable from `roots` without passing an instance of `without`."""
    seen, pending, size = set(), list(roots), 0
    while pending:
        item = pending.pop()
        if id(item) not in seen and not isinstance(
            item, (type, ModuleType, FunctionType, *without)
        ):
            seen.add(id(item))
            size += sys.getsizeof(item)
            pending += gc.get_referents(item)
    return size


class Application:
    """Ten ways to write a key that will be purged. Each round is ten cycles."""

    def __init__(self, ring):
        self.kv, self.pinned = ring.client(), ring.client(via="n2")
        self.newest = self.kv.bucket("newest")
        self.newest.set_properties(conflicts="newest")
        self.session = dynamo.Session()
        self.token = dynamo.Session().to_token()
        self.watch = self.kv.watch("put")
        self.context = None

    def write(self):
        kv, mine = self.kv, self.kv.with_session(self.session)
        contexts = [
            kv.put("put", 1, ttl=TTL).context,
            self.newest.put("newest", 1, ttl=TTL).context,
            self.pinned.group("g").put("grouped", 1, ttl=TTL).context,
            kv.delete("deleted", context=kv.put("deleted", 1).context).context,
            mine.put("session", 1, ttl=TTL).context,
        ]
        self.context = kv.put("explicit", 1, context=self.context, ttl=TTL).context
        kv.modify("modified", lambda count: count + 1, default=0, ttl=TTL)
        kv.set("set", ttl=TTL).add(1)
        mine.counter("counter", ttl=TTL).increment()
        session = dynamo.Session.from_token(self.token)
        resumed = self.pinned.with_session(session)
        assert resumed.get("token") is None
        resumed.put("token", 1, ttl=TTL)
        self.token = session.to_token()
        self.watch.poll(0)
        return [*contexts, self.context]


def soak(rounds):
    """Return the sizes after a fifth of the rounds, and at the end."""
    with dynamo.sim.Ring(nodes=3, **SETTINGS) as ring:
        ring.world.logging = ring.world.tracing = False
        hosts, application, samples = ring.world.hosts.values(), Application(ring), []
        for number in range(1, rounds + 1):
            contexts = application.write()
            if number in (rounds // 5, rounds):
                rows = [row for host in hosts for _, row in host.disk.scan(OBJECTS)]
                clients = (
                    application,
                    application.kv._driver.engine,
                    application.pinned._driver.engine,
                )
                simulator = (
                    type(ring),
                    type(ring.world),
                    LoggingCaller,
                    type(next(iter(hosts)).disk),
                )
                samples.append(
                    {
                        "actors": max(len(peek(bytes(context))) for context in contexts),
                        "longest row": max(map(len, rows)),
                        "metadata rows": sum(1 for x in hosts for _ in x.disk.scan(META)),
                        "tokens": len(application.token + application.session.to_token()),
                        "nodes": size_of(*(host.node for host in hosts), without=simulator),
                        "clients": size_of(*clients, without=simulator),
                    }
                )
            ring.advance(TTL)
            ring.wait(lambda: not any(host.node.replica.keys for host in hosts))
        return samples


def test_concurrent_writers_with_old_contexts_reuse_their_actors():
    with dynamo.sim.Ring(nodes=3, **SETTINGS | {"timeout_ms_max": 300}) as ring:
        clients, actors = [ring.client() for _ in range(20)], []
        for kv in clients:
            kv.read("k")  # each put now replaces only that client's own value
        for _ in range(12):
            ring.run(*[lambda _, kv=kv: kv.put("k", 1, ttl=0.5) for kv in clients])
            actors.append(set(peek(bytes(ring.client().read("k").context))))
            ring.wait(lambda: not any(x.node.replica.keys for x in ring.world.hosts.values()))
        assert actors[-1] == actors[0]


@pytest.mark.parametrize("cycles", slow_after(1, [500, 3_000, 10_000]))
def test_rows_contexts_and_memory_stay_flat(cycles):
    early, late = soak(cycles // 10)
    assert late["actors"] == 1
    assert late["metadata rows"] == early["metadata rows"]
    # Counters take one or two more bytes as they grow.
    grown = {what: (early[what], size) for what, size in late.items() if size > 1.1 * early[what]}
    assert not grown
