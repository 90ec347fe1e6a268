"""`watch` on fake clients and simulated rings."""

from __future__ import annotations

import asyncio
import gc
import pickle
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from msgspec.structs import replace

import dynamo
from dynamo.client.protocol.waits import Limit
from dynamo.client.watching import subscriptions, watcher
from dynamo.client.watching.versions import Version
from dynamo.core.base import messages as m
from dynamo.core.coordinator import waiters
from dynamo.core.values.context import seal_context
from dynamo.sim import Ring
from dynamo.testing import FakeAsyncClient, FakeClient

pytestmark = pytest.mark.thorough

SOON = 0.2  # virtual seconds, and less than the polling interval
BRIEF = 0.02


@pytest.fixture
def ring():
    with Ring(nodes=3, seed=1) as running:
        yield running


@pytest.fixture(params=["fake", "ring"])
def store(request):
    """A client, and the function that advances its time."""
    if request.param == "fake":
        fake = FakeClient()
        return fake, fake.advance
    ring = request.getfixturevalue("ring")
    return ring.client(), ring.advance


def reads(kv) -> int:
    return kv.metrics()["requests"]["get"]["ok"]


def drain(watch, seconds=SOON) -> list:
    return [(entry.key, entry.value) for entry in iter(lambda: watch.poll(seconds), None)]


def test_puts_siblings_deletes_and_expiry_are_changes(store):
    kv, advance = store
    watch = kv.watch("k")
    assert not next(watch).exists
    kv["k"] = 1
    assert watch.poll(SOON).value == 1
    kv.put("k", 2, context=None)
    assert sorted(watch.poll(SOON).siblings) == [1, 2]
    del kv["k"]
    assert not watch.poll(SOON).exists
    kv.put("k", 3, ttl=2)
    assert watch.poll(SOON).value == 3
    kv["other"] = 1
    assert watch.poll(BRIEF) is None
    advance(2)
    assert not watch.poll(SOON).exists
    kv.counter("k").increment(4)
    assert watch.poll(SOON).value == 4


def test_a_slow_consumer_gets_only_the_latest_state(store):
    kv, advance = store
    watch = kv.watch("k")
    next(watch)
    for pause in (0, 40):
        for number in range(30):
            kv["k"] = number + pause
        advance(pause)
        assert drain(watch) == [("k", 29 + pause)]


@pytest.mark.parametrize("timeout", [0, 0.001])
def test_a_poll_that_is_shorter_than_a_round_trip_notices_a_change(store, timeout):
    kv, advance = store
    watch = kv.watch("k")
    next(watch)
    for number in range(5):
        kv.put("k", number, w="all")
        advance(0.05)
        assert watch.poll(timeout).value == number
        assert watch.poll(timeout) is None


def test_a_group_watch_reads_fewer_keys_at_once_after_a_timeout():
    group = FakeClient().group("ada")
    watch = group.watch()
    assert watch.poll(0) is None
    group.put_many(dict.fromkeys(range(20), 1))
    group.fail(None, dynamo.QuorumTimeout, op="get")
    assert next(watch).key == 0
    assert reads(group) == watcher.SMALL_PAGE_KEYS
    assert len(drain(watch, 0)) == 19


def test_after_skips_only_the_named_version(store):
    kv, _ = store
    kv["k"] = 1
    seen = kv.read("k")
    watch = kv.watch("k", after=seen.etag)
    assert watch.poll(BRIEF) is None
    kv["k"] = 2
    assert watch.poll(SOON).value == next(kv.watch("k", after=seen)).value == 2


def test_a_group_yields_its_entries_in_order_and_then_reads_only_what_changed(store):
    kv, advance = store
    group = kv.group("ada")
    group.put_many(dict.fromkeys(range(300), "on"))
    watch, one = group.watch(), group.watch(7)
    assert drain(watch) == [(number, "on") for number in range(300)]
    assert next(one).value == "on"
    before = reads(kv)
    kv.group("adam")[7] = kv["ada"] = "unrelated"
    del group[7]
    group.put(300, "new", ttl=3)
    assert drain(watch) == [(7, None), (300, "new")]
    assert not one.poll(SOON).exists
    advance(3)
    assert drain(watch) == [(300, None)]
    assert reads(kv) - before < 15


