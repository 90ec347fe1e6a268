"""The suites `bad-node`, `slow-member` and `drain`, at their smallest sizes."""

from __future__ import annotations

import pytest

from bench.results import charts
from bench.sites.link import GREETING_BYTES, Splitter
from tests.bench.run_suite import run

pytestmark = pytest.mark.thorough


def test_the_proxy_finds_the_messages_however_the_bytes_arrive():
    greeting, command_part = bytes(GREETING_BYTES), b"\x04\x05READY"
    short, long = b"\x00\x02hi", b"\x02" + (300).to_bytes(8, "big") + bytes(300)
    splitter, stream = Splitter(), greeting + command_part + short + long
    parts = [part for at in range(len(stream)) for part in splitter.feed(stream[at : at + 1])]
    assert b"".join(part for part, _ in parts) == stream
    assert [(part, start) for part, start in parts if start] == [(short, 2), (long, 9)]


@pytest.mark.heavy
def test_real_clients_avoid_a_primary_that_cannot_send(capsys):
    pytest.importorskip("django")
    words = ["bad-node", "--only", "cannot send", "--sizes", "3", "--seconds", "1", "--rate", "40"]
    (row,) = run(capsys, words)["rows"]
    assert row["primary_share"] == 1
    assert list(row["avoided"]) == [row["bad"]]


@pytest.mark.heavy
def test_a_backlog_crosses_a_limited_link_once(capsys, monkeypatch):
    monkeypatch.setattr("bench.sites.drain.BACKLOG_BYTES_MAX", 4 << 20)
    words = ["drain", "--links", "10/20", "--seconds", "2", "--loads", "50", "--load-nodes", "2"]
    result = run(capsys, words)
    (_, row), (busy,) = result["rows"], result["busy_rows"]
    assert not busy["hints_left"]
    assert 0.9 * busy["written_bytes"] <= busy["sent_bytes"] <= 1.3 * busy["written_bytes"]
    assert row["backlog_bytes"] <= row["sent_bytes"] <= 1.3 * row["backlog_bytes"]
    assert not row["marked_down"]


@pytest.mark.heavy
def test_a_slow_member_is_measured_and_plotted(capsys, monkeypatch):
    monkeypatch.setattr("bench.peers.slow_member.DETECTION_S", 0.5)
    words = ["slow-member", "--stores", "dynamo", "--fault", "slow CPU", "--seconds", "1"]
    result = run(capsys, words)
    assert [row["role"] for row in result["rows"]] == ["leader", "follower"]
    assert [plot.name for plot in charts.of_results([result])[0]] == ["slow-member"]


@pytest.mark.heavy
def test_one_node_of_three_keeps_serving(capsys, monkeypatch):
    monkeypatch.setattr("bench.peers.slow_member.DETECTION_S", 2)
    words = ["slow-member", "--stores", "dynamo", "--fault", "majority down", "--seconds", "2"]
    (row,) = run(capsys, [*words, "--rate", "20", "--timeout", "5"])["rows"]
    assert row["faulty"]["ok"] > 0
    assert row["faulty"]["failed"] == 0
