"""Gray failures: probe statistics, their thresholds, and the `links` command."""

from __future__ import annotations

import io
import json
import random
import sys
import time
from collections.abc import Callable
from typing import Any

import pytest

from bench.faults.impairments import paused_repeatedly
from dynamo.admin.health.checks import hints
from dynamo.admin.health.findings import CheckInput
from dynamo.admin.health.link_checks import speed
from dynamo.admin.health.node_checks import links, nodes
from dynamo.admin.membership import Membership
from dynamo.cli.common import exits
from dynamo.cli.main import main
from dynamo.core.base import messages as m
from dynamo.core.cluster.links import PACE_MS, PROBES, RESENT_MS, SAMPLES, Links
from dynamo.embedded.ring import local
from dynamo.net.tcp_probe import NO_RESPONSE, OPEN, REFUSED, REJECTED, UNRESOLVED
from dynamo.server.monitoring.metrics import NAMED_MAX, _links
from tests.support.commands import Out
from tests.support.fakes.admin_ring import AdminFakeRing
from tests.support.fakes.status_replies import Replies, healthy_replies, survey_of
from tests.support.rings.manual.base import ManualRing

pytestmark = pytest.mark.thorough


# --- probe statistics -----------------------------------------------------------------------------


class Probing:
    """One peer that is probed once a second."""

    def __init__(self) -> None:
        self.links = Links()
        self.now = 0

    def probe(self, *took_ms: int | None) -> list[int]:
        for ms in took_ms:
            self.now += 1_000
            self.links.sent("n2", self.now, self.now)
            if ms is not None:
                self.links.answered("n2", self.now, self.now + ms)
        return self.links.report()["n2"]


def test_statistics_report_the_median_and_minimum_round_trip() -> None:
    probing = Probing()
    assert probing.probe(None) == [-1, -1, 0, 0, 0, -1], "an in-flight probe is not counted"
    assert probing.probe(7, 3, 90) == [7, 3, 4, 1, 0, 3]
    assert probing.probe(*[2] * SAMPLES) == [2, 2, 14, 1, 0, 2], "old round trips have expired"
    assert probing.probe(*[2] * PROBES) == [2, 2, PROBES, 0, 0, 2]


def test_unanswered_and_retransmitted_probes_count_as_lost() -> None:
    probing = Probing()
    probing.probe(*[3] * 5)
    assert probing.probe(None, 3, RESENT_MS + 3, 3, RESENT_MS + 2) == [3, 3, 10, 2, 0, 3]


def test_an_outage_counts_once_and_is_seen_while_it_lasts() -> None:
    probing = Probing()
    probing.probe(*[3] * 9)
    assert probing.probe(*[None] * 8) == [3, 3, 10, 1, 7, 3]
    assert probing.probe(3) == [3, 3, 11, 1, 0, 3]


def test_a_lasting_latency_increase_is_not_packet_loss() -> None:
    probing = Probing()
    probing.probe(*[3] * SAMPLES)
    assert probing.probe(*[400] * SAMPLES) == [400, 3, 15, 1, 0, 400]


def test_unmatched_responses_and_rapid_probes_are_ignored() -> None:
    probing = Probing()
    probing.links.answered("n9", 1, 1)
    probing.probe(5)
    probing.links.answered("n2", 77, probing.now + 900)
    probing.links.sent("n2", 78, probing.now + PACE_MS - 1)
    probing.links.answered("n2", 78, probing.now + PACE_MS + 50)
    assert probing.links.report()["n2"] == [5, 5, 1, 0, 0, 5]


def test_a_paused_node_discards_in_flight_probes() -> None:
    probing = Probing()
    probing.probe(5, None)
    probing.links.paused()
    assert probing.probe(5) == [5, 5, 2, 0, 0, 5]


def test_event_loop_lag_is_the_75th_percentile() -> None:
    links = Links()
    assert links.late_ms() == 0
    for late_ms in [0, 0, 0, 0, 0, 90, 110, 130]:
        links.record_lag(late_ms)
    assert links.late_ms() == 110


