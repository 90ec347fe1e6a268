"""The Redis commands that the listener refuses, and the reasons that their errors give."""

from __future__ import annotations

from dynamo.frontends.gateway.redis.replies import UNSUPPORTED, ReplyError, refused, shown

_NAMES = {
    "keys are on different nodes and cannot be locked": "watch unwatch msetnx rename renamenx",
    "dynamo cannot run a script atomically, so Lua locks and rate limiters do not work": (
        "eval eval_ro evalsha evalsha_ro script fcall fcall_ro function"
    ),
    "dynamo has no publish/subscribe, because no server sees all messages": (
        "publish spublish subscribe psubscribe ssubscribe unsubscribe punsubscribe sunsubscribe "
        "pubsub monitor"
    ),
    "dynamo has no queues, because it cannot deliver an element to only one consumer": (
        "blpop brpop brpoplpush blmove blmpop bzpopmin bzpopmax bzmpop "
        "xadd xread xreadgroup xgroup xack xlen xrange"
    ),
    "dynamo serves only strings, not hashes, lists, sets or sorted sets": (
        "hset hsetnx hmset hget hmget hgetall hdel hexists hincrby hkeys hvals hlen hscan "
        "lpush rpush lpop rpop rpoplpush lmove lrange llen lrem ltrim lindex lset "
        "sadd srem smembers sismember scard spop sscan "
        "zadd zrem zcard zcount zscore zincrby zrange zrangebyscore zremrangebyscore zscan"
    ),
    "the ring's consistency levels decide how many replicas a write waits for": "wait waitaof",
    "other applications may use the other databases; use FLUSHDB": "flushall",
    "counting keys requires a scan of the ring; use SCAN": "dbsize",
}
REASONS = {name.encode(): reason for reason, names in _NAMES.items() for name in names.split()}


def refusal(request: list[bytes]) -> ReplyError:
    """Return the error for a command that the listener does not have."""
    name = request[0].lower()
    if name not in REASONS:
        return refused(f"unknown command '{shown(request[0])}': see `dynamo docs redis`")
    return refused(f"{name.decode().upper()} is not supported: {REASONS[name]}")


def is_django_redis_increment(request: list[bytes]) -> bool:
    """After an ordinary error of this script, django-redis miscounts with GET and SET."""
    return request[0].lower() == b"eval" and b"redis.call('INCRBY'" in b"".join(request[1:2])


def not_a_lock(condition: str) -> ReplyError:
    return ReplyError(
        f"SET NX is not a lock: {condition}, several clients can succeed. "
        "If that is acceptable, start the gateway with --redis-allow-nx",
        UNSUPPORTED,
    )


def nx_turned_off() -> ReplyError:
    return ReplyError("SET NX is not a lock, and this gateway has --redis-refuse-nx", UNSUPPORTED)


def across_keys() -> ReplyError:
    return refused(
        "keys are on different nodes, so a transaction on several keys can have only plain SETs "
        "or MSET with their expiries, or only DELs"
    )


def in_transaction(name: bytes) -> ReplyError:
    return refused(f"{shown(name).upper()} is not supported in a transaction")


def after_refusal() -> ReplyError:
    return refused("this command was not queued, because its transaction has been refused")
