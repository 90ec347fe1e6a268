"""The commands on keys. Their options, replies and errors are those of Redis 7.0."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from itertools import batched
from typing import NamedTuple

from dynamo.client.errors import DynamoError
from dynamo.frontends.gateway import limits
from dynamo.frontends.gateway.redis import scanning, strings
from dynamo.frontends.gateway.redis.calls import Sharing
from dynamo.frontends.gateway.redis.database import (
    DEFAULT_EXPIRY,
    NEVER,
    Database,
    Expiry,
    Item,
    wall_ms,
)
from dynamo.frontends.gateway.redis.memory import Reservation
from dynamo.frontends.gateway.redis.parser import ARGUMENT_OVERHEAD
from dynamo.frontends.gateway.redis.replies import (
    OK,
    Reply,
    ReplyError,
    shown,
    syntax_error,
    wrong_arity,
)
from dynamo.frontends.gateway.redis.stores import Reader, Store

Outcome = tuple[Reply, Item | None]  # see `database.Change`

# The options that set an expiry: their unit in milliseconds, and whether they are Unix times.
EXPIRY_OPTIONS = {
    b"EX": (1000, False),
    b"PX": (1, False),
    b"EXAT": (1000, True),
    b"PXAT": (1, True),
}
EXPIRY_CHOICES = {*EXPIRY_OPTIONS, b"KEEPTTL", b"PERSIST"}
SET_FLAGS = {b"NX", b"XX", b"GET", b"KEEPTTL"}


# --- arguments ------------------------------------------------------------------------------------


def _milliseconds(name: str, option: bytes, argument: bytes, is_positive: bool) -> int:
    unit_ms, is_absolute = EXPIRY_OPTIONS[option]
    time_ms = strings.integer(argument) * unit_ms
    earliest_ms = 1 if is_positive else strings.INTEGER_MIN
    if not earliest_ms <= time_ms <= strings.INTEGER_MAX - (0 if is_absolute else wall_ms()):
        raise ReplyError(f"invalid expire time in '{name}' command")
    return time_ms


def _expiry(name: str, options: dict[bytes, bytes], is_positive: bool = True) -> Expiry | None:
    """Return the expiry that a command's options set, if any."""
    for option in options.keys() & EXPIRY_OPTIONS:
        time_ms = _milliseconds(name, option, options[option], is_positive)
        return Expiry.at(time_ms) if EXPIRY_OPTIONS[option][1] else Expiry.after(time_ms)
    return None


def _options(arguments: Iterable[bytes], flags: set[bytes]) -> dict[bytes, bytes]:
    """Parse the options of SET or GETEX: `flags`, and expiry options with their arguments."""
    options, words = {}, iter(arguments)
    for name in map(bytes.upper, words):
        argument = next(words, None) if name in EXPIRY_OPTIONS else b"" if name in flags else None
        if argument is None:
            raise syntax_error()
        options[name] = argument
    if len(options.keys() & EXPIRY_CHOICES) > 1 or options.keys() >= {b"NX", b"XX"}:
        raise syntax_error()
    return options


def sets_if_absent(name: bytes, request: list[bytes]) -> bool:
    """Whether a request is one that callers use as a lock."""
    return name == b"setnx" or (name == b"set" and b"NX" in map(bytes.upper, request[3:]))


def _with_expiry(payload: bytes, expiry: Expiry) -> Item | None:
    """Return the state of a key with a new expiry, which may be in the past."""
    return None if 0 < expiry.expires_ms <= wall_ms() else Item(payload, expiry)


# --- strings --------------------------------------------------------------------------------------


async def get(database: Reader, key: bytes) -> Reply:
    item = await database.get(key)
    return item and strings.required(item.payload)


async def strlen(database: Reader, key: bytes) -> Reply:
    string = await get(database, key)
    return len(string) if isinstance(string, bytes) else 0


async def type_(database: Reader, key: bytes) -> Reply:
    item = await database.get(key)
    return "none" if item is None else _type_name(item.payload)


def _type_name(payload: bytes) -> str:
    return "dynamo" if strings.from_payload(payload) is None else "string"


async def set_(database: Store, key: bytes, value: bytes, *arguments: bytes) -> Reply:
    options = _options(arguments, SET_FLAGS)
    payload, expiry = strings.to_payload(value), _expiry("set", options) or DEFAULT_EXPIRY
    if not options.keys() & SET_FLAGS:
        await database.set(key, Item(payload, expiry))
        return OK

    def change(item: Item | None) -> Outcome:
        if b"NX" in options:
            database.check_nx()  # again, because the ring's sites are known after a read
        is_declined = (b"XX" if item is None else b"NX") in options
        reply: Reply = None if is_declined else OK
        if b"GET" in options:
            reply = item and strings.required(item.payload)
        if is_declined:
            return reply, item
        if item is not None and b"KEEPTTL" in options:
            return reply, Item(payload, item.expiry)
        return reply, _with_expiry(payload, expiry)

    return await database.update(key, change, is_exclusive=bool(options.keys() & {b"NX", b"GET"}))


