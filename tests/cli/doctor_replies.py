"""Scripted responses to the queries of `dynamo doctor`."""

from __future__ import annotations

import time
from typing import Any

from dynamo.admin.connection import Topology
from dynamo.admin.health.findings import CheckInput
from dynamo.admin.membership import Membership
from dynamo.admin.survey import Survey
from dynamo.net.addresses import Address
from tests.support.fakes.status_replies import node_status

NAMES = ("n1", "n2", "n3")


def healthy_replies() -> dict[str, dict[str, dict[str, Any]]]:
    """Return the responses of three healthy nodes, as query -> node -> response."""
    figures = {
        "dynamo_disk_free_bytes": 60 << 30,
        "dynamo_disk_size_bytes": 100 << 30,
        "process_max_fds": 65_536,
        "process_open_fds": 100,
    }
    families = [[name, "gauge", "", [[{}, value]]] for name, value in figures.items()]
    member = {"status": "in", "state": "up", "peer": "", "can_rejoin": False}
    return {
        "status": {
            name: node_status(
                name,
                version="1.0",
                peers={other: "up" for other in NAMES if other != name},
                settings={"n": 3, "r": 2, "value_bytes_max": 4096, "timeout_ms_max": 0},
            )
            for name in NAMES
        },
        "members": {
            name: {
                "hash": "1",
                "stable_hash": "1",
                "scatter": {},
                "closed": "",
                "members": [{"node": n, "zone": f"z{n}", **member} for n in NAMES],
            }
            for name in NAMES
        },
        "metrics": {name: {"metrics": [*families]} for name in NAMES},
        "repair": {
            name: {
                "paused": False,
                "pairs": [[4, other, 9_000, 0, 0] for other in NAMES if other != name],
                "lost": [],
                "missed": {},
            }
            for name in NAMES
        },
        "hints": {name: {"hints": []} for name in NAMES},
        "transfers": {name: {"transfers": []} for name in NAMES},
        "groups": {name: {"groups": []} for name in NAMES},
        "clocks": {name: {"s": 1_000.0} for name in NAMES},
    }


def check_input(replies: dict[str, dict[str, dict[str, Any]]], n: int = 3) -> CheckInput:
    nodes = {name: Address("127.0.0.1", at) for at, name in enumerate(NAMES, 1)}
    ring = Topology("shop", 1, n, 8, 0, 0, nodes, [NAMES] * 8)
    for status in replies["status"].values():
        status["ring"]["copies"] = n
    clocks = {name: clock["s"] for name, clock in replies["clocks"].items()}
    return CheckInput(
        survey=Survey(ring, replies["status"], {}, clocks, 0.1),
        membership=Membership(replies["members"], {}, []),
        metrics=replies["metrics"],
        repair=replies["repair"],
        hints=replies["hints"],
        transfers=replies["transfers"],
        groups=replies["groups"],
    )


Replies = dict[str, dict[str, dict[str, Any]]]


def kill_n3(replies: Replies) -> None:
    for answers in replies.values():
        del answers["n3"]
    for name in ("n1", "n2"):
        replies["status"][name]["peers"]["n3"] = "down"
        replies["status"][name]["silent_ms"]["n3"] = 200_000


def hint(hint_target: str, age_ms: float) -> dict[str, Any]:
    since = time.time() * 1000 - age_ms
    return {"hints": [{"home": hint_target, "count": 7, "bytes": 2048, "oldest_wall_ms": since}]}
