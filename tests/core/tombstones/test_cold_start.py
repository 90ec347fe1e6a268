"""After all members have started together, maintenance continues where short runs left it."""

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import IDS
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.tombstones import delete, rows

RUN_MS = 400  # far below `quiet_ms`


def restart(ring, token, warm=()):
    """Stop every node, which ends all messages in flight, and start them again."""
    for name in list(ring.nodes):
        ring.kill(name)
    ring.flying.clear()
    for name in ring.names:
        ring.start(name, 0 if name in warm else token)


def with_tombstone(nodes):
    ring = ManualRing(nodes)
    ring.put(ring.owners()[0])
    delete(ring)
    return ring


@pytest.mark.parametrize("nodes", [1, 3, 4])
def test_deleted_and_expired_rows_of_earlier_runs_are_purged_at_once(nodes):
    ring = with_tombstone(nodes)
    for key, ttl_ms in (("expired", 5), ("expiring", 60_000), ("permanent", 0)):
        ring.put(ring.owners(key)[0], key, key, ttl_ms=ttl_ms)
    restart(ring, 7)
    ring.run(RUN_MS)
    assert sum(rows(ring).values()) == 2 * min(nodes, 3)
    assert [ring.read("n1", key) for key in ("k", "expiring")] == [[], ["expiring"]]


def test_a_row_deleted_in_this_run_waits_as_usual():
    ring = with_tombstone(3)
    restart(ring, 7)
    ring.hold = lambda src, dst, message: type(message) is m.Sweep
    ring.run(100)
    ring.put("n1", "again")
    delete(ring)
    ring.release()
    ring.run(RUN_MS)
    assert ring.nodes[ring.owners()[0]].stats["sweeps"]
    assert sum(rows(ring).values()) == 3


@pytest.mark.parametrize("warm", ["n1", "n2", "n3", "n4"])
def test_a_member_without_the_token_prevents_the_shortcut(warm):
    ring = with_tombstone(4)
    restart(ring, 7, [warm])
    ring.run(RUN_MS)
    assert sum(rows(ring).values()) == 3


def test_a_hint_from_an_earlier_run_cannot_undo_a_delete():
    ring = ManualRing(4)
    first, _, last = ring.owners()
    (fallback,) = set(ring.names) - set(ring.owners())
    ring.isolate(last)
    ring.put(first, "old", w=3, ms=200)
    assert ring.hints(fallback) == 1
    ring.isolate(fallback)
    ring.run(200)
    delete(ring)
    ring.heal()
    restart(ring, 7)
    since = len(ring.sent)
    ring.run(RUN_MS)
    deliveries = [x for x in ring.sent[since:] if x[0] == fallback and type(x[2]) is m.Replicate]
    assert deliveries
    assert ring.hints(fallback) == 0
    ring.flying += deliveries  # a duplicate arrives late
    ring.run()
    assert ring.values(last) == ring.values(first) != ["old"]
    assert sum(rows(ring).values()) == 3
    restart(ring, 8)
    ring.run(RUN_MS)
    assert sum(rows(ring).values()) == 0


def test_a_sole_member_drops_put_ids_once_they_are_old_by_the_wall_clock():
    ring = ManualRing(1)
    for value in "abc":
        ring.put("n1", value)
    counts = []
    for pause_ms in (0, ring.config.id_memory_ms // 2, ring.config.id_memory_ms // 2):
        ring.now += pause_ms
        restart(ring, 7)
        ring.run(20)
        counts.append(len(list(ring.stores["n1"].scan(IDS))))
    assert counts == [2, 2, 0]


def test_the_scrub_completes_a_pass_in_runs_of_one_slice():
    ring = ManualRing(1, partitions=1)
    for key in "abc":
        ring.put("n1", key, key)
    passes = 0
    for _ in range(6):
        restart(ring, 7)
        ring.run(30)
        passes += ring.nodes["n1"].stats["scrubs"]
    assert passes >= 1
