"""Failure detector: direct probes, indirect probes and changes in membership."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.config import Config
from dynamo.core.cluster import ring
from dynamo.core.cluster.failure_detector import (
    DOWN,
    PROBES_MAX,
    RELAYS_MAX,
    SUSPECT,
    UP,
    FailureDetector,
)
from tests.support.fakes.failure_detector import CONFIG, fast_detector
from tests.support.rings.manual.base import ManualRing


class Watch:
    """One `FailureDetector` with one peer, and a clock."""

    def __init__(self) -> None:
        self.now = 0
        self.detector = fast_detector("n1", ["n2"])
        self.outbox, self.events = self.detector._outbox, self.detector._events

    def run(self, ms: int, heard: bool = False) -> str:
        for _ in range(ms):
            self.now += 1
            if heard:
                self.detector.heard("n2", self.now)
            self.detector.run(self.now)
        return self.detector.state("n2")


def test_a_peer_is_suspect_until_heard_and_down_after_suspicion():
    watch = Watch()
    assert watch.run(1) == SUSPECT
    assert watch.run(5, heard=True) == UP
    assert watch.run(99 + 40) in (UP, SUSPECT)
    assert watch.run(60) == SUSPECT
    assert watch.run(200) == DOWN
    assert not watch.detector.usable("n2")
    assert watch.run(1, heard=True) == UP
    assert watch.detector.came_up == ["n2", "n2"]
    assert watch.events == [("up", "n2"), ("suspect", "n2"), ("down", "n2"), ("up", "n2")]


def test_an_unanswered_probe_is_repeated_and_not_piled_up():
    watch = Watch()
    watch.run(1000)
    pings = [message for _, message in watch.outbox if isinstance(message, m.Ping)]
    assert len(pings) == 10


def test_paused_node_does_not_mark_its_peers_down():
    """L2: after a ten-second pause, all peers would otherwise look dead at once."""
    watch = Watch()
    watch.run(200, heard=True)
    watch.now += 10_000
    assert watch.run(1) == UP
    assert watch.run(35) == UP
    assert watch.run(400) == DOWN


def test_peer_that_sends_but_ignores_probes_is_reported_mute():
    watch = Watch()
    watch.run(50, heard=True)
    assert watch.detector.unanswered_since_ms("n2") == 1, "since the first probe"
    assert watch.run(500, heard=True) == UP
    assert watch.detector.unanswered_since_ms("n2") == 1
    watch.detector.on_pong("n2", m.Pong(5, 0), watch.now)
    assert (
        watch.detector.unanswered_since_ms("n2") == watch.detector.unanswered_since_ms("n9") == -1
    )


def test_send_failure_makes_a_peer_suspect_immediately():
    watch = Watch()
    watch.run(5, heard=True)
    watch.detector.on_send_failed("n2")
    assert watch.detector.state("n2") == SUSPECT
    watch.outbox.clear()
    assert watch.detector.next_due_ms() <= watch.now
    watch.run(1)
    assert [type(message) for _, message in watch.outbox] == [m.Ping], "it is probed immediately"
    watch.detector.on_send_failed("stranger")
    assert watch.detector.state("stranger") == DOWN
    assert watch.detector.state("n1") == UP, "the local node is always up"


@pytest.mark.invariant("L1")
def test_failure_detection_never_changes_partition_ownership():
    """L1: liveness affects only the choice of fallback nodes and the read order."""
    manual_ring = ManualRing(nodes=5)
    before = list(manual_ring.nodes["n1"].table.ownerships)
    for name in ("n2", "n3", "n4"):
        manual_ring.kill(name)
    manual_ring.run(600)
    assert manual_ring.nodes["n1"].detector.states() == {
        "n2": DOWN,
        "n3": DOWN,
        "n4": DOWN,
        "n5": UP,
    }
    assert manual_ring.nodes["n1"].table.ownerships == before
    assert manual_ring.owners() == manual_ring.nodes["n5"].table.owners(manual_ring.partition())


def test_reads_prefer_replicas_that_are_not_suspect():
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "v")
    manual_ring.nodes[a].on_send_failed(b)
    manual_ring.sent.clear()
    manual_ring.read(a)
    assert [dst for _, dst, msg in manual_ring.sent if isinstance(msg, m.Fetch)] == [c]


def test_next_due_time_is_within_one_probe_interval():
    manual_ring = ManualRing()
    node = manual_ring.nodes["n1"]
    for _ in range(50):
        due = node.next_due_ms()
        assert manual_ring.now <= due <= manual_ring.now + CONFIG.probe_ms
        manual_ring.run(7)


@pytest.mark.invariant("R1")
def test_configured_member_list_does_not_change_an_existing_ring():
    """R1: deriving owners from a changed list would send requests to the wrong nodes."""
    manual_ring = ManualRing()
    ownerships = list(manual_ring.nodes["n1"].table.ownerships)
    manual_ring.put("n1", "v")
    manual_ring.kill("n1")
    manual_ring.members.append(manual_ring.members[0]._replace(name="n4"))
    node = manual_ring.start("n1")
    assert node.table.ownerships == ownerships
    assert node.table.names == ("n1", "n2", "n3")


# --- Indirect probes ------------------------------------------------------------------------------


class Net:
    """Failure detectors connected by lossy links with 1 ms of latency."""

    def __init__(self, nodes: int, config: Config = CONFIG, seed: int = 1) -> None:
        self.names = [f"n{i}" for i in range(nodes)]
        self.rng = random.Random(seed)
        self.now = 0
        self.nodes = {name: fast_detector(name, self.names, config=config) for name in self.names}
        for i, node in enumerate(self.nodes.values()):
            node._rng = random.Random(seed * 100 + i)
        self.flying: list = []
        self.sent: Counter = Counter()
        self.loss = 0.0
        self.cut: list[tuple[str, str]] = []
        self.dead: list[str] = []

    def run(self, ms: int) -> None:
        for _ in range(ms):
            self.now += 1
            flying, self.flying = self.flying, []
            for src, dst, message in flying:
                self._deliver(src, dst, message)
            for name, node in self.nodes.items():
                node.run(self.now)
                if name not in self.dead:
                    self._send(name, node)
                node._outbox.clear()

    def _deliver(self, src: str, dst: str, message: m.Message) -> None:
        if dst in self.dead:
            return
        node = self.nodes[dst]
        node.heard(src, self.now)
        handler = {
            m.Ping: node.on_ping,
            m.Pong: node.on_pong,
            m.PingFor: node.on_ping_for,
            m.PongFor: node.on_pong_for,
        }[type(message)]
        handler(src, message, self.now)

    def _send(self, name: str, node: FailureDetector) -> None:
        for dst, message in node._outbox:
            self.sent[type(message)] += 1
            lost = (name, dst) in self.cut or (dst, name) in self.cut
            if not lost and self.rng.random() >= self.loss:
                self.flying.append((name, dst, message))

    def downs(self) -> int:
        return sum(e[0] == "down" for node in self.nodes.values() for e in node._events)


def test_indirectly_reachable_peer_stays_suspect_twice_as_long():
    """It must become DOWN eventually, or its writes would never go to a fallback node."""
    net = Net(5)
    net.run(200)
    net.cut = [("n0", "n1")]
    net.run(400)
    assert net.nodes["n0"].state("n1") == SUSPECT
    assert net.nodes["n0"].stats["peers_vouched_for"] > 3
    assert [net.nodes[name].state("n1") for name in ("n2", "n3", "n4")] == [UP] * 3
    net.run(300)
    assert net.nodes["n0"].state("n1") == DOWN
    asked = net.sent[m.PingFor]
    net.run(300)
    assert net.sent[m.PingFor] == asked, "no indirect probes for a peer that is DOWN"
    net.cut = []
    net.run(110)
    assert net.nodes["n0"].state("n1") == UP


def test_unreachable_peer_is_down_after_one_suspicion_timeout():
    net = Net(5)
    net.run(200)
    net.dead = ["n1"]
    net.run(300 + 110)
    assert [net.nodes[name].state("n1") for name in ("n0", "n2", "n3", "n4")] == [DOWN] * 4
    assert net.downs() == 4 + 4, "n1 also marks its four peers down"


def test_each_unanswered_probe_asks_a_few_helpers_once():
    watch = Watch()
    detector = watch.detector
    detector.set_peers([f"n{i}" for i in range(2, 9)], 0)
    watch.run(1)
    for name in ("n3", "n4", "n5", "n6", "n7"):
        detector.heard(name, 1)
    watch.outbox.clear()
    watch.run(38)
    assert not watch.outbox
    watch.run(2)
    asked = Counter(message.target for _, message in watch.outbox if isinstance(message, m.PingFor))
    assert asked == {"n2": 3, "n8": 3}, "neither peer has responded yet"
    helpers = [dst for dst, message in watch.outbox if message.target == "n2"]
    assert len(set(helpers)) == 3
    assert set(helpers) <= {"n3", "n4", "n5", "n6", "n7"}, "only peers that are UP"


def test_late_indirect_response_to_an_earlier_probe_is_ignored():
    watch = Watch()
    watch.detector.set_peers(["n2", "n3"], 0)
    watch.detector.heard("n3", 0)
    watch.run(50)
    watch.detector.heard("n3", watch.now)
    old = next(message.seq for _, message in watch.outbox if isinstance(message, m.PingFor))
    watch.run(100)
    watch.detector.on_pong_for("n3", m.PongFor(old, "n2"), watch.now)
    assert not watch.detector.stats["peers_vouched_for"]
    new = [message.seq for _, message in watch.outbox if isinstance(message, m.PingFor)][-1]
    watch.detector.on_pong_for("n3", m.PongFor(new, "n2"), watch.now)
    watch.detector.on_pong_for("n3", m.PongFor(new, "nobody"), watch.now)
    assert watch.detector.stats["peers_vouched_for"] == 1


def test_relayed_probes_are_bounded_and_validated():
    helper = fast_detector("n1", ["n2", "n3"])
    for seq in range(RELAYS_MAX + 5):
        helper.on_ping_for("n2", m.PingFor(seq, "n3"), 0)
    assert len(helper._relays) == RELAYS_MAX
    pings = [message.seq for dst, message in helper._outbox if dst == "n3"]
    helper._outbox.clear()
    helper.on_pong("n3", m.Pong(pings[0], 0), 5)
    assert helper._outbox == [], "the oldest relay was evicted"
    helper.on_pong("n2", m.Pong(pings[-1], 0), 5)
    assert helper._outbox == [], "a response from the wrong node is ignored"
    helper.on_pong("n3", m.Pong(pings[-1], 0), 5)
    assert helper._outbox == [("n2", m.PongFor(RELAYS_MAX + 4, "n3"))]
    helper.on_pong("n3", m.Pong(pings[-2], 0), CONFIG.suspicion_ms)
    assert len(helper._outbox) == 1, "a late response is not relayed"
    helper.on_ping_for("stranger", m.PingFor(1, "n3"), 5)
    helper.on_ping_for("n2", m.PingFor(1, "stranger"), 5)
    assert len(helper._outbox) == 1


@pytest.mark.thorough
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_indirect_probes_prevent_most_false_positives_under_message_loss(seed, monkeypatch):
    """Five nodes run for a minute with 5% message loss. The suspicion timeout is barely one probe
    interval, deliberately too short, so that there are false positives to count."""
    config = Config(probe_ms=100, probe_timeout_ms=40, suspicion_ms=110)

    def false_verdicts() -> int:
        net = Net(5, config, seed)
        net.run(150)
        before = net.downs()
        net.loss = 0.05
        net.run(60_000)
        return net.downs() - before

    with_helpers = false_verdicts()
    monkeypatch.setattr(FailureDetector, "_probe_indirectly", lambda self, name, peer: None)
    without = false_verdicts()
    assert without >= 20
    assert with_helpers * 4 <= without, (with_helpers, without)


# --- Membership changes ---------------------------------------------------------------------------


def test_new_peer_is_probed_immediately_and_departed_peer_is_forgotten():
    watch = Watch()
    detector = watch.detector
    watch.run(50, heard=True)
    assert detector.peers_not_up == 0
    detector.set_peers(["n1", "n3"], watch.now)
    assert detector.states() == {"n3": SUSPECT}
    assert (detector.state("n2"), detector.usable("n2")) == (DOWN, False), (
        "the departed peer is forgotten"
    )
    assert (detector.state("n1"), detector.usable("n1")) == (UP, True), "the local node is up"
    assert detector.peers_not_up == 1
    assert detector.came_up == []
    watch.outbox.clear()
    watch.run(1)
    assert [dst for dst, message in watch.outbox if isinstance(message, m.Ping)] == ["n3"]
    detector.heard("n3", watch.now)
    detector.heard("n2", watch.now)
    assert detector.state("n2") == DOWN, "messages from a departed peer are ignored"
    assert detector.peers_not_up == 0
    detector.set_peers(["n2", "n3"], watch.now)
    assert detector.states() == {"n3": UP, "n2": SUSPECT}, "a returning peer starts as suspect"
    watch.outbox.clear()
    watch.run(1000)
    probed = Counter(dst for dst, message in watch.outbox if isinstance(message, m.Ping))
    assert probed == {"n2": 10, "n3": 10}, "one probe timer per peer"


def test_removed_node_that_still_owns_partitions_counts_as_unhealthy():
    """With `peers_not_up` at zero, liveness checks are skipped and it would always be asked
    first.
    """
    manual_ring = ManualRing(nodes=4)
    node = manual_ring.nodes["n1"]
    manual_ring.run(50)
    assert node.detector.peers_not_up == 0
    node.cluster.change("w/n2", (2, 4, 1, 0))
    manual_ring.run(1)
    assert node.detector.state("n2") == DOWN
    assert node.detector.peers_not_up == 1
    for partition, ownership in enumerate(node.table.ownerships):
        current = tuple(name for name in ownership.current if name != "n2")
        node.cluster.adopt(partition, ring.proposal(1, 0, current, ()))
    manual_ring.run(1)
    assert node.detector.peers_not_up == 0


def test_probes_of_a_thousand_peers_are_rate_limited_and_fair():
    names = [f"p{i}" for i in range(1000)]
    config = Config(probe_ms=1000, probe_timeout_ms=300, suspicion_ms=8000)
    detector = fast_detector("me", names, config=config)
    now, per_step, turns = 0, [], 0
    probed: Counter = Counter()
    while now < 100_000:
        detector.run(now)
        per_step.append(len(detector._outbox))
        for dst, _ in detector._outbox:
            probed[dst] += 1
            detector.heard(dst, now)
        detector._outbox.clear()
        assert now < detector.next_due_ms() <= now + 1000
        now = detector.next_due_ms()
        turns += 1
    assert per_step[0] == PROBES_MAX
    assert max(per_step[1:]) <= 3
    assert sum(per_step) / 100 < 1.1 * PROBES_MAX
    assert min(probed.values()) >= 3, "every peer is probed"
    assert max(probed.values()) <= 4
    assert turns < 2.2 * sum(per_step)
    assert detector.peers_not_up == 0


def test_suspicion_timeout_in_a_large_ring_runs_from_the_failed_probe():
    """A healthy peer may have been silent for half a minute simply because it was not probed."""
    names = [f"p{i}" for i in range(200)]
    detector = fast_detector("me", names)
    at: dict[str, list[int]] = {"probe": []}
    for now in range(3_000):
        detector.run(now)
        for dst, message in detector._outbox:
            if isinstance(message, m.Ping) and (dst != "p7" or now < 700):
                detector.heard(dst, now)
            elif isinstance(message, m.Ping) and dst == "p7":
                at["probe"].append(now)
        detector._outbox.clear()
        for event in detector._events:
            at.setdefault(event[0], []).append(now)
        detector._events.clear()
    first = at["probe"][0]
    assert at["suspect"] == [first + 40]
    assert at["down"] == [first + 200], "timed from the previous probe, as in a small ring"
    assert at["probe"][1] == first + 100, "a suspect is probed out of turn"


@pytest.mark.invariant("L2")
def test_a_pause_does_not_count_against_a_peer_that_was_being_probed() -> None:
    """L2: the response to the probe is still in the socket when the node resumes."""
    detector = fast_detector("n1", ["n2"])
    now_ms = 1
    detector.heard("n2", now_ms)
    while not detector._outbox:
        now_ms += 1
        detector.run(now_ms)
    detector.run(now_ms + 10_000)
    assert detector.state("n2") is UP