def test_real_nodes_measure_each_other() -> None:
    manual_ring = ManualRing(probe_ms=600, probe_timeout_ms=200, suspicion_ms=2_000)
    manual_ring.hold = lambda src, dst, message: (
        dst == "n3" and isinstance(message, (m.Ping, m.Pong))
    )
    for _ in range(400):  # probe traffic to n3 is delayed by up to 31 ms
        manual_ring.run(31)
        manual_ring.flying, manual_ring.held = manual_ring.flying + manual_ring.held, []
    by_peer = manual_ring.nodes["n1"].components.inspection.status()["links"]
    assert by_peer["n2"][:2] == [2, 2]
    assert 8 <= by_peer["n3"][0] <= 33
    assert all(each[2] > 15 and each[3] == 0 for each in by_peer.values())
    manual_ring.kill("n3")
    manual_ring.run(3_000)
    assert manual_ring.nodes["n1"].components.inspection.status()["links"]["n3"][4] >= 3


def test_metrics_have_a_bounded_number_of_peer_labels() -> None:
    def families(count: int) -> dict[str, Any]:
        names = [f"n{at}" for at in range(count)]
        links = {name: [at, 0, 30, 3, 0, at] for at, name in enumerate(names)}
        status = {"links": links, "peers": dict.fromkeys(names, "up"), "late_ms": 20}
        status["peers"]["n0"] = "down"
        return {name: samples for name, _, _, samples in _links(status)}

    few = families(3)
    assert few["dynamo_probe_round_trip_seconds"] == [
        [{"peer": "n1"}, 0.001],
        [{"peer": "n2"}, 0.002],
    ]
    assert few["dynamo_probes_lost_ratio"][0] == [{"peer": "n1"}, 0.1]
    assert few["dynamo_late_seconds"] == [[{}, 0.02]]
    many = families(NAMED_MAX + 2)
    assert many["dynamo_probe_round_trip_seconds"] == [[{"peer": "others"}, 0.021]]


# --- fault detection ------------------------------------------------------------------------------


def finding_texts(replies: Replies) -> list[str]:
    return [each.what for each in speed(CheckInput(survey_of(replies), Membership({}, {}, [])))]


@pytest.mark.parametrize(
    ("for_ms", "least_ms", "expected"),
    [(10_000, 1, ["clients avoid n2"]), (9_999, 1, []), (10_000, 40, [])],
    ids=["slow", "briefly slow", "distant"],
)
def test_a_node_that_clients_keep_avoiding_is_reported(for_ms, least_ms, expected) -> None:
    replies = healthy_replies(3)
    for name in "n1", "n3":
        replies[name]["outliers"] = {"n2": {"why": "its disk is slow", "for_ms": for_ms}}
        replies[name]["links"]["n2"] = [least_ms, least_ms, 30, 0, 0, least_ms]
    assert finding_texts(replies) == expected


def test_writes_that_outrun_a_link_degrade_the_ring() -> None:
    replies = {name: reply | {"hints": {}} for name, reply in healthy_replies(3).items()}
    for name in "n1", "n2":
        replies[name]["hints_growing"] = {"n3": 250_000}
    (finding,) = hints(CheckInput(survey_of(replies), Membership({}, {}, [])))
    assert finding.level == "degraded"
    assert finding.message.startswith(
        "writes for n3 arrive faster than they can be delivered: hints drain at "
    )


def test_status_names_a_real_node_that_stalls_and_why(capsys: Out) -> None:
    with local(nodes=3, durability="memory") as ring:
        deadline, said = time.monotonic() + 120, ""
        with paused_repeatedly(0.3, 0.3, ring._process("n2").pid):
            while "Clients avoid n2: " not in said:
                assert time.monotonic() < deadline, said
                main(["status", "--url", ring.url])
                said = capsys.readouterr().out
        assert ", slow" in said


def probed_at_random(rng: random.Random, runs_ms: int, stands_ms: int) -> list[int]:
    """Return the statistics of randomly timed probes to a node that stalls periodically."""
    probing = Probing()
    for _ in range(PROBES):
        at = rng.randrange(runs_ms + stands_ms)
        probing.probe(1 + max(0, at - runs_ms))
    return probing.links.report()["n2"]


