"""Session guarantees: a session never reads a state older than one it has read or written."""

from __future__ import annotations

import pickle
import random
from contextlib import suppress
from typing import Any

import pytest

import dynamo
import dynamo.sim
from dynamo import Session
from dynamo.testing import FakeClient

pytestmark = pytest.mark.thorough


def one_user(seed: int, keep: bool) -> int:
    """Simulate a user who moves between processes while the network partitions and heals.

    Return how many reads were older than a value that the user had already seen.
    """
    went_back = seen = 0
    token = Session().to_token()
    draw = random.Random(seed)
    with dynamo.sim.Ring(seed=seed) as ring:
        processes = [ring.client(via=name, r=1, w=1, merge=max) for name in ("n1", "n2", "n3")]
        for step in range(40):
            if step % 8 == 0:
                alone = draw.choice(["n1", "n2", "n3"])
                ring.partition({alone}, {"n1", "n2", "n3"} - {alone})
            elif step % 8 == 5:
                ring.heal()
            session = Session.from_token(token)
            kv: Any = draw.choice(processes)
            if keep:
                kv = kv.with_session(session)
            if step % 3 == 0:
                kv["count"] = seen = step + 1
            else:
                with suppress(dynamo.StaleRead):
                    value = kv.get("count", 0)
                    went_back += value < seen
                    seen = max(seen, value)
            token = session.to_token()
    return went_back


def test_session_reads_are_monotonic_across_processes() -> None:
    assert sum(one_user(seed, keep=False) for seed in range(3)) > 10, "without one it does"
    assert sum(one_user(seed, keep=True) for seed in range(8)) == 0


@pytest.mark.invariant("I6")
@pytest.mark.quick
def test_unreachable_version_is_awaited_and_then_raises_stale_read() -> None:
    with dynamo.sim.Ring(nodes=5, seed=1) as ring:
        left, right = ring.client(via="n1"), ring.client(via="n4", r=1)
        left["k"] = "old"
        ring.wait_converged()
        session = Session()
        mine = left.with_session(session)
        assert mine["k"] == "old"
        ring.partition({"n1", "n2"}, {"n3", "n4", "n5"})
        ring.advance(1)
        mine["k"] = "new"

        there = right.with_session(Session.from_token(session.to_token()))
        assert right["k"] == "old"
        began = ring.now
        with pytest.raises(dynamo.StaleRead, match=r"after 700 ms") as caught:
            there.get("k", timeout=0.7)
        assert 0.5 < ring.now - began <= 0.71
        assert caught.value.key == "k"
        assert caught.value.retryable
        assert isinstance(caught.value, TimeoutError)
        for read in (there.read, there.__contains__, there.__getitem__):
            with pytest.raises(dynamo.StaleRead):
                read("k")
        with pytest.raises(dynamo.StaleRead):
            there.modify("k", str.upper)
        assert type(there.get_many(["k"], raise_on_error=False).failed["k"]) is dynamo.StaleRead
        assert there.get("other") is None

        ring.heal()
        assert there.get("k", timeout=10) == "new"
        there["k"] = "newer"  # replaces what the session has read in any process
        assert there["k"] == "newer"
        assert not there.read("k").conflict


def test_session_does_not_wait_for_a_purged_key() -> None:
    with dynamo.sim.Ring(seed=1, timeout_ms_max=1_000) as ring:
        kv = ring.client()
        mine = kv.with_session(Session())
        mine["k"] = 1
        del kv["k"]
        empty = bytes(kv.read("never there").context)
        while len(bytes(kv.read("k").context)) > len(empty):  # until the tombstone is purged
            ring.advance(1)
        began = ring.now
        assert mine.get("k") is None
        assert ring.now - began < 0.5
        began = ring.now
        assert mine.get("k") is None
        assert ring.now - began < 0.05, "once is enough"


def test_sessions_on_one_client_do_not_share_contexts() -> None:
    kv = FakeClient()
    kv["k"] = "first"
    ann, bob = kv.with_session(Session()), kv.with_session(Session())
    assert ann["k"] == bob["k"] == "first"
    ann["k"] = "ann's"
    bob["k"] = "bob's"
    assert sorted(kv.read("k").siblings) == ["ann's", "bob's"]


