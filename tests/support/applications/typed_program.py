"""An application for type checkers. They must report exactly the lines that end in `# reported`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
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
    assert_type(orders.count(1, 5), int)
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


def doubled(order: Order) -> Order:
    return Order(order.total * 2)


def created(order: Order | None) -> Order:
    return order or Order(0)


def largest(siblings: Sequence[Order]) -> Order:
    return max(siblings, key=lambda order: order.total)


def successor(number: int) -> int:
    return number + 1


def changed[T](bucket: dynamo.Bucket[T], change: Callable[[T], T], default: T) -> T:
    return bucket.modify("a", change, default)


def modifying(kv: dynamo.Client, anything: Any, maybe: Order | None, must_exist: bool) -> None:
    orders = kv.bucket("changed", Order)
    assert_type(orders.modify("a", lambda order: Order(order.total + 1), Order(0)), Order)
    assert_type(orders.modify("a", lambda order: Order(order.total + 1), must_exist=True), Order)
    assert_type(orders.modify("a", lambda order: Order(order.total if order else 0)), Order)
    assert_type(orders.modify("a", doubled, default=Order(1), ttl=60), Order)
    assert_type(orders.modify("a", doubled, must_exist=True), Order)
    assert_type(orders.modify("a", created, None), Order)
    assert_type(orders.modify("a", created, maybe), Order)
    assert_type(orders.modify("a", created, must_exist=must_exist), Order)
    assert_type(changed(orders, doubled, Order(0)), Order)
    orders.modify("a", lambda order: Order(order.total + 1), anything)
    lists = kv.bucket("lists", list[str], merge=dynamo.merge.union)
    assert_type(lists.modify("a", lambda items: [*items, "tea"], []), list[str])
    assert_type(lists.modify("a", lambda items: [*items, "tea"], ()), list[str])
    assert_type(lists.modify("a", lambda items: sorted(items or [])), list[str])
    scores = kv.bucket("scores", dict[str, int])
    scores.modify("a", lambda old: {**old, "ada": old.get("ada", 0) + 1}, {})
    kv.bucket("bare", dict).modify("a", lambda old: {**old, "ada": 1}, {})
    kv.bucket("loose", dict[str, Any]).modify("a", lambda old: old | {"ada": 1}, {"bob": "x"})
    kv.bucket("tags", set[str]).modify("a", lambda old: old | {"tea"}, set())
    assert_type(kv.bucket("floats", float).modify("a", lambda number: number + 0.5, 0), float)
    assert_type(kv.bucket("numbers", int).modify("a", successor, 0, merge=max), int)
    # An untyped bucket accepts any function.
    kv.modify("n", lambda number: number + 1, 0)
    kv.modify("n", lambda number: number + 1)
    kv.modify("n", successor)
    kv.bucket("default").modify("n", successor, None, merge=largest)
    kv.bucket("default").modify("n", lambda number: number.real, must_exist=True)


def merging(kv: dynamo.Client) -> None:
    orders = kv.bucket("merged", Order, merge=largest)
    assert_type(orders, dynamo.Bucket[Order])
    assert_type(
        kv.bucket("merged", Order, merge=lambda siblings: siblings[0]), dynamo.Bucket[Order]
    )
    assert_type(kv.bucket("merged", Order, merge=dynamo.merge.newest), dynamo.Bucket[Order])
    assert_type(kv.bucket("merged", Order, merge=dynamo.merge.raise_), dynamo.Bucket[Order])
    assert_type(kv.bucket("merged", int, merge=max), dynamo.Bucket[int])
    assert_type(kv.bucket("merged", int, merge=sum), dynamo.Bucket[int])
    assert_type(kv.bucket("merged", float, merge=min), dynamo.Bucket[float])
    assert_type(kv.bucket("merged", str, merge="".join), dynamo.Bucket[str])
    assert_type(kv.bucket("merged", str, merge=dynamo.merge.longest), dynamo.Bucket[str])
    kv.bucket("merged", Order, merge=dynamo.merge.greatest(lambda order: order.total))
    kv.bucket("merged", Order, merge=dynamo.merge.by_field({"total": max}))
    kv.bucket("merged", Order, merge=lambda siblings: max(siblings, key=lambda x: x.total))
    kv.bucket("merged", set[str], merge=lambda siblings: set().union(*siblings))
    kv.bucket("merged", list[str], merge=lambda siblings: sorted({x for y in siblings for x in y}))
    orders.get("a", merge=lambda siblings: Order(sum(order.total for order in siblings)))
    orders.get_many(["a"], merge=largest, progress=lambda done: done + 1)
    kv.get("a", merge=largest)


async def passed_on(kv: dynamo.Client, orders: dynamo.Bucket[Order], pool: Executor) -> None:
    await asyncio.to_thread(orders.modify, "a", doubled, Order(1))
    await asyncio.to_thread(orders.modify, "a", created)
    await asyncio.to_thread(kv.modify, "n", successor)
    pool.submit(orders.modify, "a", doubled, Order(1))
    pool.submit(orders.modify, "a", lambda order: Order(order.total), Order(1))
    pool.submit(kv.modify, "n", lambda number: number + 1, 0)
    partial(orders.modify, "a", doubled, Order(1))()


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
    assert_type(await orders.group("ada").count(limit=5), int)
    assert_type(await orders.modify("a", lambda order: Order(order.total), Order(1)), Order)
    assert_type(await orders.modify("a", doubled, must_exist=True), Order)
    await kv.modify("visits", lambda number: number + 1, 0)
    await kv.modify("visits", successor)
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
        fake.modify("n", successor)
        assert_type(fake.bucket("orders", Order).modify("a", doubled, must_exist=True), Order)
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
    print(kv.set("s").remove)  # reported
    print(len(kv.set("s")))  # reported


async def slowly(order: Order) -> Order:
    return order


async def mistaken_functions(
    kv: dynamo.Client, awaited: dynamo.AsyncBucket[Order], fake: dynamo.testing.FakeClient
) -> None:
    orders = kv.bucket("orders", Order)
    orders.modify("k", lambda order: Order(order.total))  # reported
    orders.modify("k", lambda order: Order(order.total), None)  # reported
    orders.modify("k", lambda order: Order(order.totl), Order(0))  # reported
    orders.modify("k", lambda order: Order(order.totl), must_exist=True)  # reported
    orders.modify("k", lambda order: order and Order(1))  # reported
    orders.modify("k", lambda order: order.total, Order(0))  # reported
    orders.modify("k", doubled)  # reported
    orders.modify("k", doubled, 0)  # reported
    orders.modify("k", doubled, Order(0), must_exist=True)  # reported
    orders.group("ada").modify(1, lambda order: Order(order.total))  # reported
    fake.bucket("orders", Order).modify("k", lambda order: Order(order.total))  # reported
    await awaited.modify("k", lambda order: Order(order.total))  # reported
    await awaited.modify("k", lambda order: Order(order.totl), Order(0))  # reported
    await awaited.modify("k", slowly, Order(0))  # reported
    orders.get("k", merge=lambda siblings: Order(siblings[0].totl))  # reported
    orders.get("k", merge=doubled)  # reported
    orders.get_many(["k"], merge=lambda siblings: siblings[0].total)  # reported
    orders.modify("k", created, merge=lambda siblings: siblings[0].totl)  # reported
    kv.bucket("orders", Order, merge=lambda siblings: Order(siblings[0].totl))  # reported
    kv.bucket("numbers", int, merge=largest)  # reported
    fake.bucket("orders", Order, merge=lambda siblings: siblings[0].totl)  # reported
    orders.delete_all(progress=lambda done: done.upper())  # reported
