"""No call waits for a node that is down if the other nodes can serve it. Times are simulated."""

from __future__ import annotations

import json
from collections.abc import Callable
from itertools import count

import pytest

import dynamo
import dynamo.sim
from dynamo.integrations.cache import Cache
from dynamo.integrations.sessions import WebSession

pytestmark = pytest.mark.thorough

TIMEOUT_S = 20
KEYS = [f"key:{number}" for number in range(24)]
DOWN = "n1"  # the first seed
_numbers = count()


def each_key(call: Callable) -> Callable:
    """Repeat a call on new keys, so that the node that is down is the primary of some."""
    return lambda kv: [call(kv, f"{next(_numbers)}") for _ in range(8)]


def scanned(kv, **options) -> None:
    assert sorted(entry.key for entry in kv.scan("key:", **options)) == sorted(KEYS)


def watched(kv, key) -> None:
    with kv.watch(key) as watch:
        next(watch)
        kv.put(key, 1)
        assert next(watch).value == 1


def group_calls(kv, name) -> None:
    group = kv.group(name)
    group.put_many({"a": 1, "b": 2}).check()
    assert [entry.key for entry in group.range()] == ["a", "b"]
    with group.watch() as watch:
        assert [next(watch).key, next(watch).key] == ["a", "b"]
    assert len(list(group.scan())) == 2
    assert group.delete_all() == 2


def emptied(kv, empty) -> None:
    bucket = kv.bucket(f"b{next(_numbers)}")
    bucket.put_many(dict.fromkeys(KEYS, 1)).check()
    empty(bucket)
    assert not bucket.get_many(KEYS).found


def cleared_cache(bucket) -> None:
    cache = Cache(bucket, "")
    cache.set_many(dict.fromkeys(KEYS, b"page"), 60)
    cache.clear()


def in_session(kv, key) -> None:
    view = kv.with_session(dynamo.Session())
    view.put(key, 1)
    assert view.get(key) == 1
    view.delete(key)
    assert view.get(key) is None


def web_session(kv, _) -> None:
    def opened(key):
        return WebSession(kv.bucket("sessions"), key, json, lambda data: 600)

    first = opened(None)
    first.run(first.create({"user": 1}))
    session = opened(first.key)
    assert session.run(session.load()) == {"user": 1}
    session.run(session.save({"user": 2}))
    session.run(session.rotate({"user": 2}))
    session.run(session.revoke())


def changed_map(kv, key) -> None:
    with kv.map(key) as fields:
        fields.counter("visits").increment()


def batched(kv) -> None:
    with kv.batch() as changes:
        for key in KEYS:
            changes.put(f"batch:{key}", 1)


CALLS = {
    "ping": lambda kv: kv.ping(),
    "get": lambda kv: [kv[key] for key in KEYS[:8]],
    "missing": each_key(lambda kv, key: (kv.read(key), key in kv)),
    "put": each_key(lambda kv, key: (kv.put(key, 1), kv.put(key, 2), kv.delete(key))),
    "conditional": each_key(
        lambda kv, key: (kv.add(key, 1), kv.touch(key, 60), kv.ttl(key), kv.pop(key))
    ),
    "modify": each_key(lambda kv, key: (kv.setdefault(key, 1), kv.modify(key, lambda n: n + 1))),
    "explain": each_key(lambda kv, key: (kv.put(key, 1, explain=True), kv.read(key, explain=True))),
    "counter": each_key(lambda kv, key: (kv.counter(key).increment(), kv.counter(key).value)),
    "set": each_key(lambda kv, key: (kv.set(key).add(1), kv.set(key).discard(1))),
    "register": each_key(lambda kv, key: kv.register(key).set(1)),
    "flag": each_key(lambda kv, key: kv.flag(key).enable()),
    "map": each_key(changed_map),
    "get_many": lambda kv: kv.get_many([f"key:{number}" for number in range(150)]),
    "put_many": lambda kv: kv.put_many({f"many:{key}": 1 for key in KEYS}).check(),
    "delete_many": lambda kv: kv.delete_many([f"many:{key}" for key in KEYS]).check(),
    "batch": batched,
    "scan": scanned,
    "partial scan": lambda kv: scanned(kv, partial=True),
    "delete_all": lambda kv: emptied(kv, lambda bucket: bucket.delete_all()),
    "cache.clear": lambda kv: emptied(kv, cleared_cache),
    "group": each_key(group_calls),
    "watch": each_key(watched),
    "session": each_key(in_session),
    "web session": each_key(web_session),
    "properties": lambda kv: kv.properties(),
    "set_properties": lambda kv: kv.bucket(f"b{next(_numbers)}").set_properties(ttl=60),
}


