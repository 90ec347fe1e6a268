"""Scripted status replies, and the survey that commands make of them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dynamo.admin.connection import Topology
from dynamo.admin.survey import Survey
from dynamo.net.addresses import Address

Replies = dict[str, dict[str, Any]]


def healthy_replies(count: int, usual_ms: Callable[[], int] = lambda: 1) -> Replies:
    """Return the status replies of healthy nodes."""
    names = [f"n{at + 1}" for at in range(count)]
    return {
        one: {
            "peers": {other: "up" for other in names if other != one},
            "links": {other: [usual_ms(), 1, 30, 0, 0, 1] for other in names if other != one},
            "late_ms": 1,
        }
        for one in names
    }


def survey_of(replies: Replies) -> Survey:
    nodes = {name: Address("127.0.0.1", at) for at, name in enumerate(replies, 1)}
    return Survey(Topology("shop", 1, 3, 8, 0, 0, nodes, [tuple(nodes)[:3]] * 8), replies)
