"""The shortcuts for ordinary overwrites give the same rows as a full mint and merge."""

from __future__ import annotations

import random
from typing import Any

import pytest

from dynamo.core.base.spaces import DUE
from dynamo.core.rows.replica import Replica
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES
from tests.support.rings.manual.base import ManualRing


def history(seed: int) -> list[Any]:
    """Return every state of a key under changing coordinators, stale contexts and lost messages."""
    manual_ring, rng = ManualRing(3), random.Random(seed)
    replicas = [node.replica for node in manual_ring.nodes.values()]
    partition, storage_key = manual_ring.partition(), manual_ring.storage_key()
    contexts: list[dvv.Context] = []
    states, shares_actor = [], seed % 2 == 1
    for number in range(100):
        replica = replicas[0] if shares_actor else rng.choice(replicas)
        if rng.random() < (0.01 if shares_actor else 0.03):
            replica.identity.retire(partition, "test")
        record = replica.record(storage_key)
        clock = dvv.decode(record[CHECKSUM_BYTES:])
        contexts.append(dvv.context_of(clock))
        context = contexts[-1] if rng.random() < 0.5 else rng.choice(contexts[-5:])
        put_number = number - rng.choice([0] * 12 + [1, 2, 3])  # some puts are stored twice
        flags = rng.choice([0] * 9 + [dvv.PLAIN] * 9 + [dvv.TOMBSTONE, dvv.UNREAD])
        expires_ms = rng.choice([0] * 19 + [1 << 50])
        value = (b"%16d" % put_number, flags, 0, expires_ms, rng.choice([b"v", b"w"]))
        _, obj, actor, n, gone = replica.put(
            partition, storage_key, record, clock, context, value, None, not shares_actor
        )
        for other in replicas:
            if other is not replica and rng.random() < 0.8:
                other.accept(partition, storage_key, obj, rng.choice([gone, []]), actor)
        states.append((actor, n, gone, [state_of(x, storage_key) for x in replicas]))
    return states


def state_of(replica: Replica, storage_key: bytes) -> tuple[Any, ...]:
    conflicts = [counts.pack() for counts in replica.trees.conflicts().values()]
    expiry_entries = [key for key, _ in replica._store.scan(DUE)]
    return replica.record(storage_key), sorted(replica.superseded_ids), conflicts, expiry_entries


@pytest.mark.parametrize("seed", range(16))
def test_the_shortcuts_change_no_result(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = history(seed)
    monkeypatch.setattr(Replica, "_overwrite_actor", lambda *_: b"")
    monkeypatch.setattr(Replica, "_prepare_overwrite", lambda *_: False)
    assert history(seed) == expected


def test_a_key_with_earlier_coordinators_needs_no_full_merge(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    manual_ring = ManualRing(3)
    for name in manual_ring.names:
        manual_ring.put(name, name, context=manual_ring.context(name))
    context = manual_ring.context("n3")
    monkeypatch.delattr(dvv, "merge")
    manual_ring.put("n3", "last", context=context)
    assert len(manual_ring.row("n1")) == 3
    assert [manual_ring.values(name) for name in manual_ring.names] == [["last"]] * 3