@pytest.mark.parametrize("count", [2, 3, 5, 14])
def test_a_stalling_node_is_reported(count: int) -> None:
    rng, seen = random.Random(count), 0
    for _ in range(100):
        replies = healthy_replies(count)
        replies["n2"]["late_ms"] = 120
        for name in replies.keys() - {"n2"}:
            replies[name]["links"]["n2"] = probed_at_random(rng, 40, 250)
        what = finding_texts(replies)
        assert what in ([], ["n2 is slow: its process stalls repeatedly"])
        seen += len(what)
    assert seen >= 90


def probed_in_step(phase_ms: int, probe_ms: int, runs_ms: int, stalls_ms: int) -> list[int]:
    """Return the statistics of strictly periodic probes to a node that stalls periodically."""
    links = Links()
    for sent_ms in range(phase_ms, phase_ms + 40_000, probe_ms):
        links.sent("n2", sent_ms, sent_ms)
        at = sent_ms % (runs_ms + stalls_ms)
        links.answered("n2", sent_ms, sent_ms + (1 if at < runs_ms else runs_ms + stalls_ms - at))
    return links.report()["n2"]


@pytest.mark.parametrize("count", [2, 3, 5, 14])
@pytest.mark.parametrize(("probe_ms", "runs_ms", "stalls_ms"), [(200, 50, 350), (1_000, 250, 250)])
def test_a_stalling_node_is_reported_at_any_probe_phase(count, probe_ms, runs_ms, stalls_ms):
    """If the stall period divides the probe interval, some peers never observe a stall."""
    rng = random.Random(count)
    for _ in range(100):
        replies = healthy_replies(count)
        replies["n2"]["late_ms"] = 200
        for name in sorted(replies.keys() - {"n2"}):
            phase_ms = rng.randrange(probe_ms)
            replies[name]["links"]["n2"] = probed_in_step(phase_ms, probe_ms, runs_ms, stalls_ms)
        assert finding_texts(replies) == ["n2 is slow: its process stalls repeatedly"]


@pytest.mark.parametrize("link", [[90, 1, 30, 0, 0, 90], [1, 1, 30, 9, 0, 1]])
def test_a_bad_link_to_a_lagging_node_is_attributed_to_the_node(link):
    replies = healthy_replies(5)
    replies["n2"]["late_ms"] = 70
    assert finding_texts(replies) == [], "moderate lag that no peer observes"
    replies["n4"]["links"]["n2"] = replies["n2"]["links"]["n4"] = link
    replies["n1"]["links"]["n3"] = replies["n3"]["links"]["n1"] = [1, 1, 30, 9, 0, 1]
    assert [what.partition(",")[0] for what in finding_texts(replies)] == [
        "n2 is slow: its process stalls repeatedly",
        "the link between n1 and n3 is losing messages",
    ]


def test_lag_during_a_restart_is_not_reported():
    replies = healthy_replies(3)
    replies["n2"]["late_ms"] = 400
    for name in ("n1", "n3"):
        replies["n2"]["links"][name][2] = 5
    assert finding_texts(replies) == []


@pytest.mark.parametrize("count", [2, 3, 5, 14])
@pytest.mark.parametrize("busy_ms", [(40, 90, 180), (5, 30, 115)])
def test_a_ring_under_load_is_healthy(count: int, busy_ms: tuple[int, int, int]) -> None:
    """As measured with five nodes on two cores: n2 gets the most requests and is the slowest."""
    rng = random.Random(count)
    least_ms, usual_ms, most_ms = busy_ms
    for _ in range(100):
        replies = healthy_replies(count)
        for answer in replies.values():
            answer["late_ms"] = rng.randrange(5, 45)
            for other in answer["links"]:
                ms = rng.randrange(least_ms, usual_ms)
                if other == "n2":
                    ms = rng.randrange(usual_ms, most_ms)
                answer["links"][other] = [ms, 1, 30, rng.randrange(3), 0, rng.randrange(1, 30)]
        assert finding_texts(replies) == []


def test_distance_is_no_fault() -> None:
    replies = healthy_replies(5)
    for name in ("n1", "n2", "n3"):
        for far in ("n4", "n5"):
            replies[name]["links"][far] = replies[far]["links"][name] = [182, 180, 30, 0, 0, 182]
    assert finding_texts(replies) == []


