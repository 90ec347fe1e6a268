"""Runs histories of three calls on one key: before, during and just after an outage of its primary.

Each history has a key of its own. The primary receives no hint or repair until all calls have
returned, as if it had a long backlog.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import product
from typing import Any, NamedTuple

import dynamo
from dynamo.core.base import messages as m
from dynamo.core.base.config import Config
from dynamo.core.hints.hint_delivery import OF_HINTS
from dynamo.sim import Ring
from dynamo.sim.runs.application_ring import SETTINGS

SHORT, LONG = 1_000, 5_000  # TTLs in seconds, which differ by far more than a run takes
DEFAULTS = {name: getattr(Config(), name) for name in SETTINGS} | {"partitions": 1}
HINT_WINDOW_MS = 15_000

History = tuple[str, str, str, str]  # a bucket, and the names of three of its calls


async def _fill(handle, n):
    async with handle as fields:
        fields.set("tags").add(n)
        fields.map("inner").counter("total").increment(10**n)


async def _untag(kv, key, n):
    async with kv.map(key) as fields:
        fields.set("tags").discard(0)


async def _replace(kv, key, n):
    await kv.put(key, n, context=(await kv.read(key)).context)


async def _put_if_match(kv, key, n):
    await kv.put(key, n, if_match=await kv.read(key))


async def _delete_if_match(kv, key, n):
    await kv.delete(key, if_match=await kv.read(key))


async def _read_and_delete(kv, key, n):
    await kv.delete(key, context=(await kv.read(key)).context)


def _with_ttls(call):
    return {
        "write": lambda kv, key, n: call(kv, key, n, None),
        "write short": lambda kv, key, n: call(kv, key, n, SHORT),
        "write long": lambda kv, key, n: call(kv, key, n, LONG),
    }


_ANY_TYPE = {
    "nothing": lambda kv, key, n: asyncio.sleep(0),
    "delete": lambda kv, key, n: kv.delete(key),
    "read and delete": _read_and_delete,
    "pop": lambda kv, key, n: kv.pop(key, None),
    "touch": lambda kv, key, n: kv.touch(key, SHORT),
    "persist": lambda kv, key, n: kv.touch(key, None),
}
_PLAIN = _with_ttls(lambda kv, key, n, ttl: kv.put(key, n, ttl=ttl)) | {
    "put_many": lambda kv, key, n: kv.put_many({key: n}, raise_on_error=True),
    "delete_many": lambda kv, key, n: kv.delete_many([key], raise_on_error=True),
    "replace": _replace,
    "put if match": _put_if_match,
    "delete if match": _delete_if_match,
    "add": lambda kv, key, n: kv.add(key, n, SHORT),
    "setdefault": lambda kv, key, n: kv.setdefault(key, n),
    "modify": lambda kv, key, n: kv.modify(key, lambda x: x + 10**n, 0),
}
_BY_TYPE = {
    "plain": _PLAIN,
    "newest": _PLAIN,
    "set": _with_ttls(lambda kv, key, n, ttl: kv.set(key, ttl=ttl).add(n))
    | {"discard": lambda kv, key, n: kv.set(key).discard(0)},
    "counter": _with_ttls(lambda kv, key, n, ttl: kv.counter(key, ttl=ttl).increment(10**n))
    | {"decrement": lambda kv, key, n: kv.counter(key).decrement(3)},
    "register": _with_ttls(lambda kv, key, n, ttl: kv.register(key, ttl=ttl).set(n)),
    "flag": _with_ttls(lambda kv, key, n, ttl: kv.flag(key, ttl=ttl).enable())
    | {"disable": lambda kv, key, n: kv.flag(key).disable()},
    "map": _with_ttls(lambda kv, key, n, ttl: _fill(kv.map(key, ttl=ttl), n)) | {"discard": _untag},
    "mixed": {
        "write value": lambda kv, key, n: kv.put(key, n),
        "write set": lambda kv, key, n: kv.set(key).add(n, "other"),
        "write counter": lambda kv, key, n: kv.counter(key).increment(10**n),
        "discard": lambda kv, key, n: kv.set(key).discard(0),
    },
}
CALLS = {bucket: calls | _ANY_TYPE for bucket, calls in _BY_TYPE.items()}


def histories(*buckets: str) -> list[History]:
    """Return the histories of these buckets. The first call creates the key, if there is one."""
    return [
        (bucket, *names)
        for bucket in buckets
        for names in product(CALLS[bucket], repeat=3)
        if names[0].startswith(("write", "nothing")) and names[0] != "write long"
    ]


class Outage(NamedTuple):
    """How an outage of a node begins and ends. The calls follow at once."""

    begin: Callable[[Ring, str], Any]
    end: Callable[[Ring, str], Any]


def _start(ring: Ring, name: str) -> None:
    ring.start(name)
    ring.advance(6)  # clients have reconnected, and the failback has ended


def _resume(ring: Ring, name: str) -> None:
    ring.advance(12)  # the messages in its queue have expired
    ring.resume(name)
    ring.advance(2)


def pass_only_lookups(ring: Ring, name: str) -> Callable[[], None]:
    """Cut a node off from its peers, except for its lookups, so that it still stores updates."""
    transmit, lookups = ring.world._transmit, m.AskId | m.LookupBatch

    def filtered(source, boot, sent_ms, target, messages, again):
        if {source, target} <= {*ring.nodes} and name in (source, target):
            kinds = lookups if source == name else m.IdIs | m.SameRows
            messages = [x for x in messages if isinstance(x, kinds)]
        if messages:
            transmit(source, boot, sent_ms, target, messages, again)

    ring.world._transmit = filtered
    ring.reconnect = lambda: setattr(ring.world, "_transmit", transmit)
    return ring.reconnect


def _reconnect(ring: Ring, name: str) -> None:
    ring.reconnect()
    ring.advance(2)


def _heal(ring: Ring, name: str) -> None:
    ring.heal()
    ring.advance(2)


def _isolate_until_down(ring: Ring, name: str) -> None:
    ring.partition(name)
    ring.advance(10)


def _outlast_hint_window(ring: Ring, name: str) -> None:
    ring.stop(name)
    for n in range(3):  # a node refuses hints once its first one is too old
        ring.client().bucket("first").put(str(n), n)
        ring.advance(HINT_WINDOW_MS / 1000 + 1)


def _start_without_hints(ring: Ring, name: str) -> None:
    _start(ring, name)
    nodes = [host.node for host in ring.world.hosts.values()]
    assert any(node.stats["hints_refused"] for node in nodes)
    assert all(node.hints.empty for node in nodes)


HEALTHY = Outage(lambda ring, name: None, lambda ring, name: None)
OUTAGES = {
    "stop": Outage(Ring.stop, _start),
    "kill": Outage(Ring.kill, _start),
    "pause": Outage(Ring.pause, _resume),
    "empty disk": Outage(Ring.wipe, _start),
    "long outage": Outage(_outlast_hint_window, _start_without_hints),
    "long isolation": Outage(_isolate_until_down, _heal),
    "blip": Outage(Ring.partition, lambda ring, name: ring.heal()),
    # In these two, the primary stores the first attempt of a call that its client then resends.
    "short isolation": Outage(pass_only_lookups, _reconnect),
    "lasting isolation": Outage(pass_only_lookups, lambda ring, name: ring.advance(10)),
}


class Result(NamedTuple):
    """The errors of a history's calls, and its key's values before and after each TTL."""

    errors: list[str]
    values: list[list[Any]]


def _is_repair(message: m.Message) -> bool:
    if type(message) is m.Replicate:
        return bool(message.req & OF_HINTS) and not message.key.startswith(b"\5first")
    return type(message) in (m.Parents, m.Keys)


def delay_repairs(ring: Ring) -> Callable[[], None]:
    """Drop hint deliveries and anti-entropy walks until the returned function is called."""
    transmit = ring.world._transmit

    def filtered(source, boot, sent_ms, target, messages, again):
        if others := [x for x in messages if not _is_repair(x)]:
            transmit(source, boot, sent_ms, target, others, again)

    ring.world._transmit = filtered
    return lambda: delattr(ring.world, "_transmit")


def run(
    chosen: list[History], outage: Outage, nodes: int, has_new_clients: bool
) -> dict[History, Result]:
    """Run the histories on one ring. Without new clients, each stays in one task of one client."""
    results = {history: Result([], []) for history in chosen}
    with Ring(nodes, **DEFAULTS, hint_window_ms=HINT_WINDOW_MS) as ring:
        ring.world.tracing = ring.world.logging = False
        ring.client().bucket("newest").set_properties(conflicts="newest")
        ring.advance(3)
        resume_repairs = delay_repairs(ring)
        ring.run_async(lambda kv: _make_calls(ring, kv, results, outage, has_new_clients))
        resume_repairs()
        ring.heal()
        ring.wait_converged(120)
        for seconds in (0, 2 * SHORT, 2 * LONG):
            for host in ring.world.hosts.values():
                host.set_wall(host.wall_ms + seconds * 1000)
            ring.advance(3)
            ring.run_async(lambda kv: _read_all(kv, results))
    return results


async def _make_calls(ring, kv, results, outage, has_new_clients) -> None:
    primary = ring.world.table.owners(0)[0]
    barrier = asyncio.Barrier(len(results) + 1)

    async def follow(history: History) -> None:
        bucket, *names = history
        for n, name in enumerate(names):
            await barrier.wait()
            try:
                await CALLS[bucket][name](kv.bucket(bucket), repr(names), n)
            except dynamo.DynamoError as error:
                results[history].errors.append(f"call {n}: {type(error).__name__}")
            await barrier.wait()

    tasks = [asyncio.create_task(follow(history)) for history in results]
    for event in (HEALTHY.begin, outage.begin, outage.end):
        event(ring, primary)
        if has_new_clients:
            kv = ring.async_client()
        await barrier.wait()
        await barrier.wait()
        ring.advance(1)
    await asyncio.gather(*tasks)


async def _read_all(kv, results) -> None:
    async def read(history: History) -> None:
        bucket, *names = history
        try:
            values = list((await kv.bucket(bucket).read(repr(names))).siblings)
        except dynamo.WrongType:
            values = ["several types"]
        results[history].values.append(values)

    await asyncio.gather(*map(read, results))
