"""The rows of the blocking and asyncio clients, beside redis-py."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from functools import partial
from itertools import batched, count, islice
from typing import Any

import msgspec
import redis.asyncio

import dynamo
from bench.features.rows import LARGE, SMALL, TIMEOUT_S, Row, Rows, Stores, Task

NUMBERS = count()


@dataclass
class User:
    name: str
    age: int
    tags: list[str]


def small_values(size: int) -> dict[str, bytes]:
    return {f"user:{number:07}": SMALL for number in range(size)}


def single_calls(stores: Stores) -> Rows:
    kv, peer = stores.kv.bucket("single"), stores.redis
    for label, value, calls in ("100 B", SMALL, 100), ("1 MB", LARGE, 4):
        put, set_ = partial(kv.put, label, value), partial(peer.set, label, value)
        yield Row(f"put {label}", Task(put), Task(set_), calls)
        ours, theirs = Task(partial(kv.get, label), put), Task(partial(peer.get, label), set_)
        yield Row(f"get {label}", ours, theirs, calls, expected=value)
    yield Row(
        "add",
        Task(lambda: kv.add(f"new:{next(NUMBERS)}", 1, ttl=600)),
        Task(lambda: peer.set(f"new:{next(NUMBERS)}", 1, nx=True, ex=600)),
        50,
    )
    yield Row(
        "put and delete",
        Task(lambda: (kv.put(key := f"deleted:{next(NUMBERS)}", 1), kv.delete(key))),
        Task(lambda: (peer.set("deleted", 1), peer.delete("deleted"))),
        30,
    )
    yield Row(
        "touch",
        Task(partial(kv.touch, "touched", 600), partial(kv.put, "touched", SMALL)),
        Task(partial(peer.expire, "touched", 600), partial(peer.set, "touched", SMALL)),
        30,
    )

    def increment(transaction: Any) -> None:
        value = int(transaction.get("modified") or 0)
        transaction.multi()
        transaction.set("modified", value + 1)

    modify = partial(kv.modify, "modified", lambda value: value + 1, 0)
    yield Row("modify", Task(modify), Task(partial(peer.transaction, increment, "modified")), 30)
    yield Row("counter", Task(kv.counter("n").increment), Task(partial(peer.incr, "n")), 50)


def typed_values(stores: Stores) -> Rows:
    size, peer = 1_000 * stores.scale, stores.redis
    kv = stores.kv.bucket("typed", list[User])
    users = [User(f"user{number}", number, ["a", "b", "c"]) for number in range(size)]
    put = partial(kv.put, "users", users)

    def set_() -> None:
        peer.set("users", msgspec.msgpack.encode(users))

    yield Row("put a list of dataclasses", Task(put), Task(set_), 5, size)
    decode = Task(lambda: msgspec.msgpack.decode(peer.get("users"), type=list[User]), set_)
    yield Row("get a list of dataclasses", Task(partial(kv.get, "users"), put), decode, 5, size)


def watches(stores: Stores) -> Rows:
    kv, peer = stores.kv.bucket("watched"), stores.redis
    with (
        dynamo.connect(stores.url, timeout=TIMEOUT_S) as other,
        other.bucket("watched").watch("key") as watch,
        peer.pubsub() as channel,
    ):
        received = partial(channel.get_message, timeout=TIMEOUT_S)
        yield Row(
            "put until a watch has it",
            Task(lambda: (kv.put("key", next(NUMBERS)), next(watch)), partial(next, watch)),
            Task(
                lambda: (peer.set("key", 1), peer.publish("key", 1), received()),
                lambda: (channel.subscribe("key"), received()),
            ),
            20,
        )


def _redis_scan(peer: Any, pattern: str) -> int:
    keys = list(peer.scan_iter(pattern, count=1_000))
    return len(peer.mget(keys)) if keys else 0


def bulk_calls(stores: Stores) -> Rows:
    size, kv, peer = 1_000 * stores.scale, stores.kv.bucket("many"), stores.redis
    values, few = small_values(size), small_values(10)
    load, mset = partial(kv.put_many, values), partial(peer.mset, values)

    def row(name: str, ours: Any, theirs: Any, **options: Any) -> Row:
        return Row(
            name, Task(ours, load), Task(theirs, lambda: (peer.flushdb(), mset())), **options
        )

    yield row("put_many of 10", partial(kv.put_many, few), partial(peer.mset, few), calls=20)
    yield row("get_many of 10", partial(kv.get_many, few), partial(peer.mget, list(few)), calls=20)
    yield row("put_many", load, mset, size=size)
    found = partial(peer.mget, list(values))
    yield row("get_many", lambda: kv.get_many(values).found, found, size=size, expected=values)
    for name, prefix, keys in ("scan", "", size), ("scan a prefix of 10", "user:000001", 10):
        yield row(
            name,
            lambda prefix=prefix: len(list(kv.scan(prefix))),
            partial(_redis_scan, peer, f"{prefix}*"),
            size=size,
            expected=keys,
        )
    first = Task(lambda: peer.mget(peer.scan(0, count=10)[1]), mset)
    ours = Task(lambda: len(list(islice(kv.scan(), 10))), load)
    yield Row("scan the first 10", ours, first, 3, size, expected=10)
    for name, keys in ("scan an empty bucket", {}), ("scan a bucket of 10", few):
        small = stores.kv.bucket(f"small{len(keys)}")
        yield Row(
            name,
            Task(lambda small=small: len(list(small.scan())), partial(small.put_many, keys)),
            Task(
                partial(_redis_scan, peer, "*"),
                lambda keys=keys: (peer.flushdb(), keys and peer.mset(keys)),
            ),
            3,
            expected=len(keys),
        )


def groups(stores: Stores) -> Rows:
    size, group, peer = 1_000 * stores.scale, stores.kv.bucket("groups").group("g"), stores.redis
    load = partial(group.put_many, dict.fromkeys(range(size), SMALL), w="all")
    zadd = partial(peer.zadd, "z", {b"%07d%b" % (number, SMALL): number for number in range(size)})
    for name, limit, calls in ("range of 10", 10, 30), ("range", size, 2):
        yield Row(
            name,
            Task(lambda limit=limit: [entry.value for entry in group.range(limit=limit)], load),
            Task(partial(peer.zrange, "z", 0, limit - 1), zadd),
            calls,
            size,
            expected=[SMALL] * limit,
        )
    zcount = Task(partial(peer.zcount, "z", 0, size), zadd)
    yield Row("count", Task(group.count, load), zcount, 3, size, expected=size)


def crdts(stores: Stores) -> Rows:
    size, kv, peer = 10_000 * stores.scale, stores.kv.bucket("crdts"), stores.redis
    members, fields = kv.set("members"), kv.map("fields")
    numbers, names = range(size), [f"field{number}" for number in range(size)]
    add, sadd = partial(members.add, *numbers), partial(peer.sadd, "members", *numbers)
    for name, ours, theirs in (
        ("set: add one", lambda: members.add(1), lambda: peer.sadd("members", -next(NUMBERS))),
        ("set: in", lambda: 1 in members, partial(peer.sismember, "members", 1)),
        ("set: read", lambda: members.value, partial(peer.smembers, "members")),
    ):
        yield Row(name, Task(ours, add), Task(theirs, sadd), 3, size)
    yield Row(
        "set: discard a tenth",
        Task(partial(members.discard, *numbers[::10]), reset=add),
        Task(partial(peer.srem, "members", *numbers[::10]), reset=sadd),
        size=size,
        is_long=True,
    )

    def set_fields(selected: list[str]) -> None:
        for batch in batched(selected, 10_000, strict=False):
            with fields as changes:
                for name in batch:
                    changes.register(name).set("x")

    def read_field() -> Any:
        has_call = hasattr(type(fields), "field")  # a base checkout may not
        return fields.field("field1") if has_call else fields.value["field1"]

    fill = partial(set_fields, names)
    hset = partial(peer.hset, "fields", mapping=dict.fromkeys(names, "x"))
    for name, ours, theirs in (
        ("map: set one", partial(set_fields, names[:1]), partial(peer.hset, "fields", "field0", 1)),
        ("map: read one", read_field, partial(peer.hget, "fields", "field1")),
        ("map: read", lambda: fields.value, partial(peer.hgetall, "fields")),
    ):
        yield Row(name, Task(ours, fill), Task(theirs, hset), 3, size)


def asyncio_calls(stores: Stores) -> Rows:
    size = 1_000 * stores.scale
    values = small_values(size)
    with asyncio.Runner() as runner:

        def task(call: Any, load: Any = None) -> Task:
            async def awaited(function: Any) -> Any:
                return await function()

            run = runner.get_loop().run_until_complete
            return Task(lambda: run(awaited(call)), load and (lambda: run(awaited(load))))

        client = task(dynamo.connect_async(stores.url, timeout=TIMEOUT_S).__aenter__).call()
        kv, peer = client.bucket("asyncio"), redis.asyncio.Redis(port=stores.redis_port, db=1)
        put, set_ = partial(client.put, "key", SMALL), partial(peer.set, "key", SMALL)
        yield Row("asyncio: put", task(put), task(set_), 100)
        get = task(partial(client.get, "key"), put)
        yield Row("asyncio: get", get, task(partial(peer.get, "key"), set_), 100, expected=SMALL)
        load, mset = partial(kv.put_many, values), partial(peer.mset, values)
        yield Row("asyncio: put_many", task(load), task(mset), size=size)
        mget = task(partial(peer.mget, list(values)), mset)
        yield Row("asyncio: get_many", task(partial(kv.get_many, values), load), mget, size=size)

        async def scan() -> int:
            return len([entry async for entry in kv.scan()])

        async def redis_scan() -> None:
            await peer.mget([key async for key in peer.scan_iter(count=1_000)])

        yield Row("asyncio: scan", task(scan, load), task(redis_scan, mset), 1, size, size)
        task(client.aclose).call()
        task(peer.aclose).call()


def deletions(stores: Stores) -> Rows:
    peer, size = stores.redis, 1_000 * stores.scale
    for name, values in ("delete_all of 10", small_values(10)), ("delete_all", small_values(size)):
        kv = stores.kv.bucket(f"deleted{len(values)}")
        yield Row(
            name,
            Task(kv.delete_all, reset=partial(kv.put_many, values)),
            Task(
                lambda: peer.delete(*peer.scan_iter(count=1_000)),
                peer.flushdb,
                partial(peer.mset, values),
            ),
            size=size if len(values) == size else 0,
            expected=len(values),
        )
