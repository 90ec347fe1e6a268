"""How commands report nodes that run an unsupported release."""

from __future__ import annotations

import pytest

from dynamo.admin.health.findings import CRITICAL, DEGRADED, CheckInput
from dynamo.admin.health.verdict import Verdict, verdict
from dynamo.admin.membership import Membership
from dynamo.admin.releases import (
    UNKNOWN_RELEASE,
    NodeReleases,
    UnsupportedNode,
    describe_unsupported,
    upgrade_routes,
)
from dynamo.net.addresses import Address
from tests.support.fakes.status_replies import Replies, healthy_replies, survey_of

ADDRESS = Address("127.0.0.1", 7001)


def health_with_old_n3(replies: Replies, *stopped: str) -> Verdict:
    survey = survey_of(replies)
    running = {name: x for name, x in replies.items() if name not in ("n3", *stopped)}
    old = {"n3": UnsupportedNode("n3", "0.9.0", {})}
    survey = survey._replace(replies=running, unsupported=old)
    return verdict(CheckInput(survey, Membership({}, None, [])))


@pytest.mark.parametrize(
    ("reply", "version"),
    [
        ({}, "0.1.0"),
        ({"version": "0.9.0"}, "0.9.0"),
        ({"version": "0.10.0"}, None),
        ({"version": "1.0.0"}, None),
        ({"buckets": []}, UNKNOWN_RELEASE),
        ({"buckets": [], "ring_ms": 1}, None),
    ],
)
def test_the_latest_reply_decides_whether_a_node_is_supported(reply, version) -> None:
    for earlier in ("0.6.0", "0.10.0"):
        releases = NodeReleases(lambda: None)
        releases.record(ADDRESS, "n1", {"version": earlier})
        assert releases.record(ADDRESS, "n1", reply) is (version is None)
        assert [x.version for x in releases.unsupported.values()] == ([version] if version else [])
        assert releases.supported == (set() if version else {ADDRESS})


def test_unsupported_nodes_are_grouped_by_version() -> None:
    text = describe_unsupported({"n10": "0.9.0", "n2": "0.9.0", "n3": "0.1.0"})
    assert text.startswith("n2 and n10 run 0.9.0; n3 runs 0.1.0, ")


def test_an_old_node_counts_toward_quorums_only_while_its_peers_use_it() -> None:
    replies = healthy_replies(3)
    replies["n1"]["peers"]["n2"] = "down"
    used = health_with_old_n3(replies, "n2")
    assert (used.level, [x.nodes for x in used.findings]) == (DEGRADED, [("n3",), ("n2",)])
    replies["n1"]["peers"]["n3"], replies["n1"]["locked_out"] = "down", ["n3"]
    locked_out = health_with_old_n3(replies, "n2")
    assert locked_out.level == CRITICAL
    assert upgrade_routes() in used.fix
    assert upgrade_routes() in locked_out.fix


def test_a_node_that_was_just_upgraded_is_not_reported() -> None:
    replies = healthy_replies(3)
    replies["n1"]["locked_out"] = ["n3"]
    assert not survey_of(replies).unsupported_versions()


def test_a_locked_out_node_is_reported_even_if_it_does_not_respond() -> None:
    replies = healthy_replies(3)
    survey = survey_of(replies)
    del replies["n3"]
    for reply in replies.values():
        reply["peers"]["n3"], reply["locked_out"] = "down", ["n3"]
    health = verdict(CheckInput(survey, Membership({}, None, [])))
    assert health.sentence.startswith(f"n3 last ran {UNKNOWN_RELEASE}")
    assert all(upgrade_routes() in finding.fix for finding in health.findings)