def seconds(ring, call, kv) -> float:
    began = ring.now
    call(kv)
    return ring.now - began


def fail(ring, fault: str) -> None:
    """Inject a fault, and let the nodes detect it."""
    getattr(ring, fault)([DOWN] if fault == "partition" else DOWN)
    ring.advance(12)


@pytest.mark.parametrize(
    ("nodes", "fault", "via"),
    [  # every pair of values, and with `-m slow` the other combinations
        pytest.param(nodes, fault, via, marks=[pytest.mark.slow] * ((i + j + k) % 2))
        for i, nodes in enumerate([3, 5])
        for j, fault in enumerate(["kill", "pause", "partition"])
        for k, via in enumerate([None, "n2"])
    ],
)
def test_no_call_waits_for_a_node_that_is_down(nodes, fault, via):
    with dynamo.sim.Ring(nodes=nodes, partitions=16, seed=1) as ring:
        kv = ring.client(via=via, timeout=TIMEOUT_S)
        kv.put_many(dict.fromkeys(KEYS, 1)).check()
        healthy = {name: seconds(ring, call, kv) for name, call in CALLS.items()}
        fail(ring, fault)
        slow = {}
        for name, call in CALLS.items():
            # A watch through a node that is not a replica polls, whether or not a node is down.
            limit = 3 * healthy[name] + (4 if via and name == "watch" else 0.05)
            if (took := seconds(ring, call, kv)) > limit:
                slow[name] = took
            took = seconds(ring, call, ring.client(via=via, timeout=TIMEOUT_S))
            if took > limit + 0.15:  # the next seed is asked after 100 ms
                slow[f"{name}, new client"] = took
        assert slow == {}


@pytest.fixture
def ring():
    with dynamo.sim.Ring(nodes=3, partitions=8, seed=1) as ring:
        ring.client(w="all").put_many(dict.fromkeys(KEYS, 1)).check()
        yield ring


@pytest.mark.parametrize("name", ["ping", "put", "get_many", "put_many", "scan", "web session"])
def test_idle_client_does_not_wait_for_a_node_that_was_paused_meanwhile(ring, name):
    clients = [ring.client(timeout=TIMEOUT_S) for _ in range(6)]
    for kv in clients:
        kv.get_many(KEYS)
    fail(ring, "pause")
    assert max(seconds(ring, CALLS[name], kv) for kv in clients) < 2


@pytest.mark.parametrize("via", [None, "n2"])
def test_asyncio_scan_and_delete_all_do_not_wait_for_a_node_that_is_down(ring, via):
    async def empty(_):
        async with ring.async_client(via=via, timeout=TIMEOUT_S) as kv:
            return len([entry async for entry in kv.scan()]), await kv.delete_all()

    ring.kill(DOWN)
    began = ring.now
    assert ring.run_async(empty) == [(len(KEYS), len(KEYS))]
    assert ring.now - began < 0.5


def test_scan_does_not_wait_when_the_client_allows_few_requests_in_flight(ring):
    ring.kill("n3")
    assert seconds(ring, scanned, ring.client(timeout=TIMEOUT_S, max_in_flight=2)) < 1


@pytest.mark.parametrize("via", [None, "n2"])
def test_scan_uses_a_restarted_node_that_the_client_last_saw_down(ring, via):
    kv = ring.client(via=via, timeout=TIMEOUT_S)
    ring.kill(DOWN)
    scan = kv.scan()
    keys = [next(scan).key]
    ring.start(DOWN)
    ring.wait_converged()
    ring.kill("n3")
    assert sorted(keys + [entry.key for entry in scan]) == sorted(KEYS)


def test_scan_waits_for_a_slow_replica_that_it_needs(ring):
    def resume(_):
        ring.advance(1)
        ring.resume("n2")

    ring.kill(DOWN)
    ring.pause("n2")
    keys, _ = ring.run(lambda kv: [entry.key for entry in kv.scan()], resume, timeout=TIMEOUT_S)
    assert sorted(keys) == sorted(KEYS)


def test_set_properties_does_not_wait_for_a_node_across_a_network_partition(ring):
    kv = ring.client(timeout=TIMEOUT_S)
    ring.partition([DOWN])
    assert seconds(ring, lambda kv: kv.set_properties(ttl=30), kv) < 10  # until it is detected
    assert seconds(ring, lambda kv: kv.set_properties(ttl=60), kv) < 0.2
