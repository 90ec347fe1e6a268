"""The choice of a node after every replica of a partition has been tried."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from dynamo.client.protocol.routing import RoutingTable
from dynamo.core.base import messages as m
from tests.support.fakes.socket_ring import ring_is

pytestmark = pytest.mark.thorough


def test_a_request_stays_in_the_site_of_its_partition_while_the_oldest_site_retires() -> None:
    """The ring lists both sites then. The other site may not have the client's latest writes."""
    eu, us = ("n1", "n2", "n3"), ("n4", "n5", "n6")
    members = [(name, "127.0.0.1", port) for port, name in enumerate(eu + us, 7001)]
    sites = [m.Site("eu", 0, "retiring", eu), m.Site("us", 2, "active", us)]
    listing = ring_is(1, members, n=2, partitions=2, owners=[[0, 1], [3, 4]])
    table = RoutingTable(replace(listing, sites=sites), {})
    for partition, site in enumerate((eu, us)):
        asked = list(table.owners[partition])
        for _ in range(4):
            asked.append(table.last_resort(partition, asked))
        assert {node.name for node in asked} == {*site}
