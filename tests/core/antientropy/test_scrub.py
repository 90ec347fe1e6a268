"""Scrubbing: all rows are read periodically, and corrupt ones are repaired or reported."""

from __future__ import annotations

from dynamo.core.antientropy.scrub import SLICE_MS, SLICE_ROWS
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import CORRUPT, HINTS, OBJECTS
from tests.support.rings.manual.base import ManualRing


def corrupt(manual_ring: ManualRing, name: str, key: str, space: int = OBJECTS) -> bytes:
    """Flip a bit of a stored record. Return the original record."""
    store, storage_key = manual_ring.stores[name], manual_ring.storage_key(key)
    good = store.get(space, storage_key)
    store.put(space, storage_key, good[:-1] + bytes([good[-1] ^ 1]))
    store.commit()
    return good


def filled(count: int = 40, **config) -> tuple[ManualRing, list[str]]:
    manual_ring = ManualRing(**config)
    keys = [f"key{i}" for i in range(count)]
    for key in keys:
        manual_ring.put(manual_ring.owners(key)[0], f"v-{key}", key=key, put_id=key, ms=3)
    return manual_ring, keys


def test_scrub_finds_and_repairs_unread_corrupt_rows():
    manual_ring, keys = filled(scrub_ms=400)
    good = {key: corrupt(manual_ring, "n2", key) for key in keys[:3]}
    manual_ring.run(900)
    manual_ring.settle()
    stats = manual_ring.nodes["n2"].stats
    assert (stats["rot_scrubbed"], stats["records_corrupt"]) == (3, 3)
    assert {key: manual_ring.record("n2", key) for key in good} == good
    assert list(manual_ring.stores["n2"].scan(CORRUPT)) == []
    assert manual_ring.nodes["n2"].replica.missing == {}


def test_scrub_pass_takes_the_configured_time():
    manual_ring, keys = filled(3 * SLICE_ROWS, scrub_ms=3_000)
    scrub = manual_ring.nodes["n1"].components.scrub
    began = scrub.stats["rows_scrubbed"]
    passes = scrub.report()["passes"]
    manual_ring.run(1_500)
    read = scrub.stats["rows_scrubbed"] - began
    assert len(keys) * 0.2 <= read <= len(keys) * 0.9
    manual_ring.run(3_000)
    assert scrub.report()["passes"] - passes in (1, 2)


def test_scrub_can_be_hurried_and_paused():
    manual_ring, keys = filled()
    scrub = manual_ring.nodes["n3"].components.scrub
    corrupt(manual_ring, "n3", keys[7])
    manual_ring.run(500)
    assert scrub.stats["rot_scrubbed"] == 0, "a pass takes a week"
    scrub.hurry()
    scrub.paused = True
    manual_ring.run(200)
    assert scrub.hurried
    scrub.paused = False
    manual_ring.nodes["n3"].components.exchange.wake()  # as an operator's request does
    manual_ring.run(6 * SLICE_MS)
    assert not scrub.hurried
    assert scrub.stats["rot_scrubbed"] == 1


def test_scrub_resumes_after_a_restart():
    manual_ring, keys = filled(3 * SLICE_ROWS)
    scrub = manual_ring.nodes["n1"].components.scrub
    scrub.hurry()
    manual_ring.run(2 * SLICE_MS)
    assert scrub.hurried
    read = scrub.stats["rows_scrubbed"]
    manual_ring.kill("n1")
    scrub = manual_ring.start("n1").components.scrub
    while not scrub.report()["passes"]:
        scrub.hurry()
        manual_ring.run(SLICE_MS)
    assert scrub.stats["rows_scrubbed"] <= len(keys) - read + SLICE_ROWS


def test_scrub_finds_corrupt_hints():
    manual_ring = ManualRing(nodes=4, scrub_ms=300)
    owners = manual_ring.owners()
    (spare,) = [name for name in manual_ring.names if name not in owners]
    manual_ring.kill(owners[2])
    manual_ring.run(400)
    manual_ring.put(owners[0], "v")
    assert manual_ring.hints(spare) == 1
    corrupt(manual_ring, spare, "k", HINTS)
    manual_ring.run(400)
    assert manual_ring.nodes[spare].stats["hints_corrupt"] == 1
    manual_ring.start(owners[2])
    manual_ring.settle()
    assert manual_ring.values(owners[2]) == ["v"]


def test_key_corrupt_on_all_replicas_fails_reads_until_rewritten():
    """I14: even when no replica can repair it, the key is never reported as absent."""
    manual_ring, keys = filled(5)
    key = keys[0]
    for name in manual_ring.owners(key):
        corrupt(manual_ring, name, key)
        manual_ring.nodes[name].components.scrub.read_all()
    manual_ring.settle(1_500)
    assert all(node.ready for node in manual_ring.nodes.values())
    answer = manual_ring.get(manual_ring.owners(key)[1], key=key, timeout_ms=300, ms=320)
    assert isinstance(answer, m.Failed)
    assert manual_ring.read(manual_ring.owners(keys[1])[0], key=keys[1]) == [f"v-{keys[1]}"]
    for name in manual_ring.owners(key):
        assert list(manual_ring.nodes[name].replica.missing) == [manual_ring.storage_key(key)]
        manual_ring.kill(name)
        assert list(manual_ring.start(name).replica.missing) == [manual_ring.storage_key(key)], (
            "the loss is remembered after a restart"
        )
    manual_ring.run(20)
    assert isinstance(
        manual_ring.put(manual_ring.owners(key)[0], "anew", key=key, mode=m.BLIND), m.PutOk
    )
    manual_ring.settle()
    assert manual_ring.read(manual_ring.owners(key)[2], key=key) == ["anew"]
    assert not any(node.replica.missing for node in manual_ring.nodes.values())