def test_a_group_is_reread_when_more_keys_change_than_a_node_remembers(store, monkeypatch):
    monkeypatch.setattr(waiters, "TOPIC_KEYS_MAX", 5)
    group = store[0].group("ada")
    watch = group.watch()
    assert watch.poll(SOON) is None
    group.put_many(dict.fromkeys(range(6), 1))
    assert drain(watch) == [(number, 1) for number in range(6)]


NETWORKS = {
    "healthy": lambda ring: None,
    "distant nodes": lambda ring: [ring.slow(name, network=0.04) for name in ring.nodes],
    "one slow node": lambda ring: ring.slow("n3", network=0.07),
    "one node down": lambda ring: ring.kill("n3"),
    "one silent node": lambda ring: ring.pause("n3"),
}
SLOW_NETWORKS = ("distant nodes", "one slow node")  # the positions follow the first listing


def initial_state(watch) -> dict:
    state = {}
    while not watch.initial_complete:
        if entry := watch.poll(0):
            state[entry.key] = entry.value
    return state


@pytest.mark.parametrize("network", NETWORKS)
@pytest.mark.parametrize("from_now", [False, True])
def test_a_group_watch_reads_each_initial_value_once(ring, network, from_now):
    items = dict.fromkeys(range(watcher.PAGE_KEYS + 72), 1)
    ring.client().group("ada").put_many(items, w="all")
    NETWORKS[network](ring)
    group = ring.client(timeout=5).group("ada")
    watch = group.watch(from_now=from_now)
    assert initial_state(watch) == ({} if from_now else items)
    assert watch.poll(2) is None
    assert reads(group) == len(items)
    assert group.metrics()["requests"]["range"] == {"ok": 2 if network in SLOW_NETWORKS else 1}


@pytest.mark.parametrize(
    ("network", "step", "late_ms"),
    [
        ("healthy", 0.002, 0),
        ("healthy", 0.015, 150),
        ("distant nodes", 0.06, 0),
        ("one slow node", 0.03, 0),
    ],
)
def test_no_change_during_the_start_of_a_group_watch_is_missed(
    ring, monkeypatch, network, step, late_ms
):
    """The changes are made at times from before the first long poll until after the last read.

    With `late_ms`, the long polls get their positions only after the values have been read.
    """
    monkeypatch.setattr(watcher, "PAGE_KEYS", 2)
    NETWORKS[network](ring)

    async def change(group, delay):
        await asyncio.sleep(delay)
        await asyncio.gather(group.put(0, "new"), group.delete(1), group.put(9, "new"))

    async def main(kv):
        for number in range(16):
            group, state = kv.group(f"g{number}"), {}
            await group.put_many(dict.fromkeys(range(4), "old"), w="all")
            changing = asyncio.ensure_future(change(group, number * step))
            await asyncio.sleep(3 * step)
            async with group.watch() as watch:
                for each in watch._watcher._subscriptions._all:
                    each.retry_ms = watch._watcher._calls.clock.now_ms() + late_ms
                while entry := await watch.poll(2):  # shorter than any periodic reread
                    state[entry.key] = entry.value
            await changing
            existing = {key: value for key, value in state.items() if value}
            assert existing == {0: "new", 2: "old", 3: "old", 9: "new"}

    ring.run_async(main, timeout=5)


@pytest.mark.parametrize("network", NETWORKS)
def test_from_now_delivers_a_change_of_a_key_that_it_has_just_read(ring, monkeypatch, network):
    monkeypatch.setattr(watcher, "PAGE_KEYS", 1)
    monkeypatch.setattr(watcher, "CONNECT_MS_PER_KEY", 50)
    ring.client().group("ada").put_many(dict.fromkeys(range(8), "old"), w="all")
    NETWORKS[network](ring)

    async def main(kv):
        watch, writer = kv.group("ada").watch(from_now=True), ring.async_client(timeout=5)
        starting = asyncio.ensure_future(watch.__aenter__())
        while not watch._watcher._versions:
            await asyncio.sleep(0.001)
        assert not watch.initial_complete
        await writer.group("ada").put(0, "new", context=None)
        await starting
        assert sorted((await watch.poll(3)).siblings) == ["new", "old"]

    ring.run_async(main, timeout=5)


