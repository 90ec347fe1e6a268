"""Mixed versions: nodes track each other's release and refuse features that an older one breaks."""

from __future__ import annotations

import dynamo
from dynamo.core.base import messages as m
from dynamo.core.cluster.releases import LEVEL, SINCE, Releases
from dynamo.core.values.crdt import ADD, COUNTER, INCREMENT, SET
from dynamo.core.version import FIRST_VERSION, VERSION
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.mixed_releases import HOUR_MS, MixedReleaseManualRing


def test_package_version_and_feature_levels_are_consistent() -> None:
    assert dynamo.__version__ == VERSION
    assert len(SINCE) == LEVEL + 1
    assert SINCE[0] == FIRST_VERSION


def test_crdt_ttl_is_rejected_until_all_nodes_are_upgraded() -> None:
    manual_ring = MixedReleaseManualRing("n3")
    manual_ring.run(200)
    for via in ("n1", "n2", "n4"):
        answer = manual_ring.counts(via, f"by {via}")
        assert (type(answer), answer.code) == (m.Failed, m.INVALID)
        assert answer.text == (
            "a ttl for a counter, set or other CRDT needs 0.2.0 or later on every node, and n3 "
            "runs an older version: upgrade first"
        )
    assert isinstance(manual_ring.ends("n1", SET, [[], ADD, b"tea"], "tea", HOUR_MS), m.Failed)
    assert manual_ring.merged("n1") is None, "nothing was written"
    assert isinstance(
        manual_ring.update("n1", COUNTER, [[], INCREMENT, 1], put_id="endless"), m.PutOk
    )
    assert isinstance(manual_ring.put("n1", "ends", key="plain", ttl_ms=HOUR_MS), m.PutOk)
    manual_ring.upgrade("n3")
    assert {type(manual_ring.counts(via, f"now {via}")) for via in manual_ring.names} == {m.PutOk}
    assert manual_ring.merged("n2") == 5


def test_known_peer_releases_survive_a_restart() -> None:
    manual_ring = MixedReleaseManualRing("n3", "n4")
    manual_ring.run(200)
    manual_ring.kill("n3")
    manual_ring.kill("n4")
    manual_ring.upgrade("n1")
    assert Releases(manual_ring.nodes["n1"].cluster).behind(LEVEL) == ["n3", "n4"]
    manual_ring.run(1_000)  # it starts serving without hearing from the old nodes
    assert "n3 and n4 run an older version" in manual_ring.counts("n1", "one").text


def test_member_of_unknown_release_does_not_block_features() -> None:
    manual_ring = MixedReleaseManualRing()
    manual_ring.kill("n4")
    for name in ("n1", "n2", "n3"):
        manual_ring.kill(name)
        manual_ring.wipe(name)
        manual_ring.start(name)
    manual_ring.run(400)
    releases = Releases(manual_ring.nodes["n1"].cluster)
    assert "n4" in manual_ring.nodes["n1"].cluster.member_names
    assert releases.behind(LEVEL) == []
    assert isinstance(manual_ring.counts("n1", "one"), m.PutOk)


def test_retry_is_exempt_from_the_release_check() -> None:
    manual_ring = MixedReleaseManualRing("n3")
    manual_ring.run(200)
    answer = manual_ring.ends("n1", SET, [[], ADD, b"tea"], "tea", HOUR_MS, attempt=1)
    assert isinstance(answer, m.PutOk)


def test_release_of_a_non_member_is_ignored_and_extreme_levels_are_clamped() -> None:
    manual_ring = ManualRing(3)
    releases = Releases(manual_ring.nodes["n1"].cluster)
    releases.heard("nobody", 0)
    assert releases.level("nobody") == LEVEL
    releases.heard("n2", 1 << 60)
    assert releases.behind(255) == ["n3"]
    releases.heard("n2", -5)
    assert releases.level("n2") == 0
