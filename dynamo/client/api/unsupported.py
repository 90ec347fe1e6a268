"""Helpful errors for method names from redis-py, dict, diskcache and similar APIs.

These methods raise an error that names the alternative, because they could not keep their usual
semantics in a distributed store that accepts writes during network partitions. `hasattr` returns
False for them.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from inspect import iscoroutinefunction
from typing import Any, NoReturn, cast

from dynamo.client.errors import NoSuchCall, WrongType

DELETE_ALL = "use delete_all(prefix), which scans the bucket and deletes its keys one by one"
SCAN = "use scan(prefix) to iterate over a bucket; each entry has .key and .value"
RANGE = "use range() to iterate over a group, or count(); each entry has .key and .value"

_INSTEAD = {
    "use counter(key).increment() or .decrement(), and read the total from .value": (
        "incr increment incrby incrbyfloat decr decrement decrby"
    ),
    "use put(key, value, ttl=seconds) to store a value that expires": ("setex psetex set_with_ttl"),
    "use touch(key, ttl) to change the expiry, or touch(key, None) to remove it": (
        "expire expireat pexpire pexpireat persist"
    ),
    "use ttl(key) or read(key).expires_at": ("pttl expiretime pexpiretime"),
    "use read(key).exists to check for a value": "exists has_key contains",
    SCAN: (
        "keys items values iterkeys iteritems itervalues scan_iter iter_keys popitem peekitem "
        "randomkey dbsize size"
    ),
    DELETE_ALL: ("flushdb flushall flush delete_pattern delete_prefix"),
    "use put_many({key: value}), which is not atomic": (
        "update mset set_many setmany set_multi multi_set"
    ),
    "use get_many([key, ...]), which is not atomic": ("mget getmany get_all get_multi multi_get"),
    "use delete(key) or delete_many([key, ...])": ("unlink remove discard delete_multi mdel"),
    "put(key, value) stores a value": "store save write insert set_value",
    "use setdefault(key, value); during failures, two clients can both store their value": (
        "get_or_set get_or_create"
    ),
    "use add(key, value) to store a value only if the key has none": "setnx msetnx",
    "use put(key, value, if_match=entry) with an entry from read(key)": "cas compare_and_set",
    "pop(key, None) returns a value and removes it": "getdel",
    "modify(key, function) replaces a value with the function's result": (
        "getset append replace transform"
    ),
    "`with kv.map(key) as fields: fields.register(name).set(value)` writes fields of a map, and "
    "map(key).value reads them": (
        "hset hsetnx hmset hget hmget hgetall hdel hexists hkeys hvals hlen hincrby hincrbyfloat "
        "hscan hscan_iter"
    ),
    "use set(key).add(element) and .discard(element), and read the elements "
    "from .value": "sadd srem smembers sismember smismember scard spop sscan sscan_iter",
    "update a list with modify(key, lambda items: [*items, item], default=[]). For a work queue, "
    "use a message broker": (
        "lpush rpush lpushx rpushx lpop rpop blpop brpop lrange llen lindex lset linsert lrem "
        "ltrim lmove push pull xadd xread"
    ),
    "there are no sorted sets: keep a dict of scores as a map of counters or registers, map(key), "
    "and sort its .value. For keys in order, use group(name).range()": (
        "zadd zrem zrange zrevrange zrangebyscore zrank zrevrank zscore zincrby zcard zcount"
    ),
    "`with kv.batch() as changes:` sends many changes together. There are no transactions": (
        "pipeline transaction transact multi atomic"
    ),
    "locks require strong consistency, which dynamo does not provide: use a system "
    "such as etcd or a SQL database": "lock",
    "publish/subscribe is not supported: follow a key with watch(key), or use a message broker": (
        "publish subscribe pubsub"
    ),
    "use metrics() for this client's request counts and latency": "info stats",
    "every put has been stored when it returns": "commit sync",
    "call close() on a blocking client, or `await aclose()` on an asyncio client; "
    "buckets do not need to be closed": "close aclose disconnect",
}
INSTEAD = {name: hint for hint, names in _INSTEAD.items() for name in names.split()}


class Unsupported:
    """A descriptor for a missing method. `__getattr__` would slow down every attribute lookup."""

    def __init__(self, name: str, hint: str) -> None:
        self._name = name
        self._hint = hint

    def __get__(self, bucket: Any, kind: type) -> Any:
        hint = RANGE if self._hint == SCAN and _is_group(bucket) else self._hint
        raise NoSuchCall(f"{kind.__name__} has no {self._name}(): {hint}")


def _is_group(bucket: Any) -> bool:
    return bucket is not None and bool(bucket._calls.group_prefix)


class UnsupportedMethods:
    """A mixin that suggests an alternative for each method in `INSTEAD`."""

    __slots__ = ()

    def __dir__(self) -> list[str]:
        hinted = {*INSTEAD, "clear"}
        return [name for name in super().__dir__() if name not in hinted or hasattr(self, name)]


for _name, _text in INSTEAD.items():
    setattr(UnsupportedMethods, _name, Unsupported(_name, _text))


def refuse_dict_access(bucket: object, *_: object) -> NoReturn:
    """Reject `kv[key]` and `key in kv` on an asyncio client."""
    raise WrongType(
        "an asyncio client does not support [] or `in`, because they cannot be awaited",
        hint="Await get(key), put(key, value) or delete(key), or test (await read(key)).exists",
    )


def created_by[F: Callable[..., Any]](factory: str, **first: type) -> Callable[[F], F]:
    """Make a constructor name `factory`, unless its first argument has the given name and type."""
    ((name, kind),) = first.items()

    def decorate(init: F) -> F:
        @wraps(init)
        def checked(self: Any, *arguments: Any, **options: Any) -> None:
            if not isinstance(arguments[0] if arguments else options.get(name), kind):
                raise WrongType(
                    f"{type(self).__name__}() does not take a URL or connection options",
                    hint=f'Create the client with {factory}("dynamo://host:7001")',
                )
            init(self, *arguments, **options)

        return cast(F, checked)

    return decorate


def only_a_key[F: Callable[..., Any]](hint: str) -> Callable[[F], F]:
    """Make a CRDT accessor reject extra arguments with a hint, keeping its signature."""

    def decorate(call: F) -> F:
        @wraps(call)
        def checked(
            self: Any, key: Any, *more: Any, ttl: Any = None, explain: Any = False, **options: Any
        ) -> Any:
            if more or options:
                raise WrongType(
                    f"{call.__name__}() accepts only a key, ttl= and explain=", hint=hint
                )
            return call(self, key, ttl=ttl, explain=explain)

        return cast(F, checked)

    return decorate


def one_key[F: Callable[..., Any]](call: F) -> F:
    """Make `delete` reject extra keys with a hint, keeping its signature."""

    def check(more: tuple[Any, ...]) -> None:
        if more:
            hint = "Use delete_many([key, ...]) for several keys"
            raise WrongType("delete() takes one key", hint=hint)

    @wraps(call)
    def blocking(self: Any, key: Any, *more: Any, **options: Any) -> Any:
        check(more)
        return call(self, key, **options)

    @wraps(call)
    async def awaited(self: Any, key: Any, *more: Any, **options: Any) -> Any:
        check(more)
        return await call(self, key, **options)

    return cast(F, awaited if iscoroutinefunction(call) else blocking)


A_SET = (
    "put(key, value, ttl=seconds) stores a value. set(key) returns a set CRDT: "
    "set(key).add(element)"
)
A_COUNTER = "Use counter(key).increment(by)"
A_REGISTER = "Use register(key).set(value)"
A_FLAG = "Use flag(key).enable() or .disable()"
A_MAP = "`with kv.map(key) as fields:` changes its fields, and map(key).value reads them"
