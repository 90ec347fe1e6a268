"""Scripted status replies, and the survey that commands make of them."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from dynamo.admin.connection import Topology
from dynamo.admin.survey import Survey
from dynamo.core.version import VERSION
from dynamo.net.addresses import Address

Replies = dict[str, dict[str, Any]]


def node_status(node: str = "n1", **fields: Any) -> dict[str, Any]:
    """Return the status of a healthy node without peers, with every required field."""
    no_loss = {"keys": 0, "counted": True, "arcs": []}
    texts = "duplicate_of", "removal_state", "directory_error"
    flags = "draining", "began_empty", "departed", "awaits_ring"
    lists = "foreign", "survivors", "unknown_members", "locked_out", "unsynced"
    counts = (
        *("keys", "counting", "conflicts", "conflicts_uncounted", "corrupt", "pending", "late_ms"),
        *("hints_uncounted", "set_aside", "set_aside_moved", "partitions_to_quarantine"),
        *("taken_alone", "stranded"),
    )
    mappings = (
        *("peers", "silent_ms", "links", "outliers", "hints", "hint_bytes", "hints_growing"),
        *("duplicates", "set_aside_by_removed", "returned", "refused_settings", "launches"),
        "stats",
    )
    return {
        **dict.fromkeys(texts, ""),
        **dict.fromkeys(flags, False),
        **dict.fromkeys(counts, 0),
        **{name: [] for name in lists},
        **{name: {} for name in mappings},
        "node": node,
        "cluster": "shop",
        "version": VERSION,
        "build": "aa",
        "ready": True,
        "writable": True,
        "door": "keys",
        "boot": 1,
        "up_ms": 7_260_000,
        "wall_ms": time.time_ns() // 1_000_000,
        "durability": "fsync",
        "engine": "rocksdb",
        "site": "default",
        "first_site": "default",
        "ring": {"version": 37, "partitions": 64, "n": 3, "copies": 3},
        "settings": {"n": 3, "r": 2, "w": 2, "key_bytes_max": 1024, "timeout_ms_max": 0},
        "lag": {"sites": {}, "own": {}, "members": [], "view": 0},
        "disk": None,
        "behind": {"arcs": 0, "of": 0},
        "deleted": tombstones(),
        "gaps": {"healing": {**no_loss}, "gone": {**no_loss}},
        **fields,
    }


def tombstones(**fields: Any) -> dict[str, Any]:
    """Return the field `deleted` of a status."""
    counts = dict.fromkeys(("keys", "since_wall_ms", "collected", "set_aside", "unindexed"), 0)
    return {**counts, "kept_by": {}, "release_blocked": "", **fields}


def hints_reply(node: str = "n1", *hints: dict[str, Any]) -> dict[str, Any]:
    """Return a node's reply to the query for its hints."""
    counters = dict.fromkeys(("created", "delivered", "refused", "rerouted"), 0)
    return {"node": node, "hints": [*hints], **counters}


def healthy_replies(count: int, usual_ms: Callable[[], int] = lambda: 1) -> Replies:
    """Return the status replies of healthy nodes."""
    names = [f"n{at + 1}" for at in range(count)]
    return {
        one: node_status(
            one,
            peers={other: "up" for other in names if other != one},
            links={other: [usual_ms(), 1, 30, 0, 0, 1] for other in names if other != one},
            late_ms=1,
        )
        for one in names
    }


def survey_of(replies: Replies) -> Survey:
    nodes = {name: Address("127.0.0.1", at) for at, name in enumerate(replies, 1)}
    return Survey(Topology("shop", 1, 3, 8, 0, 0, nodes, [tuple(nodes)[:3]] * 8), replies)
