"""The client across processes: pickling errors, results and clients, and forking."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import inspect
import multiprocessing
import os
import pickle
import signal
import subprocess
import sys
import threading
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import dynamo
import dynamo.testing
from dynamo.client import errors
from dynamo.client.api import pickling
from dynamo.client.causality.context import Context
from dynamo.core.base import messages as m
from dynamo.net.key_files import write_secret
from tests.support.fakes.socket_ring import SocketFakeRing

pytestmark = [pytest.mark.net, pytest.mark.thorough]


@pytest.fixture
def ring() -> Iterator[SocketFakeRing]:
    with SocketFakeRing() as fake:
        yield fake


# --- every error and every result ----------------------------------------------------------------

# Sample values by parameter annotation. A new error needs an entry only for a new annotation.
SAMPLES: dict[str, Any] = {
    "ErrorCode": "unsafe",
    "str": "some text",
    "str | None": "a hint",
    "Any": b"key",
    "int": 3,
    "float": 0.25,
    "bool": True,
    "Sequence[int]": [1, 2],
    "Sequence[str]": ["n1", "n2"],
    "Sequence[Any]": [{"a": 1}, ["b"]],
    "Mapping[str, str] | None": {"h:1": "silent"},
    "Context | None": Context(b"seen"),
    "Callable[[Any, float | None], Any] | None": lambda value, ttl: value,
    "NodeProcess | None": None,
    "Results | None": dynamo.Results(),
    "Mapping[Hashable, Exception] | None": {
        "a": errors.QuorumTimeout("late", key="a", required=2, maybe_applied=True),
        b"b": errors.ConnectionFailed("nobody", {"h:1": "silent"}),
        "c": ValueError("a merge function's own"),
    },
}


def all_errors() -> Iterator[type[errors.DynamoError]]:
    """Yield every subclass of DynamoError in the package."""
    left = [errors.DynamoError]
    while left:
        kind = left.pop(0)
        if kind.__module__.startswith("dynamo."):
            yield kind
            left += [other for other in kind.__subclasses__() if other not in left]


def made(kind: type[errors.DynamoError]) -> errors.DynamoError:
    """Build an error with a sample value for every parameter of its class and its bases."""
    given: dict[str, Any] = {}
    for parent in kind.__mro__:
        if "__init__" not in vars(parent) or not issubclass(parent, errors.DynamoError):
            continue
        parameters = list(inspect.signature(parent.__init__).parameters.values())[1:]
        for each in parameters:
            if each.kind is not each.VAR_KEYWORD:
                given.setdefault(each.name, SAMPLES[each.annotation])
        if not any(each.kind is each.VAR_KEYWORD for each in parameters):
            break
    error = kind(**given)
    error.trace = TRACE
    error.add_note("a note")
    return error


def facts(original: Any) -> Any:
    """Return a comparable form of an object: type, text and attributes, recursively, without
    callbacks.
    """
    if isinstance(original, BaseException):
        attributes = {
            name: facts(each) for name, each in vars(original).items() if name != "_resolve"
        }
        nested = facts(getattr(original, "exceptions", ()))
        return type(original), str(original), repr(original.args), attributes, nested
    if isinstance(original, dict):
        return {key: facts(each) for key, each in original.items()}
    if isinstance(original, list | tuple):
        return type(original), [facts(each) for each in original]
    if type(original).__module__.startswith("dynamo.") and type(original).__eq__ is object.__eq__:
        slots = [name for kind in type(original).__mro__ for name in getattr(kind, "__slots__", ())]
        return type(original), {
            name: facts(getattr(original, name)) for name in slots if not name.startswith("_")
        }
    return original


def there_and_back(original: Any) -> Any:
    return pickle.loads(pickle.dumps(original))


WAYS: list[Callable[[Any], Any]] = [there_and_back, copy.copy, copy.deepcopy]
STEP = dynamo.Step(0.1, "n1", "answers")
TRACE = dynamo.Trace("n1", ["n1"], ["n1", "n2"], 0.25, ("n1",), (), (STEP,))


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("kind", list(all_errors()), ids=lambda kind: kind.__name__)
def test_every_error_survives_pickling_and_copying(
    kind: type[errors.DynamoError], way: Any
) -> None:
    error = made(kind)
    again = way(error)
    assert again is not error
    assert facts(again) == facts(error)
    assert facts(there_and_back(again)) == facts(error)


def test_error_discovery_covers_all_public_errors() -> None:
    public = {
        kind
        for name in dynamo.__all__
        if inspect.isclass(kind := getattr(dynamo, name)) and issubclass(kind, Exception)
    }
    assert public <= set(all_errors())


def results() -> dynamo.Results:
    some = dynamo.Results()
    some.found["a"] = written()
    some.missing.append("b")
    some.failed["c"] = made(errors.QuorumTimeout)
    return some


def written() -> dynamo.Written:
    result = dynamo.Written(Context(b"seen"), [1, 2], ["n1", "n4"], {"n4": "n2"})
    result.trace = TRACE
    return result


def entry(*values: Any) -> dynamo.Entry[Any]:
    return dynamo.Entry("k", list(values), [2.0, 1.0], Context(b"seen"), TRACE, conflict)


def conflict() -> dynamo.ConflictError:
    return dynamo.ConflictError("at home", key="k", siblings=[], context=Context(b""))


# Classes that calls return. Every public class must be in either RESULTS or OTHERS.
RESULTS: dict[str, Callable[[], Any]] = {
    "Context": lambda: Context(b"seen"),
    "Entry": lambda: entry({"a": 1}),
    "LiveEntry": lambda: dynamo.LiveEntry("k", [1], [2.0], Context(b"seen"), TRACE, conflict),
    "Properties": lambda: dynamo.Properties(conflicts="newest", r=1, ttl=3.5),
    "Results": results,
    "Step": lambda: STEP,
    "Trace": lambda: TRACE,
    "UnknownFields": lambda: dynamo.UnknownFields({"email": "ada@example.com"}),
    "Written": written,
}
OTHERS = {
    *("AsyncBatch", "AsyncBucket", "AsyncClient", "AsyncScan", "Batch", "Bucket", "Client"),
    *("Codec", "Collector", "Scan", "Session", "deadline", "request"),
    *("AsyncRange", "AsyncWatch", "Range", "Watch", "LocalRing"),
    *("Counter", "Flag", "Map", "Register", "Set"),
    *("AsyncCounter", "AsyncFlag", "AsyncMap", "AsyncRegister", "AsyncSet"),
    *("CounterChanges", "FlagChanges", "MapChanges", "RegisterChanges", "SetChanges"),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", RESULTS)
def test_every_result_survives_pickling_and_copying(name: str, way: Any) -> None:
    result = RESULTS[name]()
    assert facts(way(result)) == facts(result)


def test_every_public_class_is_classified_in_this_module() -> None:
    classes = {name for name in dynamo.__all__ if inspect.isclass(getattr(dynamo, name))}
    classes -= {name for name in classes if issubclass(getattr(dynamo, name), Exception)}
    assert classes == {*RESULTS, *OTHERS}


def test_resolving_an_unpickled_conflict_suggests_put_with_context() -> None:
    error = dynamo.ConflictError(
        "two values",
        key="k",
        siblings=[2, 1],
        context=Context(b"seen"),
        resolve=lambda value, ttl: value,
    )
    assert copy.copy(error).resolve(3) == copy.deepcopy(error).resolve(3) == 3
    again = there_and_back(error)
    assert (again.key, again.siblings, again.context) == ("k", [2, 1], Context(b"seen"))
    with pytest.raises(dynamo.ConfigurationError, match=r"put\(.*context=error.context\)"):
        again.resolve(3)


def test_unpickled_entry_still_raises_its_conflict() -> None:
    assert there_and_back(entry(1)).value == 1
    with pytest.raises(dynamo.ConflictError, match="at home"):
        _ = copy.copy(entry(2, 1)).value
    with pytest.raises(dynamo.ConflictError, match="'k' has 2 concurrent values") as caught:
        _ = there_and_back(entry(2, 1)).value
    assert caught.value.siblings == [2, 1]
    assert caught.value.context == Context(b"seen")


class Strange(Exception):
    """An exception that can be pickled but not unpickled, which is a common mistake."""

    def __init__(self, one: int, other: int) -> None:
        super().__init__(f"{one} and {other}")


def test_batch_result_pickles_even_if_one_error_does_not() -> None:
    failed = {"a": Strange(1, 2), "b": errors.DiskFull("full", key="b")}
    some = dynamo.Results()
    some.failed.update(failed)
    for again in (there_and_back(some), there_and_back(dynamo.BatchError("some", failed))):
        assert str(again.failed["a"]) == "Strange: 1 and 2"
        assert type(again.failed["b"]) is errors.DiskFull
    assert type(copy.copy(some).failed["a"]) is Strange


def raising(error: Exception) -> None:
    raise error


def test_process_pool_returns_errors_and_results() -> None:
    with ProcessPoolExecutor(1) as pool:
        for kind in (errors.ConnectionFailed, errors.ConflictError, errors.BatchError):
            error = made(kind)
            with pytest.raises(kind) as caught:
                pool.submit(raising, error).result(timeout=30)
            assert str(caught.value) == str(error)
        assert pool.submit(entry, 1).result(timeout=30).value == 1


# --- forks ----------------------------------------------------------------------------------------


def in_a_fork(call: Callable[[], Any]) -> Any:
    """Return what `call` returns or raises in a forked child, with a limit of 20 s."""
    reader, writer = os.pipe()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # fork with threads
        child = os.fork()
    if child == 0:
        try:
            signal.alarm(20)
            try:
                answer = call()
            except BaseException as error:
                answer = error
            with os.fdopen(writer, "wb") as pipe:
                pipe.write(pickle.dumps(answer))
        finally:
            os._exit(0)
    os.close(writer)
    with os.fdopen(reader, "rb") as pipe:
        answer = pipe.read()
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    return pickle.loads(answer)


def put_ids(fake: SocketFakeRing) -> list[bytes]:
    return [each.put_id for _, asked in fake.frames for each in asked if isinstance(each, m.Put)]


def test_client_works_in_both_child_and_parent_after_fork(ring: SocketFakeRing) -> None:
    with dynamo.connect(ring.url, timeout=10) as kv:
        kv["a"] = 1

        def child() -> Any:
            kv["b"] = 2
            values = kv.get_many(["a", "b"]).found, kv.bucket("other").get("a")
            kv.close()
            with pytest.raises(dynamo.ClientClosed):
                kv.get("a")
            return values

        assert in_a_fork(child) == ({"a": 1, "b": 2}, None)
        assert in_a_fork(kv.close) is None
        kv["c"] = 3
        assert kv.get_many(["a", "b", "c"]).found == {"a": 1, "b": 2, "c": 3}
        ids = put_ids(ring)
        assert len(ids) == len(set(ids)) == 3
        assert len({each[:3] for each in ids}) == 2, "those of one session begin alike"


BARE_FORK = """
import asyncio, ctypes, os, signal, sys, threading, dynamo
other = dynamo.connect_async(sys.argv[1], timeout=10)
kv = dynamo.connect(sys.argv[1], timeout=10)
kv["a"] = 1
if ctypes.PyDLL(None).fork() == 0:
    signal.alarm(20)
    threads = [threading.Thread(target=kv.put, args=(f"t{i}", i)) for i in range(4)]
    [thread.start() for thread in threads]
    [thread.join() for thread in threads]
    with dynamo.connect(sys.argv[1], timeout=10) as new:
        print(new["a"], kv["t3"], asyncio.run(other.get("a")), flush=True)
    os._exit(0)