def test_a_far_node_whose_network_became_slow_is_named() -> None:
    replies = healthy_replies(5)
    for name in ("n1", "n2", "n3", "n4"):
        replies[name]["links"]["n5"] = replies["n5"]["links"][name] = [280, 80, 30, 0, 0, 280]
    assert finding_texts(replies) == ["n5 is slow for all peers: its responses are delayed or lost"]


@pytest.mark.parametrize("count", [2, 3, 5])
@pytest.mark.parametrize(
    ("link", "word"),
    [([250, 240, 30, 0, 0, 250], "is slow"), ([1, 1, 30, 6, 0, 1], "is losing messages")],
)
def test_a_link_is_named_when_others_reach_both(count: int, link: list[int], word: str) -> None:
    replies = healthy_replies(count)
    replies["n1"]["links"]["n2"] = replies["n2"]["links"]["n1"] = link
    if count == 2:
        link = [250, 1, 30, 0, 0, 250] if word == "is slow" else link
        replies["n1"]["links"]["n2"] = replies["n2"]["links"]["n1"] = link
    what = finding_texts(replies)
    beside = ", although other nodes reach both normally" if count > 2 else ""
    assert what == [f"the link between n1 and n2 {word}{beside}"]


@pytest.mark.parametrize("state", ["up", "suspect"])
def test_a_link_in_retransmission_backoff_is_reported(state: str) -> None:
    """TCP backs off after each loss, so at times there are no responses at all."""
    replies = healthy_replies(5)
    for one, other in (("n1", "n3"), ("n3", "n1")):
        replies[one]["links"][other][4] = 6
        replies[one]["peers"][other] = state
    assert finding_texts(replies) == [
        "the link between n1 and n3 is losing messages, although other nodes reach both normally"
    ]


def test_too_few_probes_produce_no_finding() -> None:
    replies = healthy_replies(3)
    for name in ("n1", "n3"):
        replies[name]["links"]["n2"] = [250, 1, 14, 4, 0, 250]
    assert finding_texts(replies) == []


def test_a_link_that_is_broken_one_way_is_named() -> None:
    """Messages arrive in one direction only, so neither node gets responses."""
    replies = healthy_replies(5)
    replies["n1"]["links"]["n3"][4] = replies["n3"]["links"]["n1"][4] = 9
    replies["n3"]["peers"]["n1"] = "down"
    inputs = CheckInput(survey_of(replies), Membership({}, {}, []))
    (finding,) = links(inputs)
    assert finding.what.startswith("n1 and n3 cannot reach each other")
    replies["n1"]["links"]["n3"][4] = 0  # n3 has just started and has not yet heard from n1
    assert not [*links(inputs)]


# --- command output -------------------------------------------------------------------------------


class LinksFakeRing(AdminFakeRing):
    """A ring that reports link statistics; `odd` overrides those of single links."""

    def __init__(self, names: list[str]) -> None:
        super().__init__(dict.fromkeys(names, ""))
        self.odd: dict[tuple[str, str], list[int]] = {}

    def _status(self, name: str) -> dict[str, Any]:
        others = [other for other in self.nodes if other != name]
        stats = {other: self.odd.get((name, other), [2, 0, 30, 0, 0, 2]) for other in others}
        return super()._status(name) | {"links": stats, "late_ms": 1}


Show = Callable[..., tuple[LinksFakeRing, Callable[..., str]]]


@pytest.fixture
def show(monkeypatch: pytest.MonkeyPatch, capsys: Out) -> Show:
    def create(*names: str) -> tuple[LinksFakeRing, Callable[..., str]]:
        ring = LinksFakeRing([*names])
        monkeypatch.setattr("dynamo.admin.transport.AdminTransport", lambda key=None: ring)
        monkeypatch.delenv("DYNAMO_URL", raising=False)
        monkeypatch.setenv("COLUMNS", "80")
        monkeypatch.setattr(sys, "stdin", io.StringIO(""))

        def run(*argv: str, code: int = exits.OK) -> str:
            capsys.readouterr()
            assert main([*argv]) == code
            out, err = capsys.readouterr()
            assert "--json" in argv or max(map(len, out.splitlines()), default=0) <= 80
            return out if code == exits.OK else out + err

        return ring, run

    return create


