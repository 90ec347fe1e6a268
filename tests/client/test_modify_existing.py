"""`modify(must_exist=True)` changes only a live value, and never adds a sibling."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest

import dynamo
import dynamo.sim
from dynamo.client.calls import operations
from dynamo.client.calls.call_context import DEFAULT_WRITE
from dynamo.core.base import messages as m
from dynamo.core.values.context import peek
from dynamo.sim.clients.caller import Caller
from dynamo.testing import FakeAsyncClient, FakeClient
from tests.client.lagging_primary import KEY, lag, stored
from tests.support.fakes.scripted_client import ScriptedClient, get_ok

thorough = pytest.mark.thorough
both_modes = pytest.mark.parametrize("conflicts", ["siblings", "newest"])


@pytest.fixture
def ring() -> Iterator[dynamo.sim.Ring]:
    with dynamo.sim.Ring(nodes=3, seed=1, partitions=4) as ring:
        yield ring


def increment(kv: Any, meanwhile: Callable[[], Any] | None = None, **options: Any) -> Any:
    """Increment the key. `meanwhile` runs between the first read and the write."""
    pending = [meanwhile] if meanwhile else []

    def change(number: int) -> int:
        while pending:
            pending.pop()()
        return number + 1

    return kv.modify(KEY, change, must_exist=True, **options)


def test_a_missing_key_raises_and_a_stored_none_does_not() -> None:
    kv = FakeClient()
    with pytest.raises(dynamo.KeyMissing) as caught:
        increment(kv)
    assert (caught.value.key, caught.value.maybe_applied, KEY in kv) == (KEY, False, False)
    kv[KEY] = None
    assert kv.modify(KEY, lambda value: [value], must_exist=True) == kv[KEY] == [None]


@pytest.mark.parametrize("options", [{"default": 0, "must_exist": True}, {"must_exist": "no"}])
def test_invalid_arguments_are_refused(options: dict[str, Any]) -> None:
    with pytest.raises(dynamo.ConfigurationError):
        FakeClient().modify(KEY, abs, **options)


def test_it_works_in_a_group_of_an_asyncio_client() -> None:
    async def story() -> int:
        group = FakeAsyncClient().group("g")
        with pytest.raises(dynamo.KeyMissing):
            await increment(group)
        await group.put(KEY, 0)
        await asyncio.gather(*(increment(group) for _ in range(10)))
        return await group.get(KEY)

    assert asyncio.run(story()) == 10


@both_modes
def test_a_key_that_is_deleted_during_the_call_stays_deleted(ring: Any, conflicts: str) -> None:
    kv, other = ring.client(merge=max), ring.client()
    kv.set_properties(conflicts=conflicts)
    kv[KEY] = 1
    with pytest.raises(dynamo.KeyMissing):
        increment(kv, lambda: other.delete(KEY))
    assert stored(ring) == []


@pytest.mark.parametrize("is_fake", [True, pytest.param(False, marks=thorough)])
@both_modes
@pytest.mark.parametrize(("default", "ttl"), [(None, None), (None, 60), (1, None), (1, 60)])
def test_a_key_that_expires_during_the_call_stays_expired(
    ring: Any, monkeypatch: Any, is_fake: bool, conflicts: str, default: Any, ttl: Any
) -> None:
    kv: Any = FakeClient() if is_fake else ring.client()
    monkeypatch.setattr(kv._calls.clock, "wall_ms", lambda: 0)  # so only the node can notice
    kv.set_properties(conflicts=conflicts, ttl=default)
    ring.advance(1)
    kv.put(KEY, 1, ttl=None if default else 1)
    with pytest.raises(dynamo.KeyMissing):
        increment(kv, lambda: (kv if is_fake else ring).advance(2), ttl=ttl, timeout=10)
    assert KEY not in kv


@thorough
def test_a_key_that_is_purged_during_the_call_stays_deleted(ring: Any) -> None:
    kv, other = ring.client(), ring.client()
    kv[KEY] = 1

    def purge() -> None:
        other.delete(KEY)
        for _ in range(60):
            if not peek(bytes(other.read(KEY, r="all").context)):
                return
            ring.advance(10)
        pytest.fail("the tombstone has not been purged")

    with pytest.raises(dynamo.KeyMissing):
        increment(kv, purge, timeout=1_000)
    assert stored(ring) == []


def test_a_client_clock_that_is_ahead_does_not_expire_the_key(monkeypatch: Any) -> None:
    kv = FakeClient()
    kv.put(KEY, 1, ttl=60)
    monkeypatch.setattr(kv._calls.clock, "wall_ms", lambda: 2**50)
    assert increment(kv) == 2


@thorough
@pytest.mark.parametrize("reads_from_old_node", [False, True])
def test_the_expiry_is_kept_or_renewed_as_usual(
    ring: Any, monkeypatch: Any, reads_from_old_node: bool
) -> None:
    kv = ring.client()
    kv.set_properties(ttl=100)
    ring.advance(1)
    if reads_from_old_node:
        receive = Caller.receive

        def without_origin(caller: Any, now_ms: int, frame: Any) -> None:
            for message in frame.body:
                if type(message) is m.GetOk:
                    message.expiry_origin = 0
            receive(caller, now_ms, frame)

        monkeypatch.setattr(Caller, "receive", without_origin)
    for first_ttl, ttl, left in [(None, None, 100), (50, None, 45), (50, 70, 70)]:
        kv.put(KEY, 1, ttl=first_ttl)
        ring.advance(5)
        increment(kv, ttl=ttl)
        assert kv.ttl(KEY) == pytest.approx(left, abs=1)


def test_a_call_that_keeps_losing_raises_instead_of_adding_a_sibling() -> None:
    kv = FakeClient(merge=max)
    kv[KEY] = 1
    kv.overtake(KEY, 5, times=None)
    with pytest.raises(dynamo.Overtaken) as caught:
        increment(kv, timeout=0.1)
    assert not caught.value.maybe_applied
    assert kv.read(KEY).siblings == [5]


def test_existing_siblings_are_merged_or_raise() -> None:
    kv = FakeClient()
    kv.conflict(KEY, 1, 5)
    with pytest.raises(dynamo.ConflictError):
        increment(kv)
    assert increment(kv, merge=max) == 6
    assert kv.read(KEY).siblings == [6]


@thorough
@both_modes
@pytest.mark.parametrize("ending", ["pop", "expiry"])
def test_workers_lose_no_change_and_stop_when_the_key_ends(
    ring: Any, conflicts: str, ending: str
) -> None:
    ring.client().set_properties(conflicts=conflicts)
    ring.advance(1)
    ring.client().put(KEY, 0, ttl=0.3 if ending == "expiry" else None)
    results: list[int] = []

    def worker(kv: dynamo.Client) -> None:
        with suppress(dynamo.KeyMissing):
            for _ in range(1_000):
                results.append(increment(kv))

    def remover(kv: dynamo.Client) -> Any:
        ring.advance(0.3)
        return kv.pop(KEY) if ending == "pop" else None

    *_, last = ring.run(*[worker] * 6, remover, merge=max, timeout=10)
    assert len(results) > 6
    assert sorted(results) == list(range(1, (last or len(results)) + 1))
    assert stored(ring) == []


@thorough
@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_resent_write_is_applied_once_and_does_not_undo_a_delete(
    ring: Any, monkeypatch: Any, is_deleted: bool
) -> None:
    ring.client().put(KEY, 1)
    receive, lost = Caller.receive, []

    def losing_a_response(caller: Any, now_ms: int, frame: Any) -> None:
        if lost or m.PutOk not in map(type, frame.body):
            receive(caller, now_ms, frame)
        else:
            lost.append(frame)

    def remover(other: dynamo.Client) -> None:
        ring.advance(0.3)
        if is_deleted:
            assert other.pop(KEY) == 2

    monkeypatch.setattr(Caller, "receive", losing_a_response)
    assert ring.run(increment, remover, merge=max, timeout=3)[0] == 2
    assert lost
    ring.wait_converged()
    assert stored(ring) == ([] if is_deleted else [2])


@thorough
def test_a_coordinator_that_lacks_the_value_fetches_it(ring: Any, monkeypatch: Any) -> None:
    primary, second, _ = lag(monkeypatch, ring, 100)
    kv, calls = ring.client(timeout=3), []
    kv.ping()
    ring.client(via=second).put(KEY, 1)
    begin_all = kv._driver.transport.begin_all

    def pinned(ops: list[Any], ended: Any) -> None:
        for op in ops:
            op.pin = primary if op.kind is m.Put else second
        begin_all(ops, ended)

    monkeypatch.setattr(kv._driver.transport, "begin_all", pinned)
    assert kv.modify(KEY, lambda x: calls.append(x) or x + 1, must_exist=True) == 2
    assert (calls, stored(ring)) == ([1], [2])


@thorough
def test_it_needs_a_quorum_even_with_always_available(ring: Any) -> None:
    kv = ring.client(via="n1", always_available=True, merge=lambda values: max(values))
    kv.put(KEY, 1, w="all")
    ring.partition(["n1"], ["n2", "n3"])
    with pytest.raises((dynamo.QuorumUnavailable, dynamo.QuorumTimeout)):
        increment(kv)
    ring.heal()
    ring.wait_converged()
    assert stored(ring) == [1]


def test_fallback_nodes_alone_cannot_show_that_a_key_is_missing() -> None:
    response = get_ok(b"")
    response.no_replica = 1
    client = ScriptedClient()
    with pytest.raises(dynamo.QuorumUnavailable):
        client.run(
            operations.modify(client._calls, KEY, abs, None, True, DEFAULT_WRITE, None), response
        )


@thorough
@both_modes
def test_only_a_delete_that_has_reached_this_site_is_noticed(conflicts: str) -> None:
    with dynamo.sim.Ring(sites={"east": 3, "west": 3}, rtt=0.2, seed=1, partitions=4) as ring:
        east, west = (ring.client(via=names[0], timeout=5) for names in ring.sites.values())
        east.set_properties(conflicts=conflicts)
        ring.advance(3)
        east.put(KEY, 1, sites="all")
        with pytest.raises(dynamo.KeyMissing):
            increment(east, lambda: west.delete(KEY, sites="all"))
        east.put(KEY, 1, sites="all")
        assert increment(east, lambda: west.delete(KEY) and ring.advance(0.05)) == 2
        ring.wait_converged()
        assert west.get(KEY) == 2
