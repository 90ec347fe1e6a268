"""The progress of ring changes, derived from scripted replies."""

from copy import deepcopy

import pytest

from dynamo.admin.health.collect import collect_all
from dynamo.frontends.console.changes import ENDED_SHOWN_S, STALLED_S, ChangeTracker
from dynamo.frontends.console.snapshot import problems, snapshot
from tests.support.fakes.admin_ring import STARTED_MS, AdminFakeRing
from tests.support.fakes.large_ring import admin_of

ROWS, ROW_BYTES = 1024, 1024  # so that a replica has 1 MiB


class CopyingFakeRing(AdminFakeRing):
    """Four members and n5, which has not joined. A join moves 48 of their 240 replicas."""

    def __init__(self):
        super().__init__({f"n{number}": "" for number in range(1, 6)}, ["n5"], 80)
        self.copied_rows = dict.fromkeys(self.nodes, 0)
        self.tracker = ChangeTracker()

    def status(self, nodes, what, timeout):
        return super().status(nodes, what, timeout) if hasattr(self, f"_{what}") else {}

    def _status(self, name):
        rows = self.copied_rows[name]
        keys = ROWS * sum(name in owners for owners in self.current)
        keys += sum(transfer["rows"] for transfer in self.transfers.get(name, ()))
        stats = {"copied_rows": rows, "copied_bytes": rows * ROW_BYTES}
        return super()._status(name) | {"keys": keys, "stats": stats}

    def commit(self, verb, node, **more):
        self._do_stage({"verb": verb, "node": node, **more})
        self._do_commit({"plan": self.plan_id})

    def move(self, partitions):
        before, self.step = list(self.current), partitions
        self._advance()
        self.step = 0
        for old, new in zip(before, self.current, strict=True):
            for name in {*new} - {*old}:
                self.copied_rows[name] += ROWS

    def inputs(self):
        return collect_all(admin_of(self)._connection)

    def bars(self, seconds):
        return self.tracker.record(STARTED_MS / 1000 + seconds, self.inputs(), deepcopy(self.tasks))

    def bar(self, seconds, *fields):
        (bar,) = self.bars(seconds)
        return tuple(bar[field] for field in fields)


FIGURES = "state", "fraction", "copied", "total", "seconds_left"


@pytest.fixture
def ring():
    return CopyingFakeRing()


@pytest.fixture
def joining(ring):
    ring.copied_rows["n1"] = 100 * ROWS  # by an earlier change
    assert ring.bars(-1) == []
    ring.commit("join", "n5")
    assert ring.bar(0, *FIGURES) == ("running", 0, "0 B", None, None)
    ring.move(12)
    assert ring.bar(10, *FIGURES) == ("running", 0.25, "12 MiB", "48 MiB", 30)
    return ring


def test_a_finished_change_is_shown_for_a_while(joining):
    joining.move(36)
    assert joining.bar(40, *FIGURES) == ("done", 1, "48 MiB", None, None)
    assert joining.bars(40 + ENDED_SHOWN_S) == []


