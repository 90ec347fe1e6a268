"""Metrics, events and snapshots, derived from scripted replies."""

import math
import time

import pytest

from dynamo.admin.health.collect import collect_all
from dynamo.frontends.console.history import POINTS, RING, History, Point, quantile
from dynamo.frontends.console.monitor import Monitor
from dynamo.frontends.console.snapshot import MATRIX_NODES_MAX, problems, snapshot
from tests.support.fakes.faulty_ring import FaultyFakeRing
from tests.support.fakes.large_ring import LargeFakeRing, admin_of, metrics

pytestmark = pytest.mark.thorough


def inputs_of(ring):
    return collect_all(admin_of(ring)._connection)


def test_points_describe_only_the_requests_since_the_previous_poll():
    history = History()
    history.record(0, {"a": metrics(ok=5000, slow=5000), "b": metrics()}, {"a": 0, "b": 0})
    assert history.latest["a"] == Point(disk=0.25, hints=0, lag=7)
    history.record(2, {"a": metrics(5090, 10, slow=5020), "b": metrics(100)}, {"a": 3, "b": 4})
    assert history.latest["a"] == Point(50, 5, 0.00125, 0.195, 0.25, 3, 7)
    assert history.latest[RING] == Point(100, 5, 0.00111, 0.19, 0.25, 7, 7)


def test_restarts_and_outages_leave_gaps():
    history = History()
    polls = [metrics(100), metrics(110), metrics(1, started=2), metrics(3, started=2), None]
    for second, report in enumerate(polls):
        history.record(second, {"a": report} if report else {}, {})
    assert history.series(4, 120, "a")["nodes"]["a"]["requests"] == (None, 10, None, 2, None)


def test_an_hour_is_kept_and_downsampling_preserves_a_spike():
    history = History()
    for second in range(0, 7201, 10):
        report = metrics(10 * second, slow=30 * (second >= 5000))
        reports = {"a": report} | ({"removed": report} if second < 100 else {})
        history.record(second, reports, {"a": 9 * (second == 4990)})
    series = history.series(7200, 3600)
    assert (series["times"][0], len(series["times"])) == (3620, POINTS + 1)
    assert set(series["nodes"]) == {"a", RING}
    node = series["nodes"]["a"]
    assert (set(node["requests"]), max(node["hints"]), max(node["p99"])) == ({10}, 9, 0.19)


@pytest.mark.parametrize(
    ("counts", "expected"), [({}, None), ({1: 0, math.inf: 0}, None), ({1: 0, math.inf: 4}, 1)]
)
def test_quantile_of_an_empty_or_overflowing_histogram(counts, expected):
    assert quantile(counts, 0.99) == expected


def test_every_count_of_hints_is_from_the_same_reply():
    ring = FaultyFakeRing()
    ring.nodes["n3"].state, ring.nodes["n1"].hints = "down", {"n3": 5}
    old = {"home": "n3", "count": 6, "bytes": 60, "oldest_wall_ms": 1000 * (time.time() - 7200)}
    ring._hints = lambda name: {"hints": [old] * (name == "n1")}
    ring._metrics = lambda name: {"metrics": [("dynamo_hints", "", "", [[{}, 7]])]}
    with Monitor(admin_of(ring), 60) as monitor:
        state = monitor.state()
    assert (state["hints"], state["metrics"]["hints"]) == (5, 5)
    assert [node["metrics"]["hints"] for node in state["nodes"]] == [5, 0, None]
    assert state["history"]["nodes"][RING]["hints"] == (5,)
    assert any(x["what"].startswith("n1 holds 5 hints") for x in state["findings"])


def test_findings_do_not_refer_to_a_command():
    ring = FaultyFakeRing()
    ring.extra_status["n2"]["peers"] = {"n1": "down", "n3": "up"}
    ring.extra_status["n3"]["peers"] = {"n1": "down", "n2": "up"}
    inputs = inputs_of(ring)
    result = snapshot(inputs, problems(inputs), {})
    for text in (result["message"], result["findings"][0]["what"]):
        assert "but most nodes consider it down" in text
        assert "command" not in text


def test_a_truncated_matrix_keeps_the_node_that_is_down():
    inputs = inputs_of(LargeFakeRing(MATRIX_NODES_MAX + 1))
    result = snapshot(inputs, problems(inputs), {})
    assert len(result["matrix"]["nodes"]) == MATRIX_NODES_MAX
    assert result["matrix"]["rows"][0][-1] == ("down", "bad")
    assert sum(segment["count"] for segment in result["segments"]) == 1024


def test_an_even_network_partition_is_not_reported_as_unwritable():
    ring = LargeFakeRing(5)  # n5 is down
    inputs = inputs_of(ring)
    for name, answer in inputs.survey.replies.items():
        answer["peers"] |= dict.fromkeys(("n3", "n4") if name < "n3" else ("n1", "n2"), "down")
    result = snapshot(inputs, problems(inputs), {})
    assert result["verdict"] == "degraded"
    assert result["message"].startswith("network partition: n1 n2 | n3 n4;")