async def setex(
    name: str, option: bytes, database: Store, key: bytes, time: bytes, value: bytes
) -> Reply:
    expiry = Expiry.after(_milliseconds(name, option, time, is_positive=True))
    await database.set(key, Item(strings.to_payload(value), expiry))
    return OK


async def setnx(database: Store, key: bytes, value: bytes) -> Reply:
    return await set_(database, key, value, b"NX") == OK


async def getset(database: Store, key: bytes, value: bytes) -> Reply:
    return await set_(database, key, value, b"GET")


async def getdel(database: Store, key: bytes) -> Reply:
    def change(item: Item | None) -> Outcome:
        return item and strings.required(item.payload), None

    return await database.update(key, change, is_exclusive=True, deletes=True)


async def getex(database: Store, key: bytes, *arguments: bytes) -> Reply:
    options = _options(arguments, {b"PERSIST"})

    def change(item: Item | None) -> Outcome:
        if item is None:
            return None, None
        string, expiry = strings.required(item.payload), _expiry("getex", options) or NEVER
        return string, item if expiry == item.expiry else _with_expiry(item.payload, expiry)

    return await database.update(key, change) if options else await get(database, key)


# --- numbers --------------------------------------------------------------------------------------


async def _add(database: Store, key: bytes, add: Callable[[bytes], int | bytes]) -> Reply:
    def change(item: Item | None) -> Outcome:
        payload, expiry = item or (strings.to_payload(b"0"), DEFAULT_EXPIRY)
        total = add(strings.required(payload))
        number = total if isinstance(total, bytes) else b"%d" % total
        return total, Item(strings.number_like(payload, number), expiry)

    return await database.update(key, change, is_exclusive=True)


async def incrby(sign: int, database: Store, key: bytes, amount: bytes = b"1") -> Reply:
    delta = sign * strings.integer(amount)
    if delta > strings.INTEGER_MAX:
        raise ReplyError("decrement would overflow")
    return await _add(database, key, lambda string: strings.add_integers(string, delta))


async def incrbyfloat(database: Store, key: bytes, amount: bytes) -> Reply:
    return await _add(database, key, lambda string: strings.add_floats(string, amount))


# --- expiry ---------------------------------------------------------------------------------------


async def expire(
    name: str, option: bytes, database: Store, key: bytes, time: bytes, *arguments: bytes
) -> Reply:
    conditions = {*map(bytes.upper, arguments)}
    for argument in arguments:
        if argument.upper() not in (b"NX", b"XX", b"GT", b"LT"):
            raise ReplyError(f"Unsupported option {shown(argument)}")
    if conditions > {b"NX"}:
        raise ReplyError("NX and XX, GT or LT options at the same time are not compatible")
    if conditions >= {b"GT", b"LT"}:
        raise ReplyError("GT and LT options at the same time are not compatible")
    expiry = _expiry(name, {option: time}, is_positive=False) or NEVER

    def change(item: Item | None) -> Outcome:
        if item is None:
            return 0, None
        old_ms, new_ms = item.expiry.end_ms(), expiry.end_ms() or 0
        holds = {
            b"NX": old_ms is None,
            b"XX": old_ms is not None,
            b"GT": old_ms is not None and new_ms > old_ms,
            b"LT": old_ms is None or new_ms < old_ms,
        }
        if not all(holds[condition] for condition in conditions):
            return 0, item
        return 1, _with_expiry(item.payload, expiry)

    return await database.update(key, change)


async def persist(database: Store, key: bytes) -> Reply:
    def change(item: Item | None) -> Outcome:
        if item is None or item.expiry == NEVER:
            return 0, item
        # A value that has not been written yet has no TTL, but would get the bucket's default.
        return int(item.expiry.ttl_ms > 0), Item(item.payload, NEVER)

    return await database.update(key, change)