def test_the_matrix_has_a_cell_for_each_direction(show: Show) -> None:
    ring, run = show("n1", "n2", "n3", "n4", "n5")
    ring.odd = {
        ("n1", "n2"): [0, 0, 30, 0, 0, 0],
        ("n1", "n4"): [1, 0, 30, 6, 0, 1],
        ("n2", "n3"): [120, 0, 30, 0, 0, 120],
        ("n3", "n1"): [2, 0, 30, 1, 12, 2],
        ("n4", "n1"): [-1, -1, 0, 0, 0, -1],
    }
    ring.nodes["n5"].state = "down"
    text = run("links")
    assert [line.split() for line in text.splitlines()[:6]] == [
        ["n1", "n2", "n3", "n4", "n5"],
        ["n1", "-", "<1", "2", "lost", "20", "%", "down"],
        ["n2", "2", "-", "120", "2", "down"],
        ["n3", "silent", "2", "-", "2", "down"],
        ["n4", "?", "2", "2", "-", "down"],
        ["n5", "?", "?", "?", "?", "-"],
    ]
    assert "Probe round-trip times in ms, from row to column." in text


def test_three_nodes_need_no_more_than_a_table(show: Show) -> None:
    _, run = show("n1", "n2", "n3")
    assert run("links") == (
        "    n1  n2  n3\nn1   -   2   2\nn2   2   -   2\nn3   2   2   -\n\n"
        "Probe round-trip times in ms, from row to column.\n"
    )


def test_fourteen_nodes_fit_and_long_names_are_numbered(show: Show) -> None:
    _, run = show(*(f"n{at}" for at in range(1, 15)))
    assert run("links").count("n14") == 2
    names = [f"storage-eu-west-1a.example-{at}" for at in range(1, 15)]
    ring, run = show(*names)
    ring.odd[names[2], names[0]] = ring.odd[names[0], names[2]] = [1, 0, 30, 6, 0, 1]
    text = run("links")
    rows = [line for line in text.splitlines() if "example-14" in line]
    assert all(line.startswith("14 storage-eu") for line in rows)
    assert sum(line.split().count("2") for line in rows) == 13, "each column is in one block"
    assert f"the link between {names[0]} and {names[2]} is losing messages" in " ".join(
        text.split()
    )


def test_one_node_is_shown_both_ways(show: Show) -> None:
    ring, run = show("n1", "n2", "n3")
    ring.odd["n1", "n2"] = [33, 0, 30, 0, 0, 33]
    lines = run("links", "n2").splitlines()
    assert lines[0] == "n2 and its peers"
    assert [line.split() for line in lines[2:5]] == [
        ["NODE", "INBOUND", "OUTBOUND"],
        ["n1", "33", "2"],
        ["n3", "2", "2"],
    ]
    assert "there is no member 'n9'" in run("links", "n9", code=exits.REFUSED)


def test_a_large_ring_shows_only_outliers(show: Show) -> None:
    ring, run = show(*(f"n{at}" for at in range(1, 41)))
    text = run("links")
    assert text.startswith("No node stands out; the median round trip is 2 ms.")
    ring.nodes["n7"].state = "down"
    ring.odd["n3", "n30"] = ring.odd["n30", "n3"] = [90, 0, 30, 0, 0, 90]
    lines = run("links").splitlines()
    assert [line.split() for line in lines[:3]] == [
        ["n3", "n30"],
        ["n3", "-", "90"],
        ["n30", "90", "-"],
    ]
    assert "n7 is down." in lines
    assert "2 of 39 nodes stand out" in " ".join(lines)


def test_json_output_has_every_link_and_the_findings(show: Show) -> None:
    ring, run = show("n1", "n2", "n3")
    for name in ("n1", "n3"):
        ring.odd[name, "n2"] = [110, 1, 30, 0, 0, 110]
    output = json.loads(run("links", "--json"))
    assert output["links"][0] == {
        "from": "n1",
        "to": "n2",
        "state": "up",
        "ms": 110,
        "least_ms": 1,
        "probes": 30,
        "lost": 0,
        "unanswered": 0,
        "lately_ms": 110,
    }
    assert len(output["links"]) == 6
    assert [finding["what"][:10] for finding in output["findings"]] == ["n2 is slow"]


