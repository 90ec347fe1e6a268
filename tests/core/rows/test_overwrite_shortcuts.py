"""The shortcuts for ordinary overwrites give the same rows as a full mint and merge."""

from __future__ import annotations

import random
from typing import Any

import pytest

from dynamo.core.rows.replica import Replica
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES
from tests.support.manual_ring import ManualRing


def history(seed: int) -> list[Any]:
    """Return every state of a key under changing coordinators, stale contexts and lost messages."""
    hand, rng = ManualRing(3), random.Random(seed)
    replicas = [node.replica for node in hand.nodes.values()]
    partition, storage_key = hand.partition(), hand.storage_key()
    contexts: list[dvv.Context] = []
    states = []
    for number in range(100):
        replica = rng.choice(replicas)
        if rng.random() < 0.03:
            replica.identity.retire(partition, "test")
        record = replica.record(storage_key)
        clock = dvv.decode(record[CHECKSUM_BYTES:])
        contexts.append(dvv.context_of(clock))
        context = contexts[-1] if rng.random() < 0.8 else rng.choice(contexts)
        value = (b"%16d" % number, 0, 0, 0, b"v")
        _, obj, actor, n, gone = replica.put(
            partition, storage_key, record, clock, context, value, None, True
        )
        for other in replicas:
            if other is not replica and rng.random() < 0.8:
                other.accept(partition, storage_key, obj, rng.choice([gone, []]), actor)
        states.append(
            (actor, n, gone, [(x.record(storage_key), sorted(x.superseded_ids)) for x in replicas])
        )
    return states


@pytest.mark.parametrize("seed", range(10))
def test_the_shortcuts_change_no_result(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = history(seed)
    monkeypatch.setattr(Replica, "_overwrite_actor", lambda *_: b"")
    monkeypatch.setattr(Replica, "_prepare_overwrite", lambda *_: False)
    assert history(seed) == expected


def test_a_key_with_earlier_coordinators_needs_no_full_merge(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hand = ManualRing(3)
    for name in hand.names:
        hand.put(name, name, context=hand.context(name))
    context = hand.context("n3")
    monkeypatch.delattr(dvv, "merge")
    hand.put("n3", "last", context=context)
    assert len(hand.row("n1")) == 3
    assert [hand.values(name) for name in hand.names] == [["last"]] * 3