async def ttl(option: bytes, database: Reader, key: bytes) -> Reply:
    """Return the expiry in the form that an option of SET has."""
    item = await database.get(key)
    if item is None or not item.expiry.ttl_ms:
        return -2 if item is None else -1
    unit_ms, is_absolute = EXPIRY_OPTIONS[option]
    time_ms = (item.expiry.end_ms() or 0) if is_absolute else item.expiry.left_ms()
    return (time_ms + unit_ms // 2) // unit_ms


# --- several keys ---------------------------------------------------------------------------------


async def for_each[T](
    database: Reader,
    keys: Iterable[bytes],
    action: Callable[[bytes], Awaitable[tuple[T, Item | None]]],
    writes: bool,
    values: Mapping[bytes, bytes] | None = None,
) -> dict[bytes, T]:
    """Run an action once for each key, several at a time, and stop after the first failure.

    The action returns its result and any item that it has read. `values` are those that it sends.
    """
    unique = [*dict.fromkeys(keys)]
    if len(unique) == 1:
        return {unique[0]: (await action(unique[0]))[0]}
    pacer = database.pacer(reads=values is None, writes=writes)

    async def measured(key: bytes) -> T:
        result, item = await action(key)
        pacer.record_values(len(item.payload) if item else 0)
        return result

    def paced(key: bytes) -> Awaitable[T]:
        return pacer.run(partial(measured, key), len(key) + (len(values[key]) if values else 0))

    results: dict[bytes, T] = {}
    for chunk in batched(unique, limits.PIPELINE_MAX, strict=False):
        errors = []
        outcomes = await asyncio.gather(*map(paced, chunk), return_exceptions=True)
        for key, outcome in zip(chunk, outcomes, strict=True):
            if isinstance(outcome, BaseException):
                errors.append(outcome)
            else:
                results[key] = outcome
        if errors:
            error = max(errors, key=lambda error: getattr(error, "maybe_applied", False))
            if writes and any(results.values()) and isinstance(error, DynamoError):
                text = f"{len(results):,} of {len(unique):,} keys succeeded, and then: {error}"
                raise DynamoError(text, maybe_applied=True)
            raise error
    pacer.finish()
    return results


async def mget(database: Reader, *keys: bytes) -> Reply:
    size, repeats, memory = 0, Counter(keys), Reservation.current()

    async def read(key: bytes) -> tuple[bytes | None, Item | None]:
        nonlocal size
        item = await database.get(key)
        string = item and strings.from_payload(item.payload)
        size += repeats[key] * len(string or b"")
        memory.grow_to(size, "ask for fewer keys")
        return string, item

    found = await for_each(database, keys, read, writes=False)
    return [found[key] for key in keys]


async def mset(database: Store, *pairs: bytes) -> Reply:
    if len(pairs) % 2:
        raise wrong_arity("mset")
    values = dict(zip(pairs[::2], pairs[1::2], strict=True))

    async def write(key: bytes) -> Outcome:
        return await set_(database, key, values[key]), None

    await for_each(database, values, write, writes=True, values=values)
    return OK


async def exists(database: Reader, *keys: bytes) -> Reply:
    async def has_value(key: bytes) -> tuple[bool, Item | None]:
        item = await database.get(key)
        return item is not None, item

    found = await for_each(database, keys, has_value, writes=False)
    return sum(found[key] for key in keys)


async def delete(database: Store, *keys: bytes) -> Reply:
    return sum(map(bool, (await delete_each(database, keys)).values()))


async def delete_each(database: Store, keys: Iterable[bytes]) -> dict[bytes, Reply]:
    """Delete keys, and return for each whether it had a value."""

    async def remove(key: bytes) -> Outcome:
        removed = None

        def change(item: Item | None) -> Outcome:
            nonlocal removed
            removed = item
            return item is not None, None

        return await database.update(key, change, deletes=True), removed

    return await for_each(database, keys, remove, writes=True)


# --- the whole database ---------------------------------------------------------------------------


async def scan(database: Database, cursor: bytes, *arguments: bytes) -> Reply:
    if not cursor.isdigit() or len(cursor) > 20 or int(cursor) >= 1 << 64:
        raise ReplyError("invalid cursor")
    options, words = {b"MATCH": b"*", b"COUNT": b"10"}, iter(arguments)
    for name in map(bytes.upper, words):
        argument = next(words, None)
        if argument is None or name not in (b"MATCH", b"COUNT", b"TYPE"):
            raise syntax_error()
        if name == b"COUNT" and strings.integer(argument) < 1:
            raise syntax_error()
        options[name] = argument

    def has_type(payload: bytes) -> bool:
        return _type_name(payload) == shown(options[b"TYPE"]).lower()

    pattern, count = options[b"MATCH"], int(options[b"COUNT"])
    selects = has_type if b"TYPE" in options else None
    following, found = await scanning.page(database, int(cursor), pattern, count, selects)
    return [b"%d" % following, [*found]]


async def keys(database: Database, pattern: bytes) -> Reply:
    cursor, size = 0, 0
    matches: list[Reply] = []
    while True:
        cursor, found = await scanning.page(database, cursor, pattern, scanning.PAGE_KEYS_MAX)
        matches += found
        size += sum(len(key) + ARGUMENT_OVERHEAD for key in found)
        Reservation.current().grow_to(size, "use SCAN")
        if not cursor:
            return matches


async def flushdb(database: Database, *mode: bytes) -> Reply:
    if (words := [*map(bytes.upper, mode)]) not in ([], [b"SYNC"], [b"ASYNC"]):
        raise syntax_error()
    await scanning.flush(database, has_time_limit=words != [b"SYNC"])
    return OK


# --- the table ------------------------------------------------------------------------------------

ONE_KEY, ALL_KEYS, KEY_VALUE_PAIRS = slice(1, 2, 1), slice(1, None, 1), slice(1, None, 2)


class Command(NamedTuple):
    """`arity` counts the name too, and is a minimum if negative. `keys` selects arguments."""

    run: Callable[..., Awaitable[Reply]]
    arity: int
    keys: slice | None = ONE_KEY  # None stands for the whole database
    writes: bool = True
    sharing: Sharing = Sharing.NONE
    reserves_memory: bool = False  # whether it uses the current `Reservation`

    def sharing_of(self, request: list[bytes]) -> Sharing:
        """Return what a valid request can share with its neighbours, without changing any reply.

        With optional arguments, it shares nothing. They are further keys, or conditions of EXPIRE,
        which cannot be checked before the write, because that can add a bucket's default TTL.
        """
        return self.sharing if len(request) == abs(self.arity) else Sharing.NONE


_read = partial(Command, writes=False, sharing=Sharing.GET)
_shared_write = partial(Command, sharing=Sharing.WRITE)


COMMANDS = {
    b"get": _read(get, 2),
    b"strlen": _read(strlen, 2),
    b"type": _read(type_, 2),
    b"set": Command(set_, -3),
    b"setex": Command(partial(setex, "setex", b"EX"), 4),
    b"psetex": Command(partial(setex, "psetex", b"PX"), 4),
    b"setnx": Command(setnx, 3),
    b"getset": Command(getset, 3),
    b"getdel": Command(getdel, 2),
    b"getex": Command(getex, -2),
    b"incr": _shared_write(partial(incrby, 1), 2),
    b"decr": _shared_write(partial(incrby, -1), 2),
    b"incrby": _shared_write(partial(incrby, 1), 3),
    b"decrby": _shared_write(partial(incrby, -1), 3),
    b"incrbyfloat": _shared_write(incrbyfloat, 3),
    b"expire": _shared_write(partial(expire, "expire", b"EX"), -3),
    b"pexpire": _shared_write(partial(expire, "pexpire", b"PX"), -3),
    b"expireat": _shared_write(partial(expire, "expireat", b"EXAT"), -3),
    b"pexpireat": _shared_write(partial(expire, "pexpireat", b"PXAT"), -3),
    b"persist": Command(persist, 2),
    b"ttl": _read(partial(ttl, b"EX"), 2),
    b"pttl": _read(partial(ttl, b"PX"), 2),
    b"expiretime": _read(partial(ttl, b"EXAT"), 2),
    b"pexpiretime": _read(partial(ttl, b"PXAT"), 2),
    b"mget": _read(mget, -2, ALL_KEYS, reserves_memory=True),
    b"exists": _read(exists, -2, ALL_KEYS),
    b"mset": Command(mset, -3, KEY_VALUE_PAIRS),
    b"del": Command(delete, -2, ALL_KEYS),
    b"unlink": Command(delete, -2, ALL_KEYS),
    b"scan": Command(scan, -2, None, writes=False),
    b"keys": Command(keys, 2, None, writes=False, reserves_memory=True),
    b"flushdb": Command(flushdb, -1, None),
}
EXPIRES = {b"expire", b"pexpire", b"expireat", b"pexpireat"}

# Where refused commands have their keys, if that is not the first argument.
_SCRIPTS = [b"eval", b"eval_ro", b"evalsha", b"evalsha_ro", b"fcall", b"fcall_ro"]
_REFUSED_KEYS = {
    **dict.fromkeys(_SCRIPTS, slice(3, None)),
    **dict.fromkeys([b"rename", b"renamenx", b"copy"], slice(1, 3)),
    b"msetnx": KEY_VALUE_PAIRS,
}


def keys_of(request: list[bytes]) -> list[bytes]:
    """Return the keys of a request. For a refused command, other arguments can be among them."""
    name = request[0].lower()
    positions = COMMANDS[name].keys if name in COMMANDS else _REFUSED_KEYS.get(name, ONE_KEY)
    return [] if positions is None else request[positions]
