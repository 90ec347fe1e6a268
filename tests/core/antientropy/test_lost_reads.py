"""Calls that need a range that every replica has lost raise, until it is written or accepted."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import dynamo
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from dynamo.sim import Ring
from tests.support.rings.manual.base import ManualRing

pytestmark = pytest.mark.thorough


def lose_table(ring: Ring, older: dict[str, dict[bytes, bytes]], *names: str) -> None:
    """Restart nodes with the rows that they had earlier, and with every key range lost."""
    for name in names:
        ring.kill(name)
        expose(ring.world.hosts[name].disk, older[name])
    for name in names:
        ring.start(name)
    ring.advance(5)


def expose(store, rows: dict[bytes, bytes]) -> None:
    store.restore(store.snapshot())
    store.corrupt_range(OBJECTS, b"", None)
    for key, record in rows.items():
        store.put(OBJECTS, key, bytes(bytearray(record)))
    store.commit(sync=True)
    store.compact()


def rows(ring: Ring) -> dict[str, dict[bytes, bytes]]:
    ring.wait_converged()
    return {name: host.disk.snapshot()[OBJECTS] for name, host in ring.world.hosts.items()}


def fill(ring: Ring) -> dict[str, dict[bytes, bytes]]:
    """Write two versions of some keys, and return the rows of the first."""
    kv = ring.client()
    kv["role"], kv["session"] = "admin", "logged in"
    kv.counter("visits").increment()
    kv.group("log")[1] = "old"
    for value in "a", "b":
        kv.put("siblings", value, context=None)
    older = rows(ring)
    kv["role"], kv["order"] = "guest", "paid"
    del kv["session"]
    ring.wait_converged()
    return older


@pytest.fixture(params=[(1, 1), (3, 1), (4, 3)], ids=["one node", "n=1", "all replicas"])
def ring(request) -> Iterator[Ring]:
    nodes, n = request.param
    with Ring(nodes=nodes, n=n, partitions=4, seed=1) as ring:
        ring.world.judges = []
        lose_table(ring, fill(ring), *ring.world.hosts)
        yield ring


CALLS = {
    "replaced": lambda kv: kv.get("role"),
    "deleted": lambda kv: kv.get("session"),
    "created": lambda kv: kv.get("order"),
    "r=1": lambda kv: kv.get("role", r=1),
    "contains": lambda kv: "order" in kv,
    "scan": lambda kv: list(kv.scan()),
    "partial scan": lambda kv: list(kv.scan(partial=True)),
    "range": lambda kv: list(kv.group("log").range()),
    "add": lambda kv: kv.add("order", "new"),
    "modify": lambda kv: kv.modify("role", str.upper),
    "touch": lambda kv: kv.touch("session", ttl=60),
    "pop": lambda kv: kv.pop("role", None),
    "increment": lambda kv: kv.counter("visits").increment(),
    "first increment": lambda kv: kv.counter("other").increment(),
    "sibling": lambda kv: kv.put("role", "other", context=None),
}


@pytest.mark.invariant("I40")
@pytest.mark.quick
def test_every_call_that_needs_a_lost_key_raises_and_changes_nothing(ring):
    before = rows(ring)
    for options in {}, {"always_available": True}:
        kv = ring.client(**options)
        for name, call in CALLS.items():
            with pytest.raises(dynamo.DataLost, match="dynamo repair accept") as caught:
                call(kv)
            assert not caught.value.retryable, name
            assert not caught.value.maybe_applied, name
    failed = kv.get_many(["role", "order"], raise_on_error=False).failed
    assert [type(error) for error in failed.values()] == [dynamo.DataLost] * 2
    assert rows(ring) == before


def test_keys_written_since_the_loss_work_also_after_a_restart(ring):
    kv = ring.client()
    kv["role"], kv["siblings"], kv["visits"] = "editor", "one", "plain"
    kv.put_many({f"new{number}": number for number in range(20)}).check()
    kv.delete("session")
    kv.delete("counter")
    kv.counter("counter").increment()
    ring.advance(0.1)
    for name in ring.world.hosts:
        ring.kill(name)
        ring.start(name)
    ring.advance(150)  # long enough for a purge
    kv = ring.client()
    assert [kv.get(key) for key in ("siblings", "visits", "session")] == ["one", "plain", None]
    assert kv.modify("role", str.upper) == "EDITOR"
    kv.counter("counter").increment()
    assert kv.counter("counter").value == 2
    assert kv["new7"] == 7
    with pytest.raises(dynamo.DataLost):
        kv.get("order")


def test_acceptance_survives_a_restart_and_does_not_cover_a_second_loss(ring):
    ring.client()["role"] = "editor"
    older = rows(ring)
    ring.accept_loss()
    for name in ring.world.hosts:
        ring.kill(name)
        ring.start(name)
    ring.advance(5)
    kv = ring.client()
    assert (kv.get("session"), kv.get("order")) == ("logged in", None)
    assert list(kv.group("log").range()) != []
    kv["role"] = "guest"
    lose_table(ring, older, *ring.world.hosts)
    with pytest.raises(dynamo.DataLost):
        ring.client().get("role")


def test_value_written_between_two_losses_is_lost_again(ring):
    ring.client()["role"] = "editor"
    older = rows(ring)
    ring.client()["role"] = "guest"
    lose_table(ring, older, *ring.world.hosts)
    with pytest.raises(dynamo.DataLost):
        ring.client().get("role")


def test_the_release_check_before_a_put_does_not_fail_on_a_lost_key():
    with Ring(nodes=2, n=1, partitions=4, seed=1) as ring:
        ring.world.judges = []
        older = fill(ring)
        ring.world.install("n2", "0.10.0")
        lose_table(ring, older, "n1", "n2")
        keys = [f"new{number}" for number in range(8)]
        for key in keys:
            ring.client()[key] = 1
        assert [ring.client()[key] for key in keys] == [1] * len(keys)


def test_one_intact_replica_supplies_the_lost_keys():
    with Ring(nodes=3, partitions=4, seed=1) as ring:
        ring.world.judges = []
        lose_table(ring, fill(ring), "n1", "n2")
        for name in ring.world.hosts:
            kv = ring.client(via=name, r=1)
            assert [kv.get(key) for key in ("role", "session", "order")] == ["guest", None, "paid"]


def test_a_lost_range_stays_lost_when_its_partition_moves():
    with Ring(nodes=2, n=1, partitions=4, seed=1) as ring:
        ring.world.judges = []
        lose_table(ring, fill(ring), "n1", "n2")
        kv = ring.client()
        kv.put_many({f"new{number}": number for number in range(20)}).check()
        ring.leave("n1")
        for key in "role", "session", "order":
            with pytest.raises(dynamo.DataLost):
                kv.get(key)
        assert [kv[f"new{number}"] for number in range(20)] == list(range(20))


@pytest.mark.parametrize(("n", "damaged"), [(1, ()), (1, ("n3",)), (3, ("n1", "n2"))])
def test_a_forced_removal_accepts_the_loss_that_it_causes(n, damaged):
    with Ring(nodes=3, n=n, partitions=4, seed=1) as ring:
        ring.world.judges = []
        older = fill(ring)
        if "n3" not in damaged:
            ring.kill("n3")
        lose_table(ring, older, *damaged)
        ring.kill("n3")
        ring.remove("n3", force=True)
        ring.advance(5)
        kv = ring.client()
        assert kv.get("unknown") is None
        assert "unknown" not in [entry.key for entry in kv.scan()]


@pytest.mark.parametrize("change_ms", [-3_600_000, 3_600_000])
def test_a_wrong_clock_does_not_decide_what_was_written_since(change_ms):
    manual_ring = ManualRing(1, partitions=1)
    manual_ring.ahead_ms["n1"] = 3_600_000
    manual_ring.put("n1", "old", put_id="old")
    manual_ring.kill("n1")
    expose(manual_ring.stores["n1"], manual_ring.stores["n1"].snapshot()[OBJECTS])
    manual_ring.ahead_ms["n1"] += change_ms
    manual_ring.start("n1")
    manual_ring.settle()
    assert manual_ring.get("n1").code == m.DATA_LOST
    manual_ring.ahead_ms["n1"] = 0
    manual_ring.put("n1", "new", put_id="new", mode=m.AUTO)
    assert manual_ring.read("n1") == ["new"]


def test_an_update_is_refused_while_the_replicas_are_still_syncing():
    with Ring(nodes=3, partitions=1, seed=1) as ring:
        ring.world.judges = []
        older = fill(ring)
        for name in ring.world.hosts:
            ring.kill(name)
            expose(ring.world.hosts[name].disk, older[name])
        for name in ring.world.hosts:
            ring.start(name)
        with pytest.raises(dynamo.DataLost):
            ring.client().counter("visits").increment()
