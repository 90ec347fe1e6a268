"""A path that drops large packets is reported as such, and no running node is to be restarted."""

import json
import os
import re
import signal

import pytest

from dynamo import admin
from dynamo.admin import transport
from dynamo.admin.connection import AdminConnection
from dynamo.admin.health.findings import CRITICAL, DEGRADED, CheckInput
from dynamo.admin.health.verdict import Verdict, verdict
from dynamo.admin.membership import Membership
from dynamo.admin.progress import wait_until
from dynamo.cli.common import exits
from dynamo.client.errors import ConnectionFailed
from dynamo.core.base.messages import Malformed, Site
from dynamo.frontends.console.monitor import Monitor
from dynamo.net.tcp_probe import OPEN, REFUSED, SMALL_ONLY
from tests.support.fakes.status_replies import healthy_replies, survey_of
from tests.support.rings.processes.operator_ring import run
from tests.support.rings.processes.secure import SecureProcessRing
from tests.support.rings.processes.secure import ring as ring

pytestmark = pytest.mark.thorough

NODES = ("n1", "n2", "n3")
RESTART = re.compile(r"\b(kill|restart|start)\b")


def health(probes: dict[str, str], relayed: tuple[str, ...] = (), peers: str = "up") -> Verdict:
    """Judge three nodes, of which those in `probes` are silent, and `peers` for the others."""
    replies = healthy_replies(3)
    survey = survey_of(replies)
    for name in probes:
        del replies[name]
    for reply in replies.values():
        reply["peers"] |= dict.fromkeys(probes, peers)
        reply |= {"hints": {}, "keys": 1}
    ring = survey.ring._replace(sites=(Site("default", 3, "serving", NODES),))
    survey = survey._replace(ring=ring, replies=replies, probes=probes, relayed=relayed)
    survey = survey._replace(presumed_up=tuple(survey.small_only))
    return verdict(CheckInput(survey, Membership({}, None, [])))


def to_restart(result: Verdict) -> set[str]:
    return {name for x in result.findings if RESTART.search(x.fix) for name in x.nodes}


@pytest.mark.parametrize("names", [NODES[:1], NODES[:2], NODES])
def test_nodes_that_respond_to_small_requests_get_one_finding_about_the_mtu(names) -> None:
    (finding,) = health(dict.fromkeys(names, SMALL_ONLY)).findings
    assert (finding.level, finding.nodes) == (DEGRADED, names)
    assert "MTU" in finding.fix
    assert not RESTART.search(finding.fix)


def test_a_node_that_is_down_for_its_peers_too_is_not_restarted_if_it_responds() -> None:
    result = health({"n2": SMALL_ONLY, "n3": SMALL_ONLY}, peers="down")
    assert (result.level, to_restart(result)) == (CRITICAL, set())
    assert any("MTU" in problem for problem in result.problems)


def test_a_silent_node_is_restarted_only_if_no_peer_reaches_it() -> None:
    probes = {"n1": SMALL_ONLY, "n2": OPEN, "n3": OPEN}
    reached, hung = health(probes, relayed=("n2", "n3")), health(probes)
    assert (reached.level, to_restart(reached)) == (DEGRADED, set())
    assert (hung.level, to_restart(hung)) == (CRITICAL, {"n2", "n3"})


def test_stopped_nodes_are_reported_beside_the_mtu() -> None:
    result = health({"n1": SMALL_ONLY, "n2": REFUSED, "n3": REFUSED})
    assert (result.level, to_restart(result)) == (CRITICAL, {"n2", "n3"})


def test_no_restart_is_advised_if_every_status_request_times_out() -> None:
    assert not to_restart(health(dict.fromkeys(NODES, OPEN)))


def drop_large_responses(monkeypatch, senders: tuple[str, ...], size_max: int) -> None:
    decode = transport.decode_frame

    def decode_if_small(frame, *arguments):
        decoded = decode(frame, *arguments)
        if decoded[0] in senders and len(frame) > size_max:
            raise Malformed("dropped")
        return decoded

    monkeypatch.setattr(transport, "decode_frame", decode_if_small)


@pytest.mark.heavy
def test_commands_tell_dropped_packets_from_a_hung_process(
    ring: SecureProcessRing, monkeypatch
) -> None:
    ring.start(*NODES)
    ring.await_health()
    drop_large_responses(monkeypatch, NODES, 1_400)
    for command in ("health", "status", "doctor", "hints", "health --without n1"):
        _, out, err = run(command)
        assert "MTU" in out + err, command
        assert not RESTART.search(out + err), command
    with admin.connect() as client, pytest.raises(ConnectionFailed, match="MTU"), Monitor(client):
        pass

    def states() -> list[str]:
        return [node["state"] for node in json.loads(run("status --json").out)["nodes"]]

    assert wait_until(lambda: states() == ["up"] * 3, 60, 0)
    os.kill(ring.processes["n3"].pid, signal.SIGSTOP)
    assert wait_until(lambda: states() == ["up", "up", "down"], 60, 0)
    with admin.connect() as client:
        findings = {finding.nodes: finding for finding in client.health().findings}
    assert "MTU" in findings["n1", "n2"].message
    assert "hung" in findings["n3",].message
    assert RESTART.search(findings["n3",].fix)


def test_a_ring_that_is_too_large_to_arrive_names_the_mtu(
    ring: SecureProcessRing, monkeypatch
) -> None:
    monkeypatch.setenv("DYNAMO_CLUSTER_PARTITIONS", "1024")
    ring.start(*NODES)
    ring.await_health()
    connection = AdminConnection(None, None)
    nodes = connection.nodes()
    assert connection.transport.small_only(nodes, 30) == []
    assert connection.transport.reached_through(nodes["n1"], ["n2", "n9"], 30) == ["n2"]
    drop_large_responses(monkeypatch, NODES, 1_400)
    code, _, err = run("health")
    assert code == exits.UNREACHABLE
    assert "MTU" in err
    assert not RESTART.search(err)
