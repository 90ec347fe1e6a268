"""Consecutive direct reads share their checks, and get the responses that each would get alone."""

from __future__ import annotations

import random
from typing import Any

import pytest
from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.cluster.ring import full_key, storage_key
from dynamo.core.values.records import encode_record
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.paired import PairedManualRing

KEYS = [full_key(bucket, b"k%d" % x) for bucket in (b"default", b"latest") for x in range(6)]
DIRECT = m.Get(0, 1_000, b"", 1, 0, 0, 0, m.SLOPPY | m.DIRECT)
BUDGET_BYTES, LARGE_VALUE_BYTES = 2 << 20, 120_000
UNUSUAL_GETS: list[dict[str, Any]] = [
    {"flags": m.SLOPPY},
    {"flags": m.DIRECT | m.WITH_DOTS},
    {"r": 1},
    {"r": 9},
    {"pr": 2},
    {"sites": 1},
    {"timeout_ms": 10},
    {"key": b""},
    {"key": KEYS[0] + bytes(70_000)},
]


def random_request(manual_ring: PairedManualRing, rng: random.Random) -> m.Request:
    key = rng.choice(KEYS)
    value = bytes(rng.choice((1, 1, LARGE_VALUE_BYTES)))
    put = manual_ring.new_put(key, value=value, mode=m.BLIND, ttl_ms=rng.choice((5, 40)))
    if rng.random() < 0.1:
        return put
    get = replace(DIRECT, req=put.req, key=key, flags=DIRECT.flags | rng.choice((0, m.BRIEF)))
    return replace(get, **rng.choice(UNUSUAL_GETS)) if rng.random() < 0.15 else get


def corrupt(manual_ring: PairedManualRing, name: str, key: bytes) -> None:
    for disk in manual_ring.disks[name]:
        disk.put(OBJECTS, storage_key(key, manual_ring.config.partitions), b"a corrupt record")
        disk.commit(sync=True)


@pytest.mark.parametrize("sync_ms", [0, 7])
def test_frames_of_gets_and_puts_get_the_same_responses_at_the_same_times(sync_ms):
    manual_ring = PairedManualRing(4, sync_ms, pending_bytes_max=BUDGET_BYTES, pending_ops_max=6)
    manual_ring.set_properties(b"latest", conflicts="newest", r=3)
    counts: list[int] = []
    for pair in manual_ring.nodes.values():
        enabled, disabled = (node.components.read_shortcuts for node in pair.both)

        def serve_reads(*arguments: Any, real: Any = enabled.serve_consecutive) -> int:
            counts.append(real(*arguments))
            return counts[-1]

        enabled.serve_consecutive, disabled.serve_consecutive = serve_reads, lambda *_: 0
    rng = random.Random(sync_ms)
    for frame in range(120):
        via = rng.choice(manual_ring.names)
        if frame % 40 == 39:
            corrupt(manual_ring, via, rng.choice(KEYS))
        for client in (b"first", b"second"):
            sent_ms = manual_ring.now - rng.choice((0, 0, 20))
            for _ in range(rng.randrange(16)):
                manual_ring.delayed.append(
                    (manual_ring.now, client, via, random_request(manual_ring, rng), sent_ms)
                )
        manual_ring.run(
            rng.choice((1, 1, 8))
        )  # it compares each step of each node with that of its copy
    manual_ring.compare_contents()
    assert sum(x for x in counts if x > 1) > 100
    assert all(map(manual_ring.count, ("over_budget", "overloaded", "expired", "records_corrupt")))


def direct_reads(manual_ring: ManualRing, count: int) -> m.Inbox:
    return [
        (b"client", replace(DIRECT, req=x, key=manual_ring.full()), manual_ring.now)
        for x in range(count)
    ]


def test_the_queuing_delay_of_a_later_read_slows_background_work():
    manual_ring = ManualRing(3)
    node, (first, (client, last, _)) = manual_ring.nodes["n1"], direct_reads(manual_ring, 2)
    node.step(
        manual_ring.now,
        [first, (client, last, manual_ring.now - 500)],
        manual_ring.epoch_ms + manual_ring.now,
    )
    assert node.components.throttle.backoff > 1


def test_reads_after_a_slow_one_are_offered_to_the_server(monkeypatch):
    manual_ring, held = ManualRing(3), []
    node, store = manual_ring.nodes["n1"], manual_ring.stores["n1"]

    def slow_get(space: int, key: bytes) -> None:
        node.turn.offers_inbox = True

    monkeypatch.setattr(store, "get", slow_get)
    node.router.hold_message = lambda incoming: held.append(incoming) is None
    inbox = direct_reads(manual_ring, 3)
    outbox = node.step(manual_ring.now, inbox, manual_ring.epoch_ms + manual_ring.now)
    assert [x.req for to, x in outbox if to == b"client"] == [0]
    assert held == inbox[1:]


def test_a_paused_node_with_outdated_rows_serves_none_of_the_reads(monkeypatch):
    manual_ring = ManualRing(3)
    node = manual_ring.nodes["n1"]
    monkeypatch.setattr(manual_ring.stores["n1"], "can_write", lambda: False)
    manual_ring.run(1)
    node.components.marks._withdraw()
    outbox = node.step(
        manual_ring.now, direct_reads(manual_ring, 3), manual_ring.epoch_ms + manual_ring.now
    )
    assert [x.code for to, x in outbox if to == b"client"] == [m.NOT_READY] * 3


def test_a_row_that_cannot_be_decoded_does_not_stop_the_node():
    manual_ring = ManualRing(3)
    node, key = manual_ring.nodes[manual_ring.owners()[0]], manual_ring.full()
    row_key = storage_key(key, node.config.partitions)
    node._store.put(OBJECTS, row_key, encode_record(row_key, b"not a clock"))
    get = replace(DIRECT, key=key)
    assert node.read_between_steps(manual_ring.now, get, manual_ring.now) is None
    node.step(manual_ring.now, [(b"client", get, manual_ring.now)] * 2)
    assert node.stats["malformed"] == 2