assert os.wait()[1] == 0
print(kv["a"])
kv.close()
other._driver.close()
"""


def test_fork_that_bypasses_python_hooks_is_detected(ring: SocketFakeRing) -> None:
    """uWSGI forks this way. The process has one thread, as such a fork resets none of Python's
    locks.
    """
    command = [sys.executable, "-c", BARE_FORK, ring.url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (done.stdout, done.stderr) == ("1 3 1\n1\n", "")


def test_a_client_that_was_closed_before_the_fork_stays_closed(ring: SocketFakeRing) -> None:
    kv = dynamo.connect(ring.url)
    kv.close()
    assert type(in_a_fork(lambda: kv.get("a"))) is dynamo.ClientClosed


def test_client_works_across_nested_forks(ring: SocketFakeRing) -> None:
    with dynamo.connect(ring.url, timeout=10) as kv:
        kv["a"] = [0]

        def deeper(level: int) -> Any:
            if level % 2:  # only every second child uses the client
                kv.modify("a", lambda value: [*value, level])
            return in_a_fork(lambda: deeper(level + 1)) if level < 4 else kv["a"]

        assert in_a_fork(lambda: deeper(1)) == [0, 1, 3]
        assert kv["a"] == [0, 1, 3]
        ids = put_ids(ring)
        assert len({each[:3] for each in ids}) == 3


def test_fork_while_other_threads_are_making_calls(ring: SocketFakeRing) -> None:
    stop = threading.Event()
    failures: list[BaseException] = []

    def hammer(kv: dynamo.Client, name: str) -> None:
        count = 0
        try:
            while not stop.is_set():
                count += 1
                kv[name] = count
                assert kv[name] == count
                assert kv.put_many({f"{name}{i}": i for i in range(5)}).failed == {}
        except BaseException as error:
            failures.append(error)

    def child() -> Any:
        values: list[Any] = []

        def call(name: str) -> None:
            kv[name] = name
            values.append(kv[name])

        threads = [threading.Thread(target=call, args=(f"child{i}",)) for i in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        return sorted(values)

    with dynamo.connect(ring.url, timeout=10) as kv:
        threads = [threading.Thread(target=hammer, args=(kv, f"t{i}")) for i in range(3)]
        for thread in threads:
            thread.start()
        try:
            for _ in range(20):
                assert in_a_fork(child) == ["child0", "child1", "child2", "child3"]
        finally:
            stop.set()
            for thread in threads:
                thread.join(20)
        assert failures == []


def test_locks_held_by_other_threads_are_reset_after_fork(ring: SocketFakeRing) -> None:
    session = dynamo.Session()
    with dynamo.connect(ring.url, timeout=10) as kv:
        kv.with_session(session)
        kv["a"] = 1
        held, release = threading.Event(), threading.Event()

        def hold() -> None:
            locks = kv._driver._lock, kv._driver.callers.shared._lock, session.memory._lock
            with contextlib.ExitStack() as stack:
                for lock in locks:
                    stack.enter_context(lock)
                held.set()
                release.wait(30)

        holder = threading.Thread(target=hold)
        holder.start()
        held.wait(5)
        try:

            def child() -> Any:
                session.memory.forget(b"a")
                return kv["a"], kv.put("a", 2).acked_by

            assert in_a_fork(child) == (1, ["n1"])
        finally:
            release.set()
            holder.join(5)


def test_asyncio_client_works_after_fork_only_in_a_new_event_loop(ring: SocketFakeRing) -> None:
    kv = dynamo.connect_async(ring.url, timeout=10)

    async def count() -> Any:
        return await kv.modify("a", lambda value: value + 1, default=0)

    async def story() -> None:
        assert await count() == 1
        inside = in_a_fork(lambda: next(count().__await__()))
        assert type(inside) is dynamo.ClientForked
        assert "asyncio.run" in str(inside)
        assert await count() == 2
        await kv.aclose()

    assert in_a_fork(lambda: asyncio.run(count())) == 1  # never used in the parent
    ring.values.clear()
    asyncio.run(story())


def test_asyncio_client_used_before_fork_works_in_both_processes(ring: SocketFakeRing) -> None:
    kv = dynamo.connect_async(ring.url, timeout=10)
    loop = asyncio.new_event_loop()
    loop.run_until_complete(kv.put("a", 1))
    assert in_a_fork(lambda: asyncio.run(kv.get("a"))) == 1
    assert loop.run_until_complete(kv.get("a")) == 1
    loop.run_until_complete(kv.aclose())
    loop.close()


def test_asyncio_client_survives_fork_with_an_unsent_request(ring: SocketFakeRing) -> None:
    kv = dynamo.connect_async(ring.url, timeout=5)

    async def story() -> None:
        await kv.put("a", 1)
        asking = asyncio.create_task(kv.get("a"))
        await asyncio.sleep(0)
        assert kv._driver._flushing, "the question has not left yet"
        assert in_a_fork(lambda: asyncio.run(kv.get("a"))) == 1
        assert await asking == 1
        await kv.aclose()

    asyncio.run(story())


KV: Any = None  # a module-level client, as in an application


def from_global(key: str) -> Any:
    return KV[key]


def test_multiprocessing_with_fork_uses_the_client_of_the_parent(ring: SocketFakeRing) -> None:
    global KV
    with dynamo.connect(ring.url, timeout=10) as KV, warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        KV["a"] = 1
        with multiprocessing.get_context("fork").Pool(2) as pool:
            assert pool.map_async(from_global, ["a"] * 10).get(30) == [1] * 10
        assert KV["a"] == 1


# --- clients as arguments -------------------------------------------------------------------------


def work(kv: dynamo.Bucket[Any], key: str) -> Any:
    return kv[key]


def work_and_close(kv: dynamo.Client, key: str) -> Any:
    with kv:
        return kv[key]


def count(kv: dynamo.AsyncClient) -> Any:
    return asyncio.run(kv.modify("n", lambda value: value + 1, default=0))


def an_async_client(ring: SocketFakeRing) -> dynamo.AsyncClient:
    """Return a closed client, which can still be pickled."""
    kv = dynamo.connect_async(ring.url, timeout=10)
    kv._driver.close()
    return kv


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_client_as_an_argument_opens_one_connection_in_each_worker(
    ring: SocketFakeRing, method: str
) -> None:
    with warnings.catch_warnings(), dynamo.connect(ring.url, timeout=10) as kv:
        warnings.simplefilter("ignore", DeprecationWarning)
        kv["a"] = 1
        context = multiprocessing.get_context(method)
        with ProcessPoolExecutor(1, mp_context=context) as pool:
            assert set(pool.map(work, [kv] * 100, ["a"] * 100)) == {1}
            assert pool.submit(work_and_close, kv, "a").result(30) == 1
            assert pool.submit(work, kv.bucket("other"), "a").exception(30).key == "a"
        assert len(ring.clients) == 2
        assert kv["a"] == 1


def test_unpickled_clients_share_connections_but_close_independently(ring: SocketFakeRing) -> None:
    with dynamo.connect(ring.url, timeout=10) as kv:
        one, other = there_and_back([kv, kv.bucket("default")])
        again = there_and_back(one)
        one["a"] = 1
        assert (other["a"], again["a"], kv["a"]) == (1, 1, 1)
        assert type(one) is dynamo.Client
        assert type(other) is dynamo.Bucket
        one.close()
        with pytest.raises(dynamo.ClientClosed):
            one.get("a")
        assert (other["a"], again["a"], kv["a"]) == (1, 1, 1)
        assert len(ring.clients) == 2
        assert again.metrics()["requests"]["get"]["ok"] == 4
        assert there_and_back(kv).metrics()["requests"]["get"]["ok"] == 0


def test_pickled_view_keeps_its_options_type_merge_function_and_codec(ring: SocketFakeRing) -> None:
    with dynamo.connect(ring.url, timeout=7.5, merge=dynamo.merge.newest, codec="json") as kv:
        view = kv.bucket("carts", type=dict[str, int], merge=dynamo.merge.union).with_options(r=1)
        again = there_and_back(view)
        for mine, its in ((view, again), (kv, there_and_back(kv))):
            assert its._calls.options == mine._calls.options
            assert its.name == mine.name
            assert (its._calls.coder.name, its._calls.coder.type) == (
                mine._calls.coder.name,
                mine._calls.coder.type,
            )
            assert repr(its._calls.merge) == repr(mine._calls.merge)
        view["a"] = {"tea": 1}
        assert again["a"] == {"tea": 1}
        assert (
            there_and_back(kv.bucket("own", codec=Own()))._calls.coder.encode("k", "v") == b"\x80v"
        )


class Own:
    """A custom codec."""

    name, tag = "own", 128

    def encode(self, value: Any) -> bytes:
        return value.encode()

    def decode(self, data: bytes) -> Any:
        return data.decode()


def test_composed_merge_functions_can_be_pickled(ring: SocketFakeRing) -> None:
    by_field = dynamo.merge.by_field({"tags": dynamo.merge.union}, dynamo.merge.greatest(len))
    with dynamo.connect(ring.url, merge=by_field) as kv:
        merge = there_and_back(kv)._calls.merge
    siblings = [{"tags": [1], "name": "Ada"}, {"tags": [2], "name": "Adele"}]
    assert merge(siblings) == by_field(siblings) == {"tags": [2, 1], "name": "Adele"}


def test_unpickled_client_works_after_fork(ring: SocketFakeRing) -> None:
    with dynamo.connect(ring.url, timeout=10) as kv:
        there = there_and_back(kv)
        there["a"] = 1
        assert in_a_fork(lambda: (there["a"], there_and_back(kv)["a"])) == (1, 1)
        assert there["a"] == 1


def test_pickled_views_keep_their_session_and_crdt_handles_work() -> None:
    with dynamo.local(nodes=1, durability="memory") as ring, ring.client(timeout=10) as kv:
        mine = kv.with_session(dynamo.Session(keys_max=7))
        mine["a"] = 1
        again = there_and_back(mine)
        assert again._calls.session.min_versions == mine._calls.session.min_versions != {}
        assert again["a"] == 1
        hits = there_and_back(kv.counter("hits"))
        hits.increment()
        with there_and_back(kv.map("user")) as fields:
            fields.counter("visits").increment(2)
        assert (kv.counter("hits").value, kv.map("user").value) == (1, {"visits": 2})


def test_copied_client_shares_the_original_connections(ring: SocketFakeRing) -> None:
    with dynamo.connect(ring.url) as kv:
        for view in (kv, kv.bucket("other"), an_async_client(ring)):
            for twin in (copy.copy(view), copy.deepcopy({"kv": view})["kv"]):
                assert type(twin) is type(view)
                assert twin._driver is view._driver
                assert twin.name == view.name


def test_access_key_is_pickled_as_a_path_without_the_secret(
    ring: SocketFakeRing, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    secret = "s" * 40
    key = {"name": "app", "public": "p" * 40, "secret": secret, "server": "r" * 40}
    assert write_secret(tmp_path / "app.key", key)
    monkeypatch.chdir(tmp_path)
    with dynamo.connect(ring.url, key="app.key", timeout=0.2) as kv:
        sent = pickle.dumps(kv)
        assert secret.encode() not in sent
        assert str(tmp_path / "app.key").encode() in sent
        (tmp_path / "app.key").unlink()
        again = pickle.loads(sent)  # must not raise, or a pool would hang
        with pytest.raises(dynamo.ConfigurationError, match=r"app\.key"):
            again.get("a")


def test_pickling_a_fake_client_or_scan_raises_a_helpful_error(ring: SocketFakeRing) -> None:
    with pytest.raises(TypeError, match="FakeClient cannot be pickled"):
        pickle.dumps(dynamo.testing.FakeClient())
    with dynamo.connect(ring.url) as kv, pytest.raises(TypeError, match=r"after=.*cursor"):
        pickle.dumps(kv.scan())


def test_cache_of_unpickled_clients_is_bounded(ring: SocketFakeRing) -> None:
    before = {*pickling._shared_drivers._all}
    held = None
    for number in range(pickling.KEPT_MAX + 3):
        with dynamo.connect(ring.url, timeout=10) as kv:
            arrived = there_and_back(kv)
            arrived["a"] = number
            held = held or arrived
    assert len({*pickling._shared_drivers._all} - before) == pickling.KEPT_MAX + 1
    assert held.get("a") == number
    del held


def test_unpickled_asyncio_clients_share_connections_per_event_loop(ring: SocketFakeRing) -> None:
    async def story(kv: dynamo.AsyncClient) -> Any:
        await asyncio.gather(*(there_and_back(kv).put(f"k{i}", i) for i in range(50)))
        async with there_and_back(kv) as one:
            assert await one.get("k7") == 7
        with pytest.raises(dynamo.ClientClosed):
            await one.get("k7")
        assert len(ring.clients) == 1
        slow = asyncio.create_task(there_and_back(kv).get_many([f"k{i}" for i in range(50)]))
        for _ in range(pickling.KEPT_MAX + 1):
            other = there_and_back(an_async_client(ring))
            assert await other.get("k7") == 7
        assert len((await slow).found) == 50

    kv = an_async_client(ring)
    asyncio.run(story(kv))
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool:
        assert list(pool.map(count, [kv] * 5)) == [1, 2, 3, 4, 5]


def test_process_with_unpickled_clients_exits_without_warnings(ring: SocketFakeRing) -> None:
    """With all warnings enabled, and without closing the unpickled clients."""
    program = (
        "import asyncio, pickle, sys\n"
        "kv, other = pickle.load(sys.stdin.buffer)\n"
        "kv['a'] = 1\n"
        "assert asyncio.run(other.get('a')) == 1\n"
    )
    with dynamo.connect(ring.url, timeout=10) as kv:
        sent = pickle.dumps([kv, an_async_client(ring)])
    ended = subprocess.run(
        [sys.executable, "-X", "dev", "-c", program], input=sent, capture_output=True, timeout=60
    )
    assert (ended.returncode, ended.stderr) == (0, b"")
