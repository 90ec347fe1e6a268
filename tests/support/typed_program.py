"""An application for type checkers. They must report exactly the lines that end in `# reported`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import aclosing
from dataclasses import dataclass
from itertools import islice
from typing import Any, assert_type

import dynamo
import dynamo.admin
import dynamo.integrations.asgi
import dynamo.sim
import dynamo.testing


@dataclass
class Order:
    total: int


def count(entries: Iterable[dynamo.Entry[Order]]) -> int:
    return sum(entry.exists for entry in entries)


def page(orders: dynamo.Bucket[Order]) -> list[dynamo.Entry[Order]]:
    return list(orders.range(limit=10))


def lazily(orders: dynamo.Bucket[Order]) -> Iterator[dynamo.LiveEntry[Order]]:
    return orders.scan()


def blocking(kv: dynamo.Client) -> None:
    orders = kv.bucket("orders", Order).group("ada")
    orders[1] = Order(5)
    assert_type([entry.value for entry in orders.range()], list[Order])
    assert_type(sum(entry.value.total for entry in orders.range(reverse=True)), int)
    assert_type(max(orders.range(), key=lambda entry: entry.value.total).value, Order)
    assert_type(next(orders.range(), None), dynamo.LiveEntry[Order] | None)
    for entry in islice(orders.range(), 2):
        assert count(orders.range(after=entry.key)) == len(page(orders)) - 1
        orders.put(entry.key, Order(entry.value.total + 1), if_match=entry)
    with kv.bucket("orders", Order).scan() as scan:
        assert_type({entry.key: entry.value for entry in scan}, dict[Any, Order])
        assert_type(scan.cursor, str)
    assert_type(orders.read(1).value, Order | None)
    with orders.watch(1) as watch:
        assert_type(next(watch).value, Order | None)
    with orders.batch() as changes:
        assert_type(changes, dynamo.Batch[Order])
    assert_type(kv.counter("c"), dynamo.Counter)
    assert_type(kv.counter("c").value, int)
    with kv.map("m") as fields:
        assert_type(fields, dynamo.MapChanges)
        assert_type(fields.set("tags"), dynamo.SetChanges[None])
    kv.get("k", merge=dynamo.merge.newest)


async def values(orders: dynamo.AsyncBucket[Order]) -> AsyncIterator[Order]:
    async for entry in orders.range():
        yield entry.value


async def awaited(kv: dynamo.AsyncClient) -> None:
    orders = kv.bucket("orders", Order)
    await orders.group("ada").put(1, Order(5))
    assert_type([order async for order in values(orders.group("ada"))], list[Order])
    assert_type((await anext(orders.group("ada").range())).value, Order)
    async with aclosing(orders.scan()) as scan:
        assert_type([entry.value.total async for entry in scan], list[int])
    assert_type(kv.flag("f"), dynamo.AsyncFlag)
    assert_type(await kv.flag("f").value, bool)


def rings() -> None:
    with dynamo.local() as ring, dynamo.admin.connect(ring.url) as admin:
        assert_type(ring, dynamo.LocalRing)
        assert_type(admin.status().nodes[0], dynamo.admin.NodeStatus)
    with dynamo.sim.Ring() as simulated:
        simulated.run(blocking)
        simulated.run_async(awaited)
    with dynamo.testing.FakeClient() as fake:
        assert_type(fake.bucket("orders", Order), dynamo.testing.FakeBucket[Order])
        fake.fail("k", dynamo.Overloaded)
    assert_type(dynamo.__version__, str)


def mistakes(kv: dynamo.Client, async_kv: dynamo.AsyncClient) -> None:
    from dynamo import Clinet  # reported

    print(Clinet, dynamo.integrations.asgi.SessionMiddleware)
    print(dynamo.conect)  # reported
    print(dynamo.ConflictErorr)  # reported
    print(dynamo.merge.onion)  # reported
    print(dynamo.admin.conect)  # reported
    print(dynamo.sim.Rign)  # reported
    print(dynamo.testing.FakeClinet)  # reported
    print(dynamo.integrations.flsk)  # reported
    print(kv.incr)  # reported
    print(kv.map("m").counter)  # reported
    print(async_kv["k"])  # reported
    print(dynamo.local().kil)  # reported
    orders = kv.bucket("orders", Order)
    print(orders.read("k").value.total)  # reported
    print(next(orders.watch("k")).value.total)  # reported
    print(next(orders.scan()).value.totl)  # reported
    orders.put("k", 5)  # reported