@pytest.mark.parametrize(
    ("change", "total"),
    [
        ({"verb": "leave", "node": "n4"}, "60 MiB"),
        ({"verb": "remove", "node": "n4"}, "60 MiB"),
        ({"verb": "replace", "node": "n4", "by": "n5"}, "60 MiB"),
        ({"verb": "join", "node": "n5"}, "48 MiB"),
    ],
)
def test_a_console_that_starts_during_a_change_estimates_the_earlier_part(ring, change, total):
    ring.copied_rows["n1"] = 100 * ROWS
    ring.nodes["n4"].state = "down" if change["verb"] == "remove" else "up"
    ring.commit(**change)
    ring.move(ring.tasks[0]["arcs"] // 2)
    assert ring.bar(100, "fraction", "total", "seconds_left") == (0.5, total, 100)


def test_unfinished_copies_count_as_progress(joining):
    copy = {"what": "copy", "arc": 1, "from": [], "to": "n5", "why": "", "rows": ROWS // 2}
    copy["stalled"] = False
    joining.transfers["n5"] = [copy | {"bytes": 1 << 19}] * 24
    joining.copied_rows["n5"] += 12 * ROWS
    assert joining.bar(20, *FIGURES) == ("running", 0.5, "24 MiB", "48 MiB", 20)


def test_a_copy_that_waits_for_the_rate_limit_is_not_stalled(joining):
    copy = {"what": "copy", "arc": 1, "from": [], "to": "n5", "why": "", "rows": 0, "bytes": 0}
    copy["stalled"] = False
    joining._transfers = lambda name: {"transfers": [copy], "limit_bytes_per_s": 1 << 16}
    assert joining.bar(10 + STALLED_S, "state", "seconds_left") == ("running", 36 * 16)
    copy |= {"stalled": True, "why": "n2 is not responding", "since_ms": 0}
    assert joining.bar(11 + STALLED_S, "state", "blockers") == ("stalled", [copy["why"]])


def test_a_blocked_change_has_a_reason_and_no_time_left(joining):
    reason = "n5 is down: 36 partitions waiting for it"
    joining.nodes["n5"].state, joining.tasks[0]["waiting"] = "down", [reason]
    fields = "state", "copied", "total", "seconds_left", "blockers"
    assert joining.bar(11, *fields) == ("waiting", "12 MiB", "48 MiB", None, [reason])
    assert joining.bar(10 + STALLED_S, *fields) == ("stalled", "12 MiB", "48 MiB", None, [reason])
    joining.nodes["n5"].state, joining.tasks[0]["waiting"] = "up", []
    joining.copied_rows["n5"] = 0  # it has restarted
    joining.move(6)
    assert joining.bar(60, "state", "copied", "total") == ("running", "18 MiB", "48 MiB")


def test_the_bar_stays_when_the_only_node_that_has_copied_is_down(joining):
    joining.copied_rows["n1"] = 0
    joining.bars(11)
    joining.nodes["n5"].state = "down"
    assert joining.bar(12, "fraction", "copied", "total") == (0.25, "12 MiB", "48 MiB")


def test_an_aborted_change_keeps_its_last_progress(joining):
    joining._do_abort({"task": joining.tasks[0]["task"]})
    joining.tasks[1] |= {"arcs": 0, "arcs_done": 0}  # the rollback has taken its partitions
    bars = joining.bars(20)
    assert [(x["state"], x["fraction"]) for x in bars] == [("running", 0), ("aborted", 0.25)]


def test_a_change_that_copies_nothing_is_measured_in_partitions(ring):
    ring._status = lambda name: AdminFakeRing._status(ring, name)  # without counters
    ring._task(["the site default gets replication factor 2"], {}, 80, 0)
    ring.tasks[0]["arcs_done"] = 20
    assert ring.bar(5, *FIGURES) == ("running", 0.25, "0 B", None, 15)


def test_a_missing_reply_does_not_reset_the_progress(joining):
    assert joining.tracker.record(STARTED_MS / 1000 + 11, joining.inputs(), [])
    assert joining.bar(12, "copied") == ("12 MiB",)


def test_staged_changes_unjoined_nodes_and_only_real_copies_are_listed(ring):
    def shown():
        inputs = ring.inputs()
        return snapshot(inputs, problems(inputs), {})

    assert shown()["unjoined"][0]["next"].startswith("dynamo cluster join n5")
    ring._do_stage({"verb": "replace", "node": "n4", "by": "n5"})
    assert (shown()["staged"], shown()["unjoined"][0]["next"]) == (["replace n4 by n5"], "")
    ring._do_commit({"plan": ring.plan_id})
    step = {"arc": 3, "from": ["n4"], "to": "n5", "phase": 1, "why": "", "since_ms": 0}
    step["stalled"] = False
    ring.transfers["n5"] = [
        step | {"what": "propose", "rows": 0, "bytes": 0},
        step | {"what": "copy", "rows": 2, "bytes": 2048},
    ]
    assert shown()["transfers"] == [("3", "n4 → n5", "2", "2.0 KiB", "0 ms")]
    assert [x["what"] for x in shown()["findings"]] == ["a ring change is in progress"]