# --- why a node is down ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("knock", "why", "fix"),
    [
        (
            REFUSED,
            "its machine is reachable, but the process is not running",
            "start n3 with the service manager",
        ),
        (NO_RESPONSE, "its machine is unreachable", "ping 127.0.0.1"),
        (OPEN, "its port is open, but the process", "check its log"),
        (REJECTED, "its port is open, but the handshake failed", "copy the secret file"),
        (UNRESOLVED, "its host name does not resolve from here", "fix DNS"),
    ],
)
def test_a_node_that_is_down_has_a_reason_and_a_fix_that_fits(
    knock: str, why: str, fix: str, show: Show
) -> None:
    ring, run = show("n1", "n2", "n3")
    ring.nodes["n3"].state = "down"
    assert "n3 is down; all keys" in " ".join(run("status").split()), "no cause is known yet"
    ring.probes["n3"] = knock
    for argv in (["status"], ["health"]):
        text = " ".join(run(*argv, code=exits.UNHEALTHY if argv == ["health"] else 0).split())
        assert f"n3 is down: {why}" in text
    (finding,) = json.loads(run("status", "--json"))["findings"]
    assert why in finding["what"]
    assert fix in finding["fix"]


def test_each_down_node_has_its_own_reason(show: Show) -> None:
    ring, run = show("n1", "n2", "n3", "n4", "n5")
    ring.nodes["n4"].state = ring.nodes["n5"].state = "down"
    ring.probes = {"n4": OPEN, "n5": NO_RESPONSE}
    output = json.loads(run("status", "--json"))
    assert [text[:30] for text in output["problems"][:2]] == [
        "n4: its port is open, but the ",
        "n5: its machine is unreachable",
    ]
    assert output["findings"][0]["fix"].startswith(
        "restore the machines or network connections of n5"
    )
    assert "kill and restart n4" in output["findings"][0]["fix"]


def test_a_node_unreachable_only_from_here_is_not_reported_down() -> None:
    replies = healthy_replies(5)
    del replies["n5"]
    survey = survey_of(healthy_replies(5))._replace(replies=replies, probes={"n5": NO_RESPONSE})
    (finding,) = nodes(CheckInput(survey, Membership({}, {}, [])))
    assert finding.message == (
        "n5 is not responding: it is unreachable from here, but other nodes can reach it"
    )
    assert "between this machine and 127.0.0.1:5" in finding.fix
    (finding,) = nodes(CheckInput(survey._replace(probes={"n5": OPEN}), Membership({}, {}, [])))
    assert finding.why == "other nodes can reach it, but a request from here timed out"


# --- real nodes -----------------------------------------------------------------------------------


@pytest.mark.heavy
@pytest.mark.net
def test_gray_failures_are_reported_and_clear_after_recovery(
    monkeypatch: pytest.MonkeyPatch, capsys: Out
) -> None:
    def current_findings() -> str:
        capsys.readouterr()
        main(["status", "--json"])
        return str(json.loads(capsys.readouterr().out)["findings"])

    def await_told(word: str, meanwhile: Callable[[], None]) -> None:
        deadline, look = time.monotonic() + 40, 0.0
        while True:
            meanwhile()
            if time.monotonic() >= look:
                findings = current_findings()
                if word in findings or (not word and findings == "[]"):
                    return
                assert time.monotonic() < deadline, findings
                look = time.monotonic() + 1

    with local(nodes=3) as ring:
        monkeypatch.setenv("DYNAMO_URL", ring.url_of("n1"))
        sick = ring._process("n2")

        def stumble() -> None:
            sick.pause()
            time.sleep(0.25)
            sick.resume()
            time.sleep(0.04)

        await_told("n2 is slow", stumble)
        await_told("", lambda: time.sleep(0.2))
        places = {name: ring._process(name).client for name in ring.nodes}
        ring._transport.faults({"n1": ["n3"], "n3": ["n1"]}, places, 5)
        await_told(
            "n1 and n3 cannot reach each other, although other nodes", lambda: time.sleep(0.2)
        )
        ring._transport.faults({}, places, 5)
        await_told("", lambda: time.sleep(0.2))
        sick.pause()
        await_told("its port is open, but the process", lambda: time.sleep(0.2))
        sick.resume()
        ring.kill("n2")
        await_told("the process is not running", lambda: time.sleep(0.2))
