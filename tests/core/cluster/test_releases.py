"""Nodes know each other's release, and refuse what an older one would harm while there is one."""

from __future__ import annotations

import msgspec

import dynamo
from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.cluster.releases import LEVEL, SINCE, Releases
from dynamo.core.values.convergent import ADD, COUNTER, INCREMENT, SET
from dynamo.core.version import FIRST_VERSION, VERSION
from tests.support.hand import Hand

GOSSIP = (m.Gossip, m.Buckets, m.Items)
HOUR_MS = 3_600_000


class Mixed(Hand):
    """A ring of which some nodes say nothing of their release, as those of the first one."""

    def __init__(self, *old: str) -> None:
        self.old = set(old)
        super().__init__(4, gossip_ms=50)

    def _send(self, src, dst, message):
        if src in self.old and type(message) in GOSSIP:
            fields = msgspec.msgpack.decode(frames.pack(message))
            message = frames.unpack(
                msgspec.msgpack.encode(
                    fields[: 1 + type(message).__struct_fields__.index("level")]
                ),
                m.FROM_PEER,
            )
        super()._send(src, dst, message)

    def upgrade(self, *names: str) -> None:
        for name in names:
            self.kill(name)
            self.old.discard(name)
            self.start(name)
        self.run(200)

    def counts(self, via: str, put_id: str, ttl_ms: int = HOUR_MS, attempt: int = 0):
        """The answer to an increment that gives the counter an end."""
        return self.ends(via, COUNTER, [[], INCREMENT, 1], put_id, ttl_ms, attempt)

    def ends(self, via: str, kind: int, change: list, put_id: str, ttl_ms: int, attempt: int = 0):
        self.ttl_ms = ttl_ms
        try:
            return self.update(via, kind, change, put_id=put_id, attempt=attempt)
        finally:
            self.ttl_ms = 0

    ttl_ms = 0

    def _ask(self, via, message, ms):
        if self.ttl_ms:
            message = msgspec.structs.replace(message, ttl_ms=self.ttl_ms)
        return super()._ask(via, message, ms)


def test_the_version_is_that_of_the_program_and_its_level_has_one() -> None:
    assert dynamo.__version__ == VERSION
    assert len(SINCE) == LEVEL + 1
    assert SINCE[0] == FIRST_VERSION


def test_a_counter_gets_no_end_while_a_node_would_forget_it() -> None:
    hand = Mixed("n3")
    hand.run(200)
    for via in ("n1", "n2", "n4"):
        answer = hand.counts(via, f"by {via}")
        assert (type(answer), answer.code) == (m.Failed, m.INVALID)
        assert answer.text == (
            "a ttl for a counter, set or other CRDT needs 0.2.0 or later on every node, and n3 "
            "runs an older version: upgrade first"
        )
    assert isinstance(hand.ends("n1", SET, [[], ADD, b"tea"], "tea", HOUR_MS), m.Failed)
    assert hand.merged("n1") is None, "nothing was done"
    assert isinstance(hand.update("n1", COUNTER, [[], INCREMENT, 1], put_id="endless"), m.PutOk)
    assert isinstance(hand.put("n1", "ends", key="plain", ttl_ms=HOUR_MS), m.PutOk)
    hand.upgrade("n3")
    assert {type(hand.counts(via, f"now {via}")) for via in hand.names} == {m.PutOk}
    assert hand.merged("n2") == 5


def test_what_is_known_of_others_outlives_a_restart() -> None:
    hand = Mixed("n3", "n4")
    hand.run(200)
    hand.kill("n3")
    hand.kill("n4")
    hand.upgrade("n1")
    assert Releases(hand.nodes["n1"].cluster).behind(LEVEL) == ["n3", "n4"]
    hand.run(1_000)  # it serves without having heard of the others
    assert "n3 and n4 run an older version" in hand.counts("n1", "one").text


def test_a_node_that_nobody_has_met_keeps_nobody_from_anything() -> None:
    hand = Mixed()
    hand.kill("n4")
    for name in ("n1", "n2", "n3"):
        hand.kill(name)
        hand.wipe(name)
        hand.start(name)
    hand.run(400)
    releases = Releases(hand.nodes["n1"].cluster)
    assert "n4" in hand.nodes["n1"].cluster.inside
    assert releases.behind(LEVEL) == []
    assert isinstance(hand.counts("n1", "one"), m.PutOk)


def test_a_further_attempt_is_not_told_that_nothing_was_done() -> None:
    hand = Mixed("n3")
    hand.run(200)
    answer = hand.ends("n1", SET, [[], ADD, b"tea"], "tea", HOUR_MS, attempt=1)
    assert isinstance(answer, m.PutOk)


def test_a_stranger_leaves_no_trace_and_a_level_beyond_all_bounds_is_a_high_one() -> None:
    hand = Hand(3)
    releases = Releases(hand.nodes["n1"].cluster)
    releases.heard("nobody", 0)
    assert releases.level("nobody") == LEVEL
    releases.heard("n2", 1 << 60)
    assert releases.behind(255) == ["n3"]
    releases.heard("n2", -5)
    assert releases.level("n2") == 0