def test_waiting_for_a_silent_replica_leaves_time_to_start_within_a_deadline(ring):
    ring.client().group("ada").put_many(dict.fromkeys(range(400), 1), w="all")
    group = ring.client().group("ada")
    group.get(0)
    ring.pause("n3")
    with dynamo.deadline(0.4):
        assert group.watch(from_now=True).initial_complete


def test_a_slow_initial_load_is_not_repeated(ring, monkeypatch):
    monkeypatch.setattr(watcher, "PAGE_KEYS", 2)
    group = ring.client().group("ada")
    group.put_many(dict.fromkeys(range(8), 1), w="all")
    watch = group.watch()
    for _ in range(8):
        next(watch)
        ring.advance(5)
    assert watch.poll(SOON) is None
    assert group.metrics()["requests"]["range"] == {"ok": 1}


def test_a_reread_that_outlasts_the_subscriptions_does_not_cause_another(ring, monkeypatch):
    for module, name, value in (
        (watcher, "PAGE_KEYS", 1),
        (watcher, "POLL_MS", 100),
        (waiters, "TOPIC_KEYS_MAX", 1),
        (subscriptions, "HOLD_MS", 100),
        (subscriptions, "RESPONSE_MS", 300),
    ):
        monkeypatch.setattr(module, name, value)
    group = ring.client().group("ada")
    group.put_many(dict.fromkeys(range(200), 1), w="all")
    watch = group.watch()
    drain(watch)
    group.put_many({0: 2, 1: 2}, w="all")
    assert drain(watch, 5) == [(0, 2), (1, 2)]
    before = reads(group)
    assert watch.poll(2) is None
    assert reads(group) == before


def test_a_deadline_block_ends_the_wait(store):
    watch = store[0].watch("k")
    next(watch)
    with dynamo.deadline(BRIEF), pytest.raises(dynamo.DeadlineExceeded):
        next(watch)


def test_an_idle_watch_neither_polls_nor_affects_node_health(ring):
    kv = ring.client(max_in_flight=1)
    watch = kv.watch("k")
    next(watch)
    assert watch.poll(25) is None
    metrics = kv.metrics()
    assert (reads(kv), metrics["in_flight"], metrics["retries"]) == (1, 0, 0)
    assert all(x["latency"] < 0.02 and not x["avoided"] for x in metrics["nodes"].values())


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_a_disconnected_watch_raises_and_then_resumes(ring, fault):
    watch = ring.client().watch("k")
    next(watch)
    for name in ("n1", "n2", "n3"):
        getattr(ring, fault)(name)
    began = ring.now
    with pytest.raises((dynamo.ConnectionFailed, dynamo.QuorumTimeout)):
        [watch.poll(0.1) for _ in range(150)]  # short polls must not hide the silence
    assert 5 <= ring.now - began < 15
    for name in ("n1", "n2", "n3"):
        ring.start(name)
    ring.advance(5)
    ring.client()["k"] = 1
    assert watch.poll(2).value == 1


@pytest.mark.invariant("I19")
@pytest.mark.quick
def test_a_stale_replica_causes_an_error_and_not_an_older_state(ring):
    kv = ring.client(via="n1")
    kv.put("k", "old", w="all")
    ring.partition({"n1", "n2"}, {"n3"})
    kv["k"] = "new"
    ring.pause("n3")
    watch = ring.client().watch("k", r=1)
    assert next(watch).value == "new"
    ring.resume("n3")
    ring.kill("n1")
    ring.kill("n2")
    with pytest.raises(dynamo.StaleRead, match="this watch's version"):
        watch.poll(20)


def test_a_key_recreated_after_its_purge_arrives_with_a_node_down(ring):
    kv = ring.client()
    kv["k"] = 1
    del kv["k"]
    watch = kv.watch("k")
    deleted = next(watch)
    ring.advance(70)
    assert kv.read("k").context != deleted.context
    ring.kill("n2")
    ring.client()["k"] = 2
    assert watch.poll(1).value == 2


def test_a_purged_history_does_not_hold_up_a_later_one_with_a_node_down(ring):
    kv = ring.client()
    kv["k"] = 1
    del kv["k"]
    watch = kv.watch("k")
    next(watch)
    ring.advance(70)
    ring.kill("n2")
    writer = ring.client()
    for value in (2, 3):
        writer["k"] = value
        assert watch.poll(1).value == value
        del writer["k"]
        assert not watch.poll(1).exists


