"""A plain put or delete replaces the current value even if its coordinator has not received it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from msgspec.structs import replace

import dynamo
import dynamo.sim
from dynamo.core.base import messages as m
from dynamo.core.cluster.ring import STABLE, partition_of, proposal
from dynamo.core.coordinator.serving import Serving
from dynamo.sim.clients.caller import Caller
from dynamo.sim.hardware.network import Network
from tests.client.lagging_primary import KEY, lag, replicas, stored

pytestmark = pytest.mark.thorough

LAG_MS = 1_500


@pytest.fixture
def ring() -> Iterator[dynamo.sim.Ring]:
    with dynamo.sim.Ring(nodes=3, seed=1) as ring:
        yield ring


@pytest.mark.parametrize(
    ("sites", "lag_ms", "client_ms"),
    [(None, 100, 1), (None, LAG_MS, 1), (None, LAG_MS, 70), ({"east": 3, "west": 1}, 100, 1)],
)
def test_successive_writes_of_several_clients_leave_one_value(
    monkeypatch: pytest.MonkeyPatch, sites: Any, lag_ms: int, client_ms: int
) -> None:
    with dynamo.sim.Ring(sites=sites, seed=1) as ring:
        _, second, _ = lag(monkeypatch, ring, lag_ms, client_ms)
        lasting = ring.client(via=second, timeout=3)
        for number in range(0, 6, 2):
            assert not lasting.put(KEY, number).siblings
            assert not ring.client(timeout=3).put(KEY, number + 1).siblings
        assert stored(ring) == [5]
        lasting.put(KEY, 6)
        ring.client(timeout=3).delete(KEY)
        assert stored(ring) == []


@pytest.mark.parametrize("is_retried", [False, True])
def test_unread_siblings_are_kept_if_the_primary_has_only_one(
    monkeypatch: pytest.MonkeyPatch, ring: dynamo.sim.Ring, is_retried: bool
) -> None:
    ring.client().put(KEY, "first", w="all")
    _, second, _ = lag(monkeypatch, ring, LAG_MS if is_retried else 100)
    ring.client(via=second).put(KEY, "sibling", context=None)
    ring.client().put(KEY, "plain")
    assert stored(ring) == ["plain", "sibling"]


def test_a_value_from_across_a_network_partition_is_kept(ring: dynamo.sim.Ring) -> None:
    primary, *others = replicas(ring)
    near, far = ring.client(via=primary), ring.client(via=others[0])
    ring.partition({primary}, others)
    near.put(KEY, "near", w=1)
    far.put(KEY, "far")
    ring.heal()
    near.put(KEY, "again")
    assert stored(ring) == ["again", "far"]


@pytest.mark.parametrize(("earlier", "left"), [([], [2]), ([0], [1, 2])])
def test_unless_the_node_was_behind_a_value_is_replaced_only_if_it_cannot_be_a_sibling(
    monkeypatch: pytest.MonkeyPatch, ring: dynamo.sim.Ring, earlier: list[int], left: list[int]
) -> None:
    receive = Caller.receive

    def without_behind(caller: Any, now_ms: int, frame: Any) -> None:
        body = [replace(x, behind=0) if type(x) is m.PutOk else x for x in frame.body]
        receive(caller, now_ms, frame._replace(body=body))

    monkeypatch.setattr(Caller, "receive", without_behind)
    for value in earlier:
        ring.client().put(KEY, value, w="all")
    _, second, _ = lag(monkeypatch, ring, 100)
    ring.client(via=second).put(KEY, 1)
    ring.client().put(KEY, 2)
    assert stored(ring) == left


def test_a_put_raises_if_it_has_no_time_to_replace_the_current_value(
    monkeypatch: pytest.MonkeyPatch, ring: dynamo.sim.Ring
) -> None:
    primary, second, _ = lag(monkeypatch, ring, 600)
    ring.client(via=second).put(KEY, 1)
    with pytest.raises(dynamo.QuorumTimeout) as caught:
        ring.client(via=primary).put(KEY, 2)
    assert caught.value.maybe_applied


@pytest.mark.parametrize(("verb", "left"), [("pop", []), ("modify", ["new!"])])
def test_a_value_that_is_replaced_before_its_put_returns_is_not_written_again(
    monkeypatch: pytest.MonkeyPatch, ring: dynamo.sim.Ring, verb: str, left: list[str]
) -> None:
    writer = ring.client(timeout=3)
    writer.ping()
    _, second, _ = lag(monkeypatch, ring, 100)
    other = ring.client(via=second, merge=dynamo.merge.newest, write_back=False)
    other.put(KEY, "old")

    def replace_it(_: Any) -> None:
        ring.advance(0.05)
        assert other.read(KEY).siblings == ["new", "old"]
        other.pop(KEY) if verb == "pop" else other.modify(KEY, lambda value: value + "!")

    ring.run(lambda _: writer.put(KEY, "new"), replace_it)
    assert stored(ring) == left


@pytest.mark.parametrize("old", ["old", "old" * 100], ids=["short", "longer than a preview"])
def test_a_missed_value_is_replaced_although_a_sibling_arrives_before_the_repeat(
    monkeypatch, ring, old
):
    writer = ring.client(timeout=3)
    writer.ping()
    _, second, _ = lag(monkeypatch, ring, 100)
    other = ring.client(via=second)
    other.put(KEY, old)

    def add_sibling(_):
        ring.advance(0.05)
        other.put(KEY, "sibling", context=None)

    ring.run(lambda _: writer.put(KEY, "new"), add_sibling)
    assert stored(ring) == ["new", "sibling"]


def test_a_missed_counter_is_not_replaced(
    monkeypatch: pytest.MonkeyPatch, ring: dynamo.sim.Ring
) -> None:
    primary, second, _ = lag(monkeypatch, ring, 100)
    ring.client(via=second).counter(KEY).increment(5)
    assert set(ring.client(via=primary).put(KEY, "text").siblings) == {5, "text"}


def test_a_sibling_is_kept_if_read_repair_overtakes_the_put(
    monkeypatch: pytest.MonkeyPatch, ring: dynamo.sim.Ring
) -> None:
    primary, second, third = lag(monkeypatch, ring, 1)
    writer, reader = ring.client(via=primary, timeout=5), ring.client(via=third)
    writer.put(KEY, "first", w="all")
    reader.ping()
    delays = {(second, primary): 140, (third, primary): 250, (primary, second): 60}
    monkeypatch.setattr(Network, "_delay_ms", lambda _, *link: delays.get(link, 1))
    ring.client(via=second).put(KEY, "sibling", context=None)
    ring.run(lambda _: writer.put(KEY, "plain"), lambda _: (ring.advance(0.025), reader.read(KEY)))
    assert stored(ring) == ["plain", "sibling"]


@pytest.mark.parametrize("has_third_missed_it", [False, True])
def test_a_missed_value_is_replaced_if_read_repair_overtakes_the_put(
    monkeypatch: pytest.MonkeyPatch, has_third_missed_it: bool
) -> None:
    on_replicate, lagging = Serving.on_replicate, []

    def lose_old_value(self: Serving, sender: str, message: m.Replicate, sent_at_ms: int) -> None:
        if self._me not in lagging or b"old value" not in message.obj or b"plain" in message.obj:
            on_replicate(self, sender, message, sent_at_ms)

    monkeypatch.setattr(Serving, "on_replicate", lose_old_value)
    with dynamo.sim.Ring(nodes=3, seed=1) as ring:
        primary, second, third = lag(monkeypatch, ring, 1)
        lagging += [primary, third] if has_third_missed_it else [primary]
        writer, reader = ring.client(via=primary, timeout=5), ring.client(via=third)
        writer.put(KEY, "first", w="all")
        reader.ping()
        ring.client(via=second).put(KEY, "old value", w=1)
        delays = {(primary, third): 60, (second, primary): 140}
        monkeypatch.setattr(Network, "_delay_ms", lambda _, *link: delays.get(link, 1))
        ring.run(
            lambda _: writer.put(KEY, "plain", w=3 if has_third_missed_it else 2),
            lambda _: (ring.advance(0.01), reader.read(KEY)),
        )
        assert stored(ring) == ["plain"]


@pytest.mark.parametrize("lag_ms", [30, 100])
def test_the_next_put_may_find_the_siblings_that_a_repeat_has_replaced_elsewhere(
    monkeypatch: pytest.MonkeyPatch, ring: dynamo.sim.Ring, lag_ms: int
) -> None:
    _, second, _ = lag(monkeypatch, ring, lag_ms)
    ring.client(via=second).put(KEY, 0)
    for number in range(1, 6):
        assert not ring.client().put(KEY, number).siblings
    assert stored(ring) == [5]


def test_a_put_that_is_resent_because_ownership_has_changed_replaces_the_current_value(
    monkeypatch: pytest.MonkeyPatch, ring: dynamo.sim.Ring
) -> None:
    primary, second, third = replicas(ring)
    writer = ring.client(via=primary)
    writer.put(KEY, 0, w="all")
    lag(monkeypatch, ring, 100)
    ring.client(via=second).put(KEY, 1)
    partition = partition_of(b"\x07default" + KEY.encode(), ring.world.table.partitions)
    for name in second, third:
        node = ring.world.hosts[name].node
        assert node is not None
        node.cluster.adopt(partition, proposal(1, STABLE, (second, third, primary), ()))
    assert not writer.put(KEY, 2).siblings
    assert stored(ring) == [2]
