"""Calls that fingers know from redis-py, dict, diskcache and others, and what to use here instead.

They raise, rather than work: what looks the same would mean something else in a store whose keys
are spread over a ring and written on both sides of a split. `hasattr` says that they are not there.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from inspect import iscoroutinefunction
from typing import Any, TypeVar, cast

from dynamo.client.errors import NoSuchCall, WrongType

F = TypeVar("F", bound=Callable[..., Any])

DELETE_ALL = "use delete_all(prefix), which scans the bucket and deletes its keys one by one"

_INSTEAD = {
    "counter(key).increment() counts, .decrement() counts down, and .value has the sum": (
        "incr increment incrby incrbyfloat decr decrement decrby"
    ),
    "put(key, value, ttl=seconds) stores a value for a while": ("setex psetex set_with_ttl"),
    "use touch(key, ttl) to change the expiry, or touch(key, None) to remove it": (
        "expire expireat pexpire pexpireat persist"
    ),
    "use ttl(key) or read(key).expires_at": ("pttl expiretime pexpiretime"),
    "read(key).exists says whether there is a value": "exists has_key contains",
    "scan(prefix) goes through all entries of a bucket, lazily: each has .key and .value": (
        "keys items values iterkeys iteritems itervalues scan_iter iter_keys popitem peekitem "
        "randomkey dbsize size count"
    ),
    DELETE_ALL: ("flushdb flushall flush delete_pattern delete_prefix"),
    "put_many({key: value}) writes many keys, each for itself": (
        "update mset set_many setmany set_multi multi_set"
    ),
    "get_many([key, ...]) reads many keys, each for itself": (
        "mget getmany get_all get_multi multi_get"
    ),
    "delete(key) removes a key, delete_many([key, ...]) many": (
        "unlink remove discard delete_multi mdel"
    ),
    "put(key, value) stores a value": "store save write insert set_value",
    "setdefault(key, value) stores a value where there is none; two clients may both do so": (
        "get_or_set get_or_create"
    ),
    "use add(key, value) to store a value only if the key has none": "setnx msetnx",
    "use put(key, value, if_match=entry) with an entry from read(key)": "cas compare_and_set",
    "pop(key, None) returns a value and removes it": "getdel",
    "modify(key, function) replaces a value by what the function makes of it": (
        "getset append replace transform"
    ),
    "`with kv.map(key) as fields: fields.register(name).set(value)` writes fields of a map, and "
    "map(key).value reads them": (
        "hset hsetnx hmset hget hmget hgetall hdel hexists hkeys hvals hlen hincrby hincrbyfloat "
        "hscan hscan_iter"
    ),
    "set(key).add(element) puts an element into a set, .discard(element) takes it out, and .value "
    "has all": "sadd srem smembers sismember smismember scard spop sscan sscan_iter",
    "a list is a value: modify(key, lambda items: [*items, item], default=[]). For a queue, whose "
    "items go to one taker each, use a message broker": (
        "lpush rpush lpushx rpushx lpop rpop blpop brpop lrange llen lindex lset linsert lrem "
        "ltrim lmove push pull xadd xread"
    ),
    "there are no sorted sets: keep a dict of scores as a map of counters or registers, map(key), "
    "and sort what .value gives": (
        "zadd zrem zrange zrevrange zrangebyscore zrank zrevrank zscore zincrby zcard zcount"
    ),
    "`with kv.batch() as changes:` sends many changes together. Nothing is a transaction here": (
        "pipeline transaction transact multi watch atomic"
    ),
    "a lock needs one place that decides, which this store does without: use a service that has "
    "one, such as etcd or a SQL database": "lock",
    "there are no messages here: use a message broker": "publish subscribe pubsub",
    "metrics() has what this client has counted": "info stats",
    "every put has been stored when it returns": "commit sync",
    "what connect() made is closed by close(), and what connect_async() made by `await aclose()`; "
    "their buckets need no closing": "close aclose disconnect",
}
INSTEAD = {name: hint for hint, names in _INSTEAD.items() for name in names.split()}


class Unsupported:
    """Stands where there is no call. (A `__getattr__` would slow all attributes down.)"""

    def __init__(self, name: str, hint: str) -> None:
        self._name = name
        self._hint = hint

    def __get__(self, bucket: Any, kind: type) -> Any:
        raise NoSuchCall(f"a {kind.__name__} has no {self._name}(): {self._hint}")


class Reflexes:
    """Has a hint for calls that a bucket has not."""

    __slots__ = ()

    def __dir__(self) -> list[str]:
        hinted = {*INSTEAD, "clear"}
        return [name for name in super().__dir__() if name not in hinted or hasattr(self, name)]


for _name, _text in INSTEAD.items():
    setattr(Reflexes, _name, Unsupported(_name, _text))


def only_a_key(hint: str) -> Callable[[F], F]:
    """Refuse further arguments of a call that takes a key, with a hint. It looks as it did."""

    def decorate(call: F) -> F:
        @wraps(call)
        def checked(self: Any, key: Any, *more: Any, ttl: Any = None, **options: Any) -> Any:
            if more or options:
                raise WrongType(f"{call.__name__}() takes a key, and ttl=", hint=hint)
            return call(self, key, ttl=ttl)

        return cast(F, checked)

    return decorate


def one_key(call: F) -> F:
    """Refuse further keys of a delete, with a hint. It looks as it did."""

    def check(more: tuple[Any, ...]) -> None:
        if more:
            hint = "delete_many([key, ...]) removes many"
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
    "put(key, value, ttl=seconds) stores a value. set(key) is a set that merges by itself: "
    "set(key).add(element)"
)
A_COUNTER = "counter(key).increment(by) counts"
A_REGISTER = "register(key).set(value) writes it"
A_FLAG = "flag(key).enable() turns it on, .disable() off"
A_MAP = "`with kv.map(key) as fields:` changes its fields, and map(key).value reads them"