def test_a_group_watch_forgets_purged_keys(ring):
    group = ring.client().group("ada")
    group.put_many(dict.fromkeys(range(10), 1))
    watch = group.watch()
    drain(watch)
    del group[3]
    assert drain(watch, 100) == [(3, None)]
    assert len(watch._watcher._versions) == 9


@pytest.mark.parametrize("down", [[], ["n2"]])
def test_an_idle_group_watch_reads_no_more_than_an_idle_key_watch(ring, down):
    ring.client().group("ada").put_many(dict.fromkeys(range(4), 1), w="all")
    for name in down:
        ring.kill(name)
    counts = []
    for key in (None, 0):
        group = ring.client().group("ada")
        watch = group.watch(key)
        drain(watch, 2)
        before = reads(group)
        assert watch.poll(21 if down else 121) is None
        counts.append(reads(group) - before)
    assert counts == [4, 4]


def test_a_watch_polls_when_the_waiter_table_is_full(ring, monkeypatch):
    monkeypatch.setattr(waiters, "WAITERS_MAX", 1)
    kv = ring.client()
    drain(kv.watch("first"))
    watch = kv.watch("k")
    next(watch)
    kv["k"] = 1
    assert watch.poll(SOON) is None
    assert watch.poll(watcher.POLL_MS / 1000).value == 1


def test_a_read_need_not_cover_the_deleted_history_of_other_actors():
    """The key was deleted, purged, written by another actor, and deleted again."""
    version, purged, later = Version(), b"A" * 12, b"B" * 12
    for actor in (purged, later):
        version.accept(m.GetOk(0, seal_context(b"secret", b"k", {actor: 2}), [], []))
    assert version.lacks({later: 3}) == {}
    assert version.lacks({later: 1}) == {later: 2}


def test_a_slower_clock_does_not_bring_an_expired_value_back():
    version, value = Version(), [1_000, b"payload", 2_000]
    context = seal_context(b"secret", b"k", {bytes(12): 1})
    responses = [m.GetOk(0, context, values, []) for values in ([value], [], [value])]
    changes = []
    for response in responses:
        version.record_expired(response, 2_000)
        changes.append(version.accept(version.without_expired(response)))
    assert changes == [True, True, False]


def test_an_expiry_arrives_after_a_replica_has_briefly_reported_a_wrong_time(ring, monkeypatch):
    def send(self, client, response):
        hour_ahead = self._turn.wall_ms + 3_600_000
        self._replies.reply(client, replace(response, wall_ms=hour_ahead))

    kv = ring.client()
    kv.put("k", 1, ttl=8, w="all")
    watch = kv.watch("k")
    with monkeypatch.context() as patch:
        for host in ring.world.hosts.values():
            watching = host.node.components.watching
            patch.setattr(watching.waiters, "_send", partial(send, watching))
        assert next(watch).value == 1
    assert not watch.poll(9).exists


def test_a_sibling_hidden_by_last_write_wins_is_not_taken_for_expired():
    fake = FakeClient()
    bucket = fake.bucket("b")
    for value in (1, 2):
        bucket.put("k", value, context=None, ttl=3600)
    watch = bucket.watch("k")
    for conflicts, siblings in ((None, [2, 1]), ("newest", [2]), (None, [2, 1])):
        bucket.set_properties(conflicts=conflicts)
        fake.advance(31)
        assert watch.poll(SOON).siblings == siblings


def test_finished_polls_with_long_timeouts_do_not_accumulate(ring):
    async def main(kv):
        idle, watch = kv.watch("idle"), kv.watch("k")
        await anext(idle)
        waiting = asyncio.ensure_future(anext(idle))
        for number in range(40):
            await kv.put("k", number)
            await watch.poll(3600)
            await asyncio.sleep(1)
        gc.collect()
        assert sum(type(x) is Limit for x in gc.get_objects()) - before < 15
        waiting.cancel()

    gc.collect()
    before = sum(type(x) is Limit for x in gc.get_objects())
    ring.run_async(main)


