"""A call gives the right result if another caller acts, or time passes, between its requests."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from itertools import count

import pytest

import dynamo
from dynamo.client.calls.call_context import WriteArgs
from dynamo.client.calls.operations import put_keeping_expiry
from dynamo.core.base import messages as m
from dynamo.core.values.last_write_wins import LastWritePut
from dynamo.merge import newest, union
from dynamo.sim import Ring
from dynamo.testing import FakeClient, fakestore


@pytest.fixture
def ring():
    with Ring(nodes=3, seed=1, partitions=1) as ring:
        yield ring


@pytest.fixture
def other(ring):
    """Another client, whose puts and deletes replace the current value."""
    return lambda: ring.client(timeout=5)


def before_put(kv, actions):
    """Run `actions[n]` just before the client sends its n-th put, counted from 1."""
    transport, numbers = kv._driver.transport, count(1)
    begin_all = transport.begin_all

    def begin(ops, ended):
        if ops and ops[0].kind is m.Put and (action := actions.get(next(numbers))):
            action()
        begin_all(ops, ended)

    transport.begin_all = begin


def add_siblings(kv, values, **options):
    for value in values:
        kv.put("k", value, context=None, **options)


def siblings(ring):
    return ring.client().read("k", r="all").siblings


def in_new_thread(function, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


# --- merged values


@pytest.mark.invariant("I4")
def test_a_repeated_write_back_is_older_than_a_put_that_arrived_meanwhile(ring, other):
    add_siblings(other(), range(8))
    kv = ring.client(merge=newest)
    before_put(kv, {1: lambda: other().put("k", "closed")})
    assert kv["k"] == 7
    assert siblings(ring) == ["closed", 7]


def test_a_write_back_is_older_than_a_put_in_another_site():
    with Ring(sites={"eu": 1, "us": 1}, seed=1, partitions=1) as ring:
        kv = ring.client(site="eu", merge=newest, write_back=True)
        add_siblings(kv, [1, 2])
        ring.cut_off("us")
        ring.advance(1)
        ring.client(site="us").put("k", "later", context=None)
        ring.advance(1)
        assert kv["k"] == 2
        ring.heal()
        ring.wait_converged()
        assert kv["k"] == "later"


def test_a_repeated_write_back_does_not_undo_a_delete(ring, other):
    add_siblings(other(), range(8))
    kv = ring.client(merge=max)
    before_put(kv, {1: lambda: other().put("k", 0), 2: lambda: other().delete("k")})
    assert kv["k"] == 7
    assert siblings(ring) == []


def test_a_repeated_write_back_leaves_out_a_value_that_was_replaced(ring, other):
    before = other().read("k").context
    add_siblings(other(), range(8))
    writer = other()
    writer.put("k", 100, context=before)
    kv = ring.client(merge=max)
    before_put(kv, {1: lambda: writer.put("k", -1)})
    assert kv["k"] == 100
    assert siblings(ring) == [-1, 7]


def late_modify(ring, other, before_last_merge):
    """Run a `modify` that loses two races, stores a sibling in its third put, and merges."""
    other().put("k", [1])
    kv = ring.client(merge=union, timeout=4)

    def overtake_slowly():
        ring.advance(3.2)
        other().put("k", [1, 2])

    before_put(kv, {1: overtake_slowly, 2: lambda: other().put("k", [3]), 3: before_last_merge})
    assert kv.modify("k", lambda numbers: [*numbers, 10]) == [3, 1, 2, 10]


def test_the_last_merge_of_modify_is_older_than_a_later_put(ring, other):
    late_modify(ring, other, lambda: other().put("k", "closed"))
    assert siblings(ring) == ["closed", [3, 1, 2, 10]]


def test_the_last_merge_of_modify_does_not_undo_a_delete(ring, other):
    late_modify(ring, other, lambda: other().delete("k"))
    assert siblings(ring) == []


def test_a_late_modify_does_not_erase_a_write_under_last_write_wins(ring, other):
    other().set_properties(conflicts="newest")
    kv, appended = ring.client(merge=union, timeout=1), []

    def append(items):
        appended.append(len(appended))
        other().modify("k", lambda stored: [*stored, appended[-1]], [])
        ring.advance(0.2)
        return [*items, "mine"]

    with pytest.raises(dynamo.Overtaken):
        kv.modify("k", append, [])
    assert siblings(ring) == [appended]


def test_the_second_write_of_a_late_plain_put_does_not_undo_a_delete(ring, other):
    kv = ring.client(timeout=4)
    kv.ping()
    other().put("k", 1)
    before_put(
        kv,
        {
            2: lambda: (ring.advance(3.2), other().put("k", 2)),
            3: lambda: other().put("k", 3),
            4: lambda: other().put("k", 4, context=None),
            5: lambda: other().delete("k"),
        },
    )
    kv.put("k", "mine")
    assert siblings(ring) == []


# --- unknown outcomes


@pytest.mark.parametrize("timed_out", [1, 6])
def test_a_put_that_timed_out_excuses_no_value_of_another_caller(timed_out):
    kv = FakeClient()
    kv["k"] = 5
    assert kv["k"] == 5
    kv.time_out("k", applied=False)
    with pytest.raises(dynamo.QuorumTimeout):
        kv["k"] = timed_out
    kv.overtake("k", 6)
    assert kv.put("k", 6).siblings == [6, 6]


# --- resolving


def conflicts(ring, number):
    errors = []
    for _ in range(number):
        with pytest.raises(dynamo.ConflictError) as raised:
            ring.client().get("k")
        errors.append(raised.value)
    return errors


def test_equal_resolutions_end_a_conflict_in_the_second_round(ring, other):
    add_siblings(other(), [1, 2])
    for _ in range(2):
        for conflict in conflicts(ring, 3):
            conflict.resolve(max(conflict.siblings))
    assert other()["k"] == 2


def test_two_resolutions_that_change_equal_siblings_conflict(ring, other):
    add_siblings(other(), [1, 2])
    for _ in range(2):
        for conflict in conflicts(ring, 2):
            conflict.resolve(max(conflict.siblings) + 1)
    assert conflicts(ring, 1)[0].siblings == [4, 4]


# --- expiry


def by_modify(kv, delay):
    kv.modify("k", lambda value: delay() or value + 1, merge=max)


def by_get(kv, delay):
    kv.bucket("default", merge=lambda values: delay() or max(values)).get("k")


def by_resolve(kv, delay):
    with pytest.raises(dynamo.ConflictError) as raised:
        kv.get("k")
    delay()
    raised.value.resolve(3)


def by_scan(kv, delay):
    with pytest.raises(dynamo.ConflictError) as raised:
        next(kv.scan()).value  # noqa: B018 - it raises
    delay()
    raised.value.resolve(3)


REWRITES = [by_modify, by_get, by_resolve, by_scan]


@pytest.mark.invariant("I20")
@pytest.mark.parametrize("rewrite", REWRITES)
@pytest.mark.parametrize("default", [None, 2], ids="default={}".format)
def test_a_value_that_expires_during_a_rewrite_stays_expired(ring, rewrite, default):
    kv = ring.client(timeout=9, write_back=True)
    kv.set_properties(ttl=default)
    add_siblings(kv, [1, 2], ttl=2)
    rewrite(kv, lambda: ring.advance(2.5))
    assert siblings(ring) == []


@pytest.mark.parametrize("rewrite", REWRITES)
def test_a_default_ttl_that_ends_during_a_rewrite_is_renewed(ring, rewrite):
    kv = ring.client(timeout=9, write_back=True)
    kv.set_properties(ttl=2)
    add_siblings(kv, [1, 2])
    rewrite(kv, lambda: ring.advance(2.5))
    assert kv.ttl("k") == pytest.approx(2, abs=0.2)


@pytest.mark.thorough
def test_resolving_a_purged_conflict_does_not_revive_it(ring):
    kv = ring.client()
    add_siblings(kv, [1, 2], ttl=200)
    by_resolve(kv, lambda: ring.advance(290))
    assert siblings(ring) == []


@pytest.mark.parametrize("rewrite", [by_resolve, by_scan])
def test_the_second_of_two_resolutions_keeps_the_expiry(ring, other, rewrite):
    add_siblings(other(), [1, 2], ttl=60)
    expires_at = other().read("k").expires_at
    rewrite(other(), lambda: by_resolve(other(), lambda: ring.advance(1)))
    assert other().read("k").expires_at == expires_at


@pytest.mark.invariant("I36")
def test_a_touch_does_not_revive_a_value_that_expires_after_its_read(ring):
    kv = ring.client(timeout=9)
    kv.put("k", 1, ttl=1)
    before_put(kv, {1: lambda: ring.advance(1.5)})
    assert not kv.touch("k", 60)
    assert siblings(ring) == []


@pytest.mark.parametrize(("before", "after"), [(None, 60), (5, 60), (5, None)])
def test_a_put_that_keeps_the_expiry_follows_a_concurrent_touch(ring, other, before, after):
    other().put("k", 1, ttl=before)
    kv = ring.client()
    before_put(kv, {1: lambda: other().touch("k", after)})
    kv._driver.run(put_keeping_expiry(kv._calls, "k", 2, dynamo.AUTO, WriteArgs()))
    assert (kv["k"], kv.ttl("k")) == (2, after and pytest.approx(after, abs=1))


def test_an_expired_sibling_does_not_protect_the_other_from_a_plain_put(ring, other):
    other().put("k", "first", context=None)
    other().put("k", "brief", context=None, ttl=1)
    kv = ring.client(timeout=9)
    before_put(kv, {2: lambda: ring.advance(1.5), 3: lambda: pytest.fail("it was written twice")})
    assert kv.put("k", "mine").siblings == []


# --- whose reads count


async def put_in_tasks(kv, number, label):
    await asyncio.gather(*(kv.put("k", f"{label}{x}") for x in range(number)))


@pytest.mark.invariant("I35")
@pytest.mark.parametrize("scope", ["tasks", "request", "session"])
@pytest.mark.parametrize("width", [4, pytest.param(300, marks=pytest.mark.thorough)])
def test_a_put_replaces_overlapping_puts_but_not_an_unread_value(ring, other, scope, width):
    async def main(client):
        kv = client.with_session(dynamo.Session()) if scope == "session" else client
        with dynamo.request() if scope == "request" else nullcontext():
            await asyncio.create_task(kv.get("k"))
            await ring.async_client().put("k", "theirs")
            for label in "abc" if width < 100 else "a":
                await put_in_tasks(kv, width, label)
            assert len((await ring.async_client().read("k")).siblings) == width + 1
            for _ in range(1 + width // 100):  # one put cannot replace so many
                await put_in_tasks(kv, 1, "last")

    ring.run_async(main, timeout=9)
    assert siblings(ring) == ["last0", "theirs"]


def test_own_puts_whose_contexts_are_no_longer_accepted_fail_no_later_put(monkeypatch):
    kv = FakeClient()
    assert kv.get("k") is None
    in_new_thread(kv.put, "k", 0)
    monkeypatch.setattr(fakestore, "_SECRET", b"the secret of a recreated ring")
    kv._driver.transport.store = fakestore.FakeStore()
    monkeypatch.setattr(fakestore, "count", lambda: count(100))  # which names other actors
    assert kv.get("k") is None
    for number in range(4):
        assert in_new_thread(kv.put, "k", number).siblings == []


def test_threads_without_a_read_replace_each_others_puts_in_turn():
    kv = FakeClient()
    assert kv.get("k") is None
    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as another:
        for number, thread in enumerate([one, another, one, another]):
            assert thread.submit(kv.put, "k", number).result().siblings == []


def test_a_thread_that_has_read_keeps_the_put_of_a_thread_that_has_not():
    kv = FakeClient()
    assert kv.get("k") is None
    in_new_thread(kv.put, "k", "theirs")
    assert kv.put("k", "mine").siblings == ["mine", "theirs"]
    assert in_new_thread(kv.put, "k", "last").siblings == []


def test_a_touch_does_not_make_the_next_put_of_a_new_thread_plain():
    kv = FakeClient()
    kv["k"] = 1
    assert kv["k"] == 1

    def touch_and_put():
        kv.touch("k", 60)
        kv.overtake("k", "theirs")
        return kv.put("k", "mine").siblings

    assert sorted(in_new_thread(touch_and_put)) == ["mine", "theirs"]


def test_a_modify_that_meets_siblings_does_not_let_a_request_replace_them():
    kv = FakeClient()
    kv.conflict("k", 1, 2)
    with pytest.raises(dynamo.ConflictError):
        kv.modify("k", abs)
    with dynamo.request():
        assert sorted(kv.put("k", 3).siblings) == [1, 2, 3]


def session_after_a_purge(ring):
    kv = ring.client(timeout=2).with_session(dynamo.Session())
    kv["k"] = 1
    assert kv["k"] == 1
    ring.client().delete("k")
    ring.advance(90)
    return kv


@pytest.mark.thorough
def test_the_read_of_a_session_still_counts_after_it_has_met_a_purge(ring, other):
    kv = session_after_a_purge(ring)
    assert "k" not in kv
    other().put("k", "theirs")
    assert kv.put("k", "mine").siblings == ["mine", "theirs"]


@pytest.mark.thorough
def test_a_pop_whose_read_was_repeated_leaves_the_queue_of_its_key(ring):
    kv = session_after_a_purge(ring)
    assert kv.pop("k", None) is None
    assert kv._driver.engine.operations.queues.active_tickets() == []


def test_a_second_delete_of_a_changed_set_keeps_the_first_ones_removals(ring, other):
    other().set("k").add("read")
    kv = ring.client()
    assert kv["k"] == {"read"}
    other().set("k").add("later")
    kv.delete("k")
    seen = []
    before_put(kv, {2: lambda: seen.append(other()["k"])})
    kv.delete("k")
    assert {*map(frozenset, [*seen, other()["k"]])} == {frozenset({"later"})}


# --- timestamps that are ahead of the clock


def test_delete_all_keeps_a_later_put_with_the_same_bytes_and_timestamp(monkeypatch):
    monkeypatch.setattr(LastWritePut, "build", lambda _, value, *dot: (*value[:2], 1, *value[3:]))
    kv = FakeClient()
    kv.set_properties(conflicts="newest")
    kv["k"] = 1
    before_put(kv, {1: lambda: kv.put("k", 1)})
    assert (kv.delete_all(), kv.get("k")) == (0, 1)


def test_a_touch_does_not_survive_delete_all_under_last_write_wins(ring, other):
    other().set_properties(conflicts="newest")
    other().put("k", 1)
    kv = ring.client()
    before_put(kv, {1: lambda: other().touch("k", 60)})
    kv.delete_all()
    assert siblings(ring) == []


def test_ttl_and_modify_work_if_a_stored_timestamp_is_later_than_the_expiry():
    kv = FakeClient()
    kv.set_properties(conflicts="newest")
    kv.advance(100)
    kv["k"] = 0
    kv._driver.transport.clock.at_ms -= 100_000
    kv.put("k", 1, ttl=10)
    assert kv.modify("k", lambda number: number + 1) == 2
    assert kv.ttl("k") == pytest.approx(10, abs=0.1)
