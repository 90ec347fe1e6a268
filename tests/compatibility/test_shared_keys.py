"""The calls of this client on shared keys, on a node of the previous release."""

import asyncio
import time

import pytest

import dynamo
from tests.support.builds.releases import PREVIOUS, RELEASES, code_of, starting

pytestmark = [pytest.mark.net, pytest.mark.heavy]


@pytest.fixture(scope="module")
def ring():
    with starting(code_of(RELEASES[PREVIOUS])), dynamo.local(nodes=1) as ring:
        yield ring


def test_overlapping_puts_stay_bounded_and_keep_an_unread_value(ring):
    async def main():
        async with dynamo.connect_async(ring.url, timeout=20) as kv:
            await asyncio.create_task(kv.get("tasks"))
            with dynamo.request():
                await kv.put("tasks", "theirs")
            for number in range(10):
                await asyncio.gather(*(kv.put("tasks", [number, x]) for x in range(4)))
            return (await kv.read("tasks")).siblings

    siblings = asyncio.run(main())
    assert siblings.pop() == "theirs"
    assert sorted(siblings) == [[9, x] for x in range(4)]


def test_equal_resolutions_end_a_conflict_and_keep_its_expiry(ring):
    with ring.client(timeout=20) as kv:
        for value in (1, 2):
            kv.put("resolved", value, context=None, ttl=600)
        for _ in range(2):
            with pytest.raises(dynamo.ConflictError) as raised:
                kv.get("resolved")
            raised.value.resolve(2)
            raised.value.resolve(2)
        assert kv["resolved"] == 2
        assert kv.ttl("resolved") == pytest.approx(600, abs=60)


def test_a_write_back_and_modify_keep_a_default_ttl(ring):
    with ring.client(timeout=20, merge=max, write_back=True) as client:
        kv = client.bucket("expiring")
        kv.set_properties(ttl=600)
        for value in (1, 2):
            kv.put("k", value, context=None)
        assert (kv["k"], kv.read("k").siblings) == (2, [2])
        assert kv.modify("k", lambda number: number + 1) == 3
        assert kv.ttl("k") == pytest.approx(600, abs=60)


@pytest.mark.parametrize("conflicts", ["siblings", "newest"])
def test_must_exist_keeps_an_expiry_and_does_not_undo_a_delete(ring, conflicts):
    with (
        ring.client(timeout=20, merge=max, write_back=True) as client,
        ring.client(timeout=20) as other,
    ):
        kv = client.bucket(conflicts)
        kv.set_properties(conflicts=conflicts, ttl=600)

        def renews(ttl):
            kv.put("k", 1, ttl=ttl)
            before = kv.read("k").expires_at
            time.sleep(0.01)
            assert kv.modify("k", lambda number: number + 1, must_exist=True) == 2
            return kv.read("k").expires_at > before

        assert renews(None)
        assert not renews(900)
        with pytest.raises(dynamo.KeyMissing):
            kv.modify("k", lambda _: other.bucket(conflicts).delete("k") and 3, must_exist=True)
        assert "k" not in kv


@pytest.mark.parametrize(
    ("default", "ttl", "has_clock"),
    [(None, None, False), (1, None, False), (None, 600, False), (1, None, True)],
)
def test_must_exist_does_not_revive_an_expired_value(ring, monkeypatch, default, ttl, has_clock):
    with ring.client(timeout=20) as client, ring.client(timeout=20) as other:
        name = f"brief-{default}-{ttl}-{has_clock}".lower()
        kv = client.bucket(name)
        kv.set_properties(ttl=default)
        if not has_clock:
            monkeypatch.setattr(type(kv._calls.clock), "wall_ms", lambda _: 0)

        def outlast(value):
            while "k" in other.bucket(name):
                time.sleep(0.05)
            return value

        kv.put("k", 1, ttl=None if default else 1)
        with pytest.raises(dynamo.KeyMissing):
            kv.modify("k", outlast, must_exist=True, ttl=ttl)
        assert "k" not in kv
