"""The rows of the web backends and the gateway, beside Redis and etcd's HTTP interface."""

from __future__ import annotations

import json
from base64 import b64encode
from dataclasses import replace
from functools import partial
from http.client import HTTPConnection
from typing import Any

import django
import flask
import flask_caching
import redis
from django.conf import settings
from django.core.cache import caches

from bench.common.deployed import DYNAMO
from bench.features.client_rows import NUMBERS, small_values
from bench.features.rows import LARGE, SMALL, TIMEOUT_S, Row, Rows, Stores, Task, both
from bench.peers.servers import HOST, ports
from dynamo.embedded.processes import _environment


def django_backends(stores: Stores) -> Rows:
    settings.configure(
        SECRET_KEY="bench",
        DYNAMO_URL=stores.url,
        SESSION_CACHE_ALIAS="redis",
        CACHES={
            "default": {
                "BACKEND": "dynamo.integrations.django.cache.DynamoCache",
                "OPTIONS": {"timeout": TIMEOUT_S},
            },
            "redis": {
                "BACKEND": "django.core.cache.backends.redis.RedisCache",
                "LOCATION": f"redis://{HOST}:{stores.redis_port}/2",
            },
        },
    )
    django.setup()
    from django.contrib.sessions.backends.cache import SessionStore as RedisSession

    from dynamo.integrations.django.sessions import SessionStore

    pair, twenty = (caches["default"], caches["redis"]), small_values(20)
    clear = [Task(cache.clear, reset=partial(cache.set_many, twenty)) for cache in pair]
    yield Row("Django: clear of 20", *clear)
    for cache in pair:
        cache.set_many(twenty | {"key": SMALL, "n": 0})
    yield both("Django: set", lambda cache: cache.set("key", SMALL), *pair, calls=50)
    yield both("Django: get", lambda cache: cache.get("key"), *pair, calls=100, expected=SMALL)
    yield both("Django: incr", lambda cache: cache.incr("n"), *pair, calls=30)
    yield both("Django: set_many of 20", lambda cache: cache.set_many(twenty), *pair, calls=10)
    yield both("Django: get_many of 20", lambda cache: cache.get_many(twenty), *pair, calls=10)

    def save(kind: Any, key: str | None) -> str:
        session = kind(key)
        session["n"] = next(NUMBERS)
        session.save()
        return str(session.session_key)

    saves = [Task(partial(save, kind, save(kind, None))) for kind in (SessionStore, RedisSession)]
    yield Row("Django: session load and save", *saves, calls=30)


def flask_cache(stores: Stores) -> Rows:
    app = flask.Flask(__name__)
    ours = {
        "CACHE_TYPE": "dynamo.integrations.flask_caching.DynamoCache",
        "CACHE_DYNAMO_URL": stores.kv.bucket("flask"),
    }
    url = f"redis://{HOST}:{stores.redis_port}/3"
    theirs = {"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": url}
    pair = [flask_caching.Cache(app, config=config) for config in (ours, theirs)]
    with app.app_context():
        for cache in pair:
            cache.set("key", SMALL)
        yield both("Flask: set", lambda cache: cache.set("key", SMALL), *pair, calls=50)
        yield both("Flask: get", lambda cache: cache.get("key"), *pair, calls=100, expected=SMALL)


def gateway(stores: Stores) -> Rows:
    http_port, redis_port = ports(2)
    command = [*DYNAMO, "gateway", "--url", stores.url, "--workers", "1"]
    command += ["--port", str(http_port), "--redis-port", str(redis_port)]
    stores.servers.launch("gateway", [*command, "--timeout", str(TIMEOUT_S)], _environment())
    stores.servers.await_true("the gateway", partial(_is_ready, http_port))
    stores.pids["dynamo"].append(stores.servers.pids[-1])
    with redis.Redis(port=redis_port, socket_timeout=TIMEOUT_S) as listener:
        yield from _redis_listener(stores, listener)
    for row in _http(stores, HTTPConnection(HOST, http_port)):
        yield replace(row, peer=row.peer if stores.etcd_address else None, peer_name="etcd")
    stores.pids["dynamo"].pop()
    stores.servers.kill_last()


def _is_ready(port: int) -> bool:
    try:
        return bool(_request(HTTPConnection(HOST, port), "GET", "/readyz"))
    except OSError, ValueError:
        return False


def _redis_listener(stores: Stores, listener: redis.Redis) -> Rows:
    size, pair = 100 * stores.scale, (listener, stores.redis)
    values = small_values(size)
    stores.redis.flushdb()
    for client in pair:
        client.mset(values)
    yield both(
        "listener: SCAN",
        lambda client: len(list(client.scan_iter(count=1_000))),
        *pair,
        calls=2,
        size=size,
        expected=size,
    )
    yield both("listener: MSET", lambda client: client.mset(values), *pair, calls=3, size=size)
    yield both("listener: MGET", lambda client: client.mget(values), *pair, calls=3, size=size)
    for label, value, calls in ("100 B", SMALL, 50), ("1 MB", LARGE, 3):
        sets = [partial(client.set, label, value) for client in pair]
        yield Row(f"listener: SET {label}", Task(sets[0]), Task(sets[1]), calls)
        ours, peer = (Task(partial(x.get, label), load) for x, load in zip(pair, sets, strict=True))
        yield Row(f"listener: GET {label}", ours, peer, calls, expected=value)
    yield both("listener: INCR", lambda client: client.incr("number"), *pair, calls=30)


def _request(connection: HTTPConnection, method: str, path: str, body: Any = None) -> bytes:
    kind = "application/octet-stream" if isinstance(body, bytes) else "application/json"
    connection.request(method, path, body, {"Content-Type": kind} if body else {})
    response = connection.getresponse()
    content = response.read()
    if response.status >= 300:
        raise ValueError(f"{method} {path} failed: {content[:200]!r}")
    return content


def _http(stores: Stores, connection: HTTPConnection) -> Rows:
    ours, peer = partial(_request, connection), HTTPConnection(stores.etcd_address or HOST)

    def etcd(verb: str, **fields: bytes) -> Any:
        body = json.dumps({name: b64encode(value).decode() for name, value in fields.items()})
        return partial(_request, peer, "POST", f"/v3/kv/{verb}", body)

    for label, value, calls in ("100 B", SMALL, 50), ("1 MB", LARGE, 3):
        path, key = f"/v1/buckets/http/keys/{len(value)}", label.encode()
        put, etcd_put = partial(ours, "PUT", path, value), etcd("put", key=key, value=value)
        yield Row(f"HTTP: PUT {label}", Task(put), Task(etcd_put), calls)
        get, etcd_get = (
            Task(partial(ours, "GET", path), put),
            Task(etcd("range", key=key), etcd_put),
        )
        yield Row(f"HTTP: GET {label}", get, etcd_get, calls, expected=value)
    size = 100 * stores.scale
    values, path = small_values(size), f"/v1/buckets/listed/keys?limit={min(size, 1_000)}"
    yield Row(
        "HTTP: list",
        Task(
            lambda: len(json.loads(ours("GET", path))["entries"]),
            partial(stores.kv.bucket("listed").put_many, values),
        ),
        Task(
            etcd("range", key=b"user:", range_end=b"user;"),
            lambda: [etcd("put", key=key.encode(), value=SMALL)() for key in values],
        ),
        3,
        size,
        expected=min(size, 1_000),
    )
