"""Evaluates the health checks on simulated nodes."""

from __future__ import annotations

from collections.abc import Sequence

from dynamo.admin.connection import Topology
from dynamo.admin.health.findings import CheckInput
from dynamo.admin.health.verdict import Verdict, verdict
from dynamo.admin.membership import Membership
from dynamo.admin.survey import Survey
from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.core.node import Node


def health_of(nodes: Sequence[Node]) -> Verdict:
    """Return the verdict of `health` on these nodes, with the ring as the first one knows it."""
    replies, views = (
        {node.name: node.components.inspection.handlers[what]() for node in nodes}
        for what in (reports.STATUS, reports.MEMBERS)
    )
    listing = nodes[0].components.ring_listing
    request = m.Ring(1, 1_000, 0, site=m.ALL_SITES)
    topology = Topology.of(listing._response(request, listing._list(m.ALL_SITES)))
    membership = Membership(views, nodes[0].components.inspection.handlers[reports.TABLE](), [])
    return verdict(CheckInput(Survey(topology, replies), membership))
