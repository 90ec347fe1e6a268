"""What health and the stop guard derive from the responses of a few nodes."""

from __future__ import annotations

from typing import Any

import pytest

from dynamo.admin.connection import Topology
from dynamo.admin.drain import check_safe_to_stop
from dynamo.admin.errors import Refused
from dynamo.admin.health.findings import ALL_SERVED, CRITICAL, CheckInput
from dynamo.admin.health.node_checks import site_availability
from dynamo.admin.health.verdict import verdict
from dynamo.admin.membership import Membership
from dynamo.admin.survey import Survey
from dynamo.core.base.messages import SERVING, Site
from dynamo.net.addresses import Address
from tests.support.fakes.status_replies import node_status

NAMES = ("n1", "n2", "n3")


def survey_of(replies: dict[str, Any], n: int = 3, r: int = 0, w: int = 0) -> Survey:
    nodes = {name: Address("127.0.0.1", at) for at, name in enumerate(NAMES, 1)}
    ring = Topology("shop", 1, n, 1, r, w, nodes, [NAMES[:n]])
    return Survey(ring._replace(sites=(Site("eu", n, SERVING, NAMES),)), replies)


def test_ring_is_critical_if_no_member_responds() -> None:
    """A node outside the ring can still list the members."""
    health = verdict(CheckInput(survey_of({}), Membership({}, {}, [])))
    assert health.level == CRITICAL
    assert ALL_SERVED not in health.sentence


@pytest.mark.parametrize(("n", "levels"), [(3, (3, 2)), (2, (2, 2)), (1, (1, 1))])
def test_r_and_w_are_capped_at_the_replication_factor(n: int, levels: tuple[int, int]) -> None:
    survey = survey_of({}, n, r=3, w=2)
    assert (survey.r, survey.w) == levels


@pytest.mark.parametrize("state", ["awaits_ring", "departed"])
def test_node_that_serves_nothing_is_safe_to_stop(state: str) -> None:
    replies: dict[str, Any] = {name: node_status(name) for name in NAMES}
    with pytest.raises(Refused):
        check_safe_to_stop(survey_of(replies, w=3), "n3")
    replies["n3"][state] = True
    check_safe_to_stop(survey_of(replies, w=3), "n3")


def test_health_reports_a_removal_that_only_the_removed_node_has_heard_of() -> None:
    """The member that listed the statuses has not received the commit yet."""
    replies: dict[str, Any] = {name: node_status(name) for name in NAMES}
    replies["n3"]["departed"] = True
    (finding,) = site_availability(CheckInput(survey_of(replies, r=3), Membership({}, {}, [])))
    assert finding.level == CRITICAL
    assert finding.what.endswith("fewer than R=3 replicas left after the removal of n3")
