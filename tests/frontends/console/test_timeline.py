"""Events and their groups, derived from scripted replies."""

import pytest

from dynamo.admin.health.collect import collect_all
from dynamo.frontends.console.snapshot import problems
from dynamo.frontends.console.timeline import RELATED_S, Timeline
from tests.support.fakes.admin_ring import FakeNode
from tests.support.fakes.faulty_ring import FaultyFakeRing
from tests.support.fakes.large_ring import admin_of


class Observer:
    """A timeline of a fake ring, with its own clock."""

    def __init__(self):
        self.ring, self.timeline, self.now_s = FaultyFakeRing(), Timeline(), 0

    def poll(self, after_s=10):
        """Return the texts of the new events."""
        self.now_s += after_s
        inputs = collect_all(admin_of(self.ring)._connection)
        self.timeline.record(self.now_s, inputs, problems(inputs), self.ring.tasks)
        return [event.text for event in self.timeline.events if event.at == self.now_s]

    def groups(self):
        groups = {}
        for event in self.timeline.events:
            groups.setdefault(event.group, []).append(event.text)
        return [texts for group, texts in groups.items() if group]


@pytest.fixture
def observer():
    started = Observer()
    assert started.poll() == ["Started monitoring 3 nodes"]
    return started


def test_an_outage_is_one_group_that_reports_each_change_once(observer):
    ring = observer.ring
    ring.nodes["n3"].state, ring.nodes["n1"].hints = "down", {"n3": 5}
    assert observer.poll() == ["n3 is down", "Hints are pending for n3"]
    ring.nodes["n1"].hints = {"n3": 900}
    assert observer.poll(after_s=3600) == []
    ring.nodes["n3"].state, ring.extra_status["n3"]["up_ms"] = "up", 10
    assert observer.poll() == ["n3 restarted", "n3 is up"]
    assert observer.timeline.ongoing
    ring.nodes["n1"].hints = {}
    assert observer.poll() == ["Hinted handoff has no backlog"]
    assert (len(observer.groups()), observer.timeline.ongoing) == (1, set())


def test_a_repeated_failure_is_grouped_only_if_it_follows_soon(observer):
    for after_s in (1, 1, RELATED_S):
        observer.ring.nodes["n3"].state = "down"
        observer.poll(after_s)
        observer.ring.nodes["n3"].state = "up"
        observer.poll(1)
    assert observer.groups() == [["n3 is down", "n3 is up"] * 2, ["n3 is down", "n3 is up"]]


def test_a_lasting_warning_does_not_absorb_other_events(observer):
    observer.ring.extra_status["n3"]["door"] = "open"
    (warning,) = observer.poll()
    observer.ring.nodes["n3"].state = "down"
    observer.poll()
    # The warning is unknown rather than resolved.
    assert observer.groups() == [[warning, f"No longer reported: {warning}"], ["n3 is down"]]


def test_a_brief_harmless_finding_is_omitted(observer):
    for hints in ({"n3": 5}, {}):
        observer.ring.nodes["n1"].hints = hints
        observer.poll(1)
    assert observer.groups() == []


def test_losing_the_ring_is_reported_once(observer):
    observer.timeline.lose(11)
    observer.timeline.lose(12)
    observer.poll()
    assert observer.groups() == [["Lost contact with the ring", "Reconnected to the ring"]]


def test_a_join_is_one_group_without_counts_of_partitions(observer):
    ring = observer.ring
    ring.nodes["n4"], ring.extra_status["n4"] = (
        FakeNode(7004, "", 1, "out"),
        ring.extra_status["n1"],
    )
    observer.poll()
    ring._do_stage({"verb": "join", "node": "n4"})
    observer.poll()
    ring._do_commit({"plan": ring.plan_id})
    observer.poll()
    ring.step = ring.partitions
    observer.poll(after_s=3600)
    assert observer.groups() == [
        [
            "n4 was discovered, and has not joined",
            "Change staged: join n4",
            "Change started: n4 joins",
            "n4 became a member",
            "Change finished: n4 joins",
        ]
    ]
    assert not observer.timeline.ongoing
    ring.nodes["n4"].state = "down"
    observer.poll(after_s=1)
    assert observer.groups()[1:] == [["n4 is down"]]