def test_one_write_wakes_more_watchers_than_the_client_may_have_requests(ring):
    async def main(kv):
        watches = [kv.watch("k", retry_for=0) for _ in range(600)]
        await asyncio.gather(*map(anext, watches))
        waiting = asyncio.gather(*map(anext, watches))
        await kv.put("k", 1)
        assert [entry.value for entry in await waiting] == [1] * 600

    ring.run_async(main, max_in_flight=400)


def test_temporary_errors_are_retried_except_on_the_first_read():
    fake = FakeClient()
    watch = fake.watch("k")
    fake.fail("k", dynamo.Overloaded)
    with pytest.raises(dynamo.Overloaded):
        next(watch)
    assert not next(watch).exists
    fake["k"] = 1
    fake.fail("k", dynamo.Overloaded, times=3)
    assert next(watch).value == 1
    fake["k"] = 2
    fake.fail("k", dynamo.AccessDenied)
    with pytest.raises(dynamo.AccessDenied):
        next(watch)


def test_an_undecodable_value_is_reported_once():
    fake = FakeClient()
    fake.bucket("b")["k"] = "text"
    watch = fake.bucket("b", int).watch("k")
    with pytest.raises(dynamo.CodecError):
        next(watch)
    assert watch.poll(BRIEF) is None
    fake.bucket("b")["k"] = 1
    assert next(watch).value == 1


def test_another_thread_wakes_and_closes_a_fake_watch():
    with ThreadPoolExecutor() as pool, FakeClient() as fake:
        watch = fake.watch("k")
        next(watch)
        for number in range(100):
            waiting = pool.submit(next, watch)
            fake["k"] = number
            assert waiting.result(30).value == number
        rest = pool.submit(list, watch)
        watch.close()
        assert rest.result(30) == []


def test_cancellation_at_any_point_loses_no_change():
    async def main():
        fake = FakeAsyncClient()
        watch = fake.watch("k")
        for turns in range(60):
            await fake.put("k", turns)
            task = asyncio.ensure_future(anext(watch))
            for _ in range(turns):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            entry = await watch.poll(5) if task.cancelled() else task.result()
            assert entry.value == turns
        task = asyncio.ensure_future(anext(watch, None))
        await asyncio.sleep(BRIEF)
        with pytest.raises(dynamo.ConfigurationError, match="already waiting"):
            await anext(watch)
        await watch.aclose()
        assert await task is None

    asyncio.run(main())


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda kv: kv.watch(), dynamo.WrongType),
        (lambda kv: kv.watch(""), dynamo.KeyInvalid),
        (lambda kv: kv.watch("k", after=3), dynamo.WrongType),
        (lambda kv: kv.watch("k", r="most"), dynamo.ConfigurationError),
        (lambda kv: kv.watch("k", retry_for=-1), dynamo.ConfigurationError),
        (lambda kv: kv.watch("k").poll(-1), dynamo.ConfigurationError),
        (lambda kv: kv.group("g").watch(after="x"), dynamo.ConfigurationError),
        (lambda kv: next(kv.watch("k" * 1025)), dynamo.KeyTooLong),
        (lambda kv: pickle.dumps(kv.watch("k")), dynamo.WrongType),
    ],
)
def test_invalid_arguments_are_rejected(call, error):
    with pytest.raises(error):
        call(FakeClient())


def test_the_initial_state_stays_incomplete_while_a_read_fails():
    group = FakeClient().group("g")
    group.put_many({"a": 1, "b": 2})
    group.fail("b", dynamo.QuorumUnavailable, times=3)
    watch, delivered = group.watch(), []
    while not watch.initial_complete:
        delivered += [entry.key] if (entry := watch.poll(0)) else []
    assert delivered == ["a", "b"]

    group.fail("b", dynamo.QuorumUnavailable, times=None)
    with pytest.raises(dynamo.QuorumUnavailable):
        group.watch(from_now=True)
    with dynamo.deadline(1), pytest.raises(dynamo.DeadlineExceeded):
        group.watch(from_now=True)


@pytest.mark.parametrize("via", [None, "n2"])
def test_the_first_polls_of_a_group_return_its_entries_with_a_node_down(ring, via):
    items = {n: n for n in range(watcher.PAGE_KEYS + 5)}
    ring.client().group("g").put_many(items, w=3)
    ring.kill("n1")
    group = ring.client(via=via).with_session(dynamo.Session()).group("g")
    assert drain(group.watch(), 0) == list(items.items())
