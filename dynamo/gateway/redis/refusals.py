"""The Redis commands that the listener refuses, and the reasons that their errors give."""

from __future__ import annotations

from dynamo.gateway.redis.replies import UNSUPPORTED, ReplyError, shown

_NAMES = {
    "dynamo has no transactions, because keys are on different nodes and cannot be locked": (
        "multi watch unwatch exec discard msetnx rename renamenx"
    ),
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
        arguments = ""
        for argument in request[1:]:
            if len(arguments) >= 128:
                break
            arguments += f"'{shown(argument[: 128 - len(arguments)])}' "
        text = f"unknown command '{shown(request[0])}', with args beginning with: {arguments}"
        return ReplyError(text)
    # If EVAL gets an ordinary error, django-redis increments with GET and SET, which miscounts.
    # redis-py raises NOAUTH as another class of exception, which reaches the application.
    code = "NOAUTH" if name == b"eval" else UNSUPPORTED
    return ReplyError(f"{name.decode().upper()} is not supported: {REASONS[name]}", code)


def not_a_lock(condition: str) -> ReplyError:
    return ReplyError(
        f"SET NX is not a lock: {condition}, several clients can succeed. "
        "If that is acceptable, start the gateway with --redis-allow-nx",
        UNSUPPORTED,
    )


def nx_turned_off() -> ReplyError:
    return ReplyError("SET NX is not a lock, and this gateway has --redis-refuse-nx", UNSUPPORTED)


def in_transaction() -> ReplyError:
    return ReplyError("this command was not run, because it follows a refused MULTI", UNSUPPORTED)