def test_token_carries_read_contexts_but_does_not_cover_unread_siblings() -> None:
    kv = FakeClient()
    session = Session()
    mine = kv.with_session(session)
    mine["plain"] = 1
    assert mine["plain"] == 1
    mine.put("torn", "a", context=None)
    kv.put("torn", "b", context=None)
    mine.put("torn", "c", context=None)  # learns of the siblings, but does not read them
    again = Session.from_token(session.to_token())
    assert again.memory.min_versions == session.memory.min_versions
    there = kv.with_session(again)
    there["plain"] = 2
    assert kv["plain"] == 2
    there["torn"] = "d"
    assert sorted(kv.read("torn").siblings) == ["a", "b", "c", "d"]


def test_derived_views_keep_the_session() -> None:
    kv = FakeClient()
    session = Session()
    mine = kv.with_session(session)
    mine.bucket("carts").with_options(r=1)["7"] = ["tea"]
    assert repr(session) == "<Session of 1 keys>"
    assert kv.bucket("carts")["7"] == ["tea"]
    assert repr(session) == "<Session of 1 keys>"


def test_a_session_forgets_the_keys_that_were_used_least_recently() -> None:
    session = Session(keys_max=10)
    mine = FakeClient().with_session(session)
    for number in range(30):
        mine[f"k{number}"] = number
    assert repr(session) == "<Session of 10 keys>"
    assert len(session.to_token()) < 1_000


@pytest.mark.parametrize("token", ["", "x", "AAAAAAAAA", 7])
def test_invalid_session_token_is_rejected(token: Any) -> None:
    with pytest.raises(ValueError, match="session token"):
        Session.from_token(token)


def test_invalid_session_arguments_raise_clear_errors() -> None:
    kv = FakeClient()
    kv["k"] = 1
    with pytest.raises(ValueError, match="session token"):
        Session.from_token(kv.read("k").context.to_token())
    with pytest.raises(dynamo.WrongType, match="Session"):
        kv.with_session("token")  # type: ignore[arg-type]
    with pytest.raises(dynamo.ConfigurationError, match="keys_max"):
        Session(0)


def test_asyncio_client_supports_sessions() -> None:
    async def story(kv: dynamo.AsyncClient) -> None:
        mine = kv.with_session(Session())
        await mine.put("k", 1)
        assert await mine.get("k") == 1

    with dynamo.sim.Ring(seed=1) as ring:
        ring.run_async(story)


def test_a_session_can_be_sent_to_another_process() -> None:
    kv, session = FakeClient(), Session(keys_max=7)
    kv.with_session(session)["k"] = 1
    again = pickle.loads(pickle.dumps(session))
    assert again.memory.min_versions == session.memory.min_versions != {}
    assert again.memory._limit == 7


@pytest.mark.quick
def test_session_reads_its_own_write_that_has_an_older_sibling() -> None:
    with dynamo.sim.Ring(nodes=3, seed=1) as ring:
        here = ring.client(via="n1", w=1)
        here.put("k", "old", w="all")
        ring.partition({"n1"}, {"n2", "n3"})
        ring.advance(10)
        session = Session()
        here.put("k", "other", context=None)
        here.with_session(session).put("k", "mine", context=None)
        there = ring.client(via="n2", r=1).with_session(session)
        with pytest.raises(dynamo.StaleRead):
            there.read("k", timeout=0.5)
        ring.heal()
        assert "mine" in there.read("k", timeout=10).siblings


@pytest.mark.quick
def test_session_reads_its_own_delete_that_has_an_older_sibling() -> None:
    with dynamo.sim.Ring(nodes=3, seed=1) as ring:
        here = ring.client(via="n1", w=1)
        here.put("k", "old", w="all")
        context = here.read("k").context
        ring.partition({"n1"}, {"n2", "n3"})
        ring.advance(10)
        session = Session()
        here.put("k", "other", context=None)
        here.with_session(session).delete("k", context=context)
        there = ring.client(via="n2", r=1).with_session(session)
        with pytest.raises(dynamo.StaleRead):
            there.read("k", timeout=0.5)
        ring.heal()
        assert [*there.read("k", timeout=10).siblings] == ["other"]
