"""Scrubbing: all rows are read periodically, and corrupt ones are repaired or reported."""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import CORRUPT, HINTS, OBJECTS
from dynamo.core.safety.scrub import SLICE_MS, SLICE_ROWS
from tests.support.rings.manual.base import ManualRing

QUIET = frozenset((m.Roots, m.Keys))


def corrupt(hand: ManualRing, name: str, key: str, space: int = OBJECTS) -> bytes:
    """Flip a bit of a stored record. Return the original record."""
    store, storage_key = hand.stores[name], hand.storage_key(key)
    good = store.get(space, storage_key)
    store.put(space, storage_key, good[:-1] + bytes([good[-1] ^ 1]))
    store.commit()
    return good


def filled(count: int = 40, **config) -> tuple[ManualRing, list[str]]:
    hand = ManualRing(**config)
    keys = [f"key{i}" for i in range(count)]
    for key in keys:
        hand.put(hand.owners(key)[0], f"v-{key}", key=key, put_id=key, ms=3)
    return hand, keys


def test_scrub_finds_and_repairs_unread_corrupt_rows():
    hand, keys = filled(scrub_ms=400)
    good = {key: corrupt(hand, "n2", key) for key in keys[:3]}
    hand.run(900)
    hand.settle()
    stats = hand.nodes["n2"].stats
    assert (stats["rot_scrubbed"], stats["records_corrupt"]) == (3, 3)
    assert {key: hand.record("n2", key) for key in good} == good
    assert list(hand.stores["n2"].scan(CORRUPT)) == []
    assert hand.nodes["n2"].replica.missing == {}


def test_scrub_pass_takes_the_configured_time():
    hand, keys = filled(3 * SLICE_ROWS, scrub_ms=3_000)
    scrub = hand.nodes["n1"].components.scrub
    began = scrub.stats["rows_scrubbed"]
    passes = scrub.report()["passes"]
    hand.run(1_500)
    read = scrub.stats["rows_scrubbed"] - began
    assert len(keys) * 0.2 <= read <= len(keys) * 0.9
    hand.run(3_000)
    assert scrub.report()["passes"] - passes in (1, 2)


def test_scrub_can_be_hurried_and_paused():
    hand, keys = filled()
    scrub = hand.nodes["n3"].components.scrub
    corrupt(hand, "n3", keys[7])
    hand.run(500)
    assert scrub.stats["rot_scrubbed"] == 0, "a pass takes a week"
    scrub.hurry()
    scrub.paused = True
    hand.run(200)
    assert scrub.hurried
    scrub.paused = False
    hand.nodes["n3"].components.exchange.wake()  # as an operator's request does
    hand.run(6 * SLICE_MS)
    assert not scrub.hurried
    assert scrub.stats["rot_scrubbed"] == 1


def test_scrub_resumes_after_a_restart():
    hand, keys = filled(3 * SLICE_ROWS)
    scrub = hand.nodes["n1"].components.scrub
    scrub.hurry()
    hand.run(2 * SLICE_MS)
    assert scrub.hurried
    read = scrub.stats["rows_scrubbed"]
    hand.kill("n1")
    scrub = hand.start("n1").components.scrub
    while not scrub.report()["passes"]:
        scrub.hurry()
        hand.run(SLICE_MS)
    assert scrub.stats["rows_scrubbed"] <= len(keys) - read + SLICE_ROWS


def test_scrub_finds_corrupt_hints():
    hand = ManualRing(nodes=4, scrub_ms=300)
    owners = hand.owners()
    (spare,) = [name for name in hand.names if name not in owners]
    hand.kill(owners[2])
    hand.run(400)
    hand.put(owners[0], "v")
    assert hand.hints(spare) == 1
    corrupt(hand, spare, "k", HINTS)
    hand.run(400)
    assert hand.nodes[spare].stats["hints_corrupt"] == 1
    hand.start(owners[2])
    hand.settle()
    assert hand.values(owners[2]) == ["v"]


def test_key_corrupt_on_all_replicas_fails_reads_until_rewritten():
    """I14: even when no replica can repair it, the key is never reported as absent."""
    hand, keys = filled(5)
    key = keys[0]
    for name in hand.owners(key):
        corrupt(hand, name, key)
        hand.nodes[name].components.scrub.read_all()
    hand.settle(1_500)
    assert all(node.ready for node in hand.nodes.values())
    answer = hand.get(hand.owners(key)[1], key=key, timeout_ms=300, ms=320)
    assert isinstance(answer, m.Failed)
    assert hand.read(hand.owners(keys[1])[0], key=keys[1]) == [f"v-{keys[1]}"]
    for name in hand.owners(key):
        assert list(hand.nodes[name].replica.missing) == [hand.storage_key(key)]
        hand.kill(name)
        assert list(hand.start(name).replica.missing) == [hand.storage_key(key)], (
            "the loss is remembered after a restart"
        )
    hand.run(20)
    assert isinstance(hand.put(hand.owners(key)[0], "anew", key=key, mode=m.BLIND), m.PutOk)
    hand.settle()
    assert hand.read(hand.owners(key)[2], key=key) == ["anew"]
    assert not any(node.replica.missing for node in hand.nodes.values())
