"""redis-py, and the Django and Flask libraries that use it."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

pytestmark = [pytest.mark.thorough, pytest.mark.net]

redis_py = pytest.importorskip("redis", reason="needs the test-thorough extra")
BINARY = bytes(range(256))
TIMEOUT_S = 60  # after a timeout, redis-py would send a command again


def connect(port, **options):
    return redis_py.Redis("127.0.0.1", port, socket_timeout=TIMEOUT_S, **options)


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_runs_the_supported_commands(port, protocol):
    with connect(port, protocol=protocol, client_name="app") as client:
        assert client.ping()
        assert client.client_getname() in ("app", b"app")
        assert client.info()["redis_mode"] == "standalone"
        assert client.config_get("databases") == {"databases": "16"}
        assert client.command()["get"]["arity"] == 2
        assert client.set(BINARY, BINARY, ex=1000)
        assert client.set(BINARY, "new", keepttl=True, xx=True, get=True) == BINARY
        assert 0 < client.ttl(BINARY) <= 1000
        assert client.set("missing", 1, xx=True) is None
        assert client.getex(BINARY, persist=True) == b"new"
        assert client.pttl(BINARY) == -1
        assert client.expireat(BINARY, 4_000_000_000, nx=True)
        assert client.expiretime(BINARY) == 4_000_000_000
        assert client.persist(BINARY)
        assert client.getdel(BINARY) == b"new"
        assert client.mset({"a": 1, "b": ""})
        assert client.mget("a", "missing", "b") == [b"1", None, b""]
        assert (client.incr("a", 9), client.decr("a"), client.incrbyfloat("a", 0.5)) == (10, 9, 9.5)
        assert (client.type("a"), client.strlen("a"), client.exists("a", "b")) == (b"string", 3, 2)
        assert sorted(client.scan_iter()) == sorted(client.keys()) == [b"a", b"b"]
        pipeline = client.pipeline(transaction=False).incr("n").incr("n").expire("n", 1000).get("n")
        assert pipeline.execute() == [1, 2, True, b"2"]
        assert (client.delete("a", "missing"), client.unlink("b")) == (1, 1)


@pytest.mark.parametrize("protocol", [2, 3])
def test_asyncio_redis_py_counts_exactly_and_reports_a_refused_transaction(port, protocol):
    async def count():
        options = {"protocol": protocol, "socket_timeout": TIMEOUT_S}
        async with redis_py.asyncio.Redis(host="127.0.0.1", port=port, **options) as client:
            counts = await asyncio.gather(*(client.incr("n") for _ in range(20)))
            assert sorted(counts) == [*range(1, 21)]
            with pytest.raises(redis_py.ResponseError, match="UNSUPPORTED"):
                await client.pipeline().incr("n").incr("missing").execute()
            assert await client.mget("n", "missing") == [b"20", None]
            assert [key async for key in client.scan_iter()] == [b"n"]

    asyncio.run(count())


def subscribe(client):
    with client.pubsub() as subscription:
        subscription.subscribe("channel")
        subscription.get_message(timeout=TIMEOUT_S)


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_raises_for_refused_calls_and_can_continue(port, protocol):
    with connect(port, protocol=protocol) as client:
        for call in (
            lambda: client.pipeline().set("k", 1).incr("n").execute(),
            lambda: client.transaction(lambda pipeline: pipeline.set("k", 1), "k"),
            lambda: client.lock("k").acquire(),
            lambda: client.setnx("k", 1),
            lambda: client.register_script("return 1")(),
            lambda: client.hset("k", "field", 1),
            lambda: client.blpop("k"),
            lambda: subscribe(client),
        ):
            with pytest.raises(redis_py.ResponseError, match="UNSUPPORTED"):
                call()
            assert client.mget("k", "n") == [None, None]


def test_redis_py_does_not_repeat_a_write_with_an_unknown_outcome(proxy, redis):
    async def increment():
        options = {"host": "127.0.0.1", "port": proxy.port, "socket_timeout": TIMEOUT_S}
        async with redis_py.asyncio.Redis(**options) as client:
            await client.incr("n")

    proxy.errors["INCRBY"] = "MAYBEAPPLIED"
    with connect(proxy.port) as client:
        for call in (
            lambda: client.incr("n"),
            client.pipeline(transaction=False).incr("n").execute,
            lambda: asyncio.run(increment()),
        ):
            with pytest.raises(redis_py.ResponseError, match="MAYBEAPPLIED"):
                call()
    assert redis("GET", "n") == b"3"


@pytest.mark.slow
def test_with_nx_allowed_a_lock_of_redis_py_raises_when_it_is_released(nx_port):
    with connect(nx_port) as client:
        lock = client.lock("k", timeout=1000)
        assert lock.acquire()
        with pytest.raises(redis_py.ResponseError, match="UNSUPPORTED"):
            lock.release()
        assert lock.locked()


# --- Django ---------------------------------------------------------------------------------------

DJANGO, DJANGO_REDIS = "django.core.cache.backends.redis", "django_redis.cache"


@pytest.fixture
def open_cache():
    """A function that returns a cache of Django, without configuring the whole process."""
    conf = pytest.importorskip("django.conf", reason="needs the test-thorough extra")
    previous, opened = conf.settings._wrapped, []
    conf.settings._wrapped = conf.UserSettingsHolder(conf.global_settings)

    def open_cache(backend, port):
        module = pytest.importorskip(backend, reason="needs the test-thorough extra")
        cache = module.RedisCache(f"redis://127.0.0.1:{port}?socket_timeout={TIMEOUT_S}", {})
        opened.append((cache._cache if backend == DJANGO else cache.client).get_client(write=True))
        return cache

    yield open_cache
    conf.settings._wrapped = previous
    for client in opened:
        client.connection_pool.disconnect()


@pytest.mark.parametrize("backend", [DJANGO, DJANGO_REDIS])
def test_a_django_cache_stores_values_and_raises_for_refused_calls(backend, port, open_cache):
    cache = open_cache(backend, port)
    cache.set("k", {"a": BINARY})
    cache.set("n", 1, timeout=None)
    assert cache.get_many(["k", "n", "missing"]) == {"k": {"a": BINARY}, "n": 1}
    assert (cache.touch("n", 1000), cache.touch("n", None)) == (True, True)
    assert (cache.touch("missing"), cache.has_key("k")) == (False, True)
    assert cache.incr_version("k") == 2
    assert (cache.get("k"), cache.get("k", version=2)) == (None, {"a": BINARY})
    for call in (
        lambda: cache.add("new", 1),
        lambda: cache.get_or_set("new", 1),
    ):
        with pytest.raises(redis_py.ResponseError, match="UNSUPPORTED"):
            call()
        assert cache.get_many(["new", "n"]) == {"n": 1}
    assert cache.delete("k", version=2)
    cache.delete_many(["n", "missing"])
    assert cache.get("n") is None
    cache.set("k", 1)
    cache.clear()
    assert cache.get("k") is None


def test_djangos_own_cache_counts_exactly(port, open_cache):
    cache = open_cache(DJANGO, port)
    cache.set("n", 0)
    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(cache.incr, ["n"] * 20)) == [*range(1, 21)]
    assert cache.decr("n", 5) == 15


def test_django_redis_raises_instead_of_incrementing_with_get_and_set(port, open_cache):
    cache = open_cache(DJANGO_REDIS, port)
    cache.set("n", 1)
    for call in (cache.incr, cache.decr):
        with pytest.raises(redis_py.RedisError, match="EVAL is not supported"):
            call("n")
        assert cache.get("n") == 1


def test_the_additional_methods_of_django_redis_work_or_raise(port, open_cache):
    cache = open_cache(DJANGO_REDIS, port)
    cache.set("k", 1, timeout=None)
    assert (cache.ttl("k"), cache.expire("k", 1000)) == (None, True)
    assert 0 < cache.pttl("k") <= 1_000_000
    assert cache.persist("k")
    assert cache.keys("*") == [*cache.iter_keys("*")] == ["k"]
    for call in (
        lambda: cache.lock("k").acquire(),
        lambda: cache.sadd("k", 1),
    ):
        with pytest.raises(redis_py.ResponseError, match="UNSUPPORTED"):
            call()
        assert cache.get("k") == 1
    cache.set("other", 1)
    assert (cache.delete_pattern("*"), cache.keys("*")) == (2, [])


@pytest.mark.parametrize("backend", [DJANGO, DJANGO_REDIS])
def test_a_django_cache_sets_many_keys_with_their_timeout(backend, port, redis, open_cache):
    cache, values = open_cache(backend, port), {"a": 1, "b": BINARY}
    cache.set_many(values, timeout=1000)
    assert cache.get_many(values) == values
    assert all(0 < redis("TTL", f":1:{key}") <= 1000 for key in values)
    cache.set_many(values, timeout=None)
    assert [redis("TTL", f":1:{key}") for key in values] == [-1, -1]


@pytest.mark.parametrize("backend", [DJANGO, DJANGO_REDIS])
def test_a_django_cache_reports_a_write_with_an_unknown_outcome(backend, proxy, open_cache):
    proxy.errors["SET"] = "MAYBEAPPLIED"
    with pytest.raises(redis_py.ResponseError, match="MAYBEAPPLIED"):
        open_cache(backend, proxy.port).set("k", 1)
    assert proxy.failures == {"SET": 1}


@pytest.mark.slow
@pytest.mark.parametrize("backend", [DJANGO, DJANGO_REDIS])
def test_with_nx_allowed_a_django_cache_can_add(backend, nx_port, open_cache):
    cache = open_cache(backend, nx_port)
    assert (cache.add("k", 1), cache.add("k", 2)) == (True, False)
    assert (cache.get_or_set("k", 3), cache.get_or_set("new", 4)) == (1, 4)


@pytest.mark.slow
@pytest.mark.parametrize("backend", [DJANGO, DJANGO_REDIS])
def test_django_creates_a_session_only_with_nx_allowed(
    backend, port, nx_port, open_cache, monkeypatch
):
    from django.contrib.sessions.backends import cache as sessions

    monkeypatch.setattr(sessions, "caches", {"default": open_cache(backend, port)})
    with pytest.raises(redis_py.ResponseError, match="--redis-refuse-nx"):
        sessions.SessionStore().create()
    monkeypatch.setattr(sessions, "caches", {"default": open_cache(backend, nx_port)})
    session = sessions.SessionStore()
    session["user"] = "ada"
    session.save()
    assert sessions.SessionStore(session.session_key)["user"] == "ada"


# --- Flask ----------------------------------------------------------------------------------------


@pytest.mark.slow
def test_flask_session_keeps_a_session_and_reports_errors(proxy, redis):
    flask_session = pytest.importorskip("flask_session", reason="needs flask-session")
    from flask import Flask, session

    app = Flask(__name__)

    @app.get("/add")
    def add():
        session["count"] = session.get("count", 0) + 1
        return str(session["count"])

    @app.get("/login")
    def login():
        app.session_interface.regenerate(session)
        return ""

    @app.get("/logout")
    def logout():
        session.clear()
        return ""

    with closing(connect(proxy.port)) as client:
        app.config.update(SESSION_TYPE="redis", SESSION_REDIS=client)
        flask_session.Session(app)
        browser = app.test_client()
        assert browser.get("/add").text == "1"
        (first,) = redis("KEYS", "*")
        browser.get("/login")
        (second,) = redis("KEYS", "*")
        assert first != second
        assert redis("TTL", second) > 0
        for errors in ({"GET": "UNAVAILABLE"}, {"SET": "MAYBEAPPLIED"}):
            proxy.errors = errors
            assert browser.get("/add").status_code == 500
        proxy.errors = {}
        assert browser.get("/add").text == "3"
        browser.get("/logout")
        assert redis("KEYS", "*") == []
