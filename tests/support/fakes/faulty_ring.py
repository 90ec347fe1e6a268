"""A fake ring that reports duplicate processes and other faults."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dynamo.core.base.messages import Message
from dynamo.net.addresses import Address
from tests.support.fakes.admin_ring import AdminFakeRing
from tests.support.fakes.status_replies import hints_reply

DUPLICATE = "127.0.0.1:7013"


class FaultyFakeRing(AdminFakeRing):
    """A ring of three members. `extra_status` extends their status; `duplicate`, if set, responds
    at DUPLICATE.
    """

    def __init__(self) -> None:
        super().__init__({"n1": "", "n2": "", "n3": ""})
        self.extra_status: dict[str, dict[str, Any]] = {name: {} for name in self.nodes}
        self.duplicate: dict[str, Any] | None = None
        self.duplicate_is_member = (
            False  # if set, the process at DUPLICATE lists its own address as n3's
        )

    def ring(self, nodes: Mapping[str, Address], timeout: float) -> dict[str, Message]:
        replies = super().ring(nodes, timeout)
        if DUPLICATE in nodes and self.duplicate_is_member:
            for member in next(iter(replies.values())).members:
                member[2] = 7013 if member[0] == "n3" else member[2]
        return replies

    def status(
        self, nodes: Mapping[str, Address], what: str, timeout: float
    ) -> dict[str, dict[str, Any]]:
        members = {n: x for n, x in nodes.items() if n in self.nodes and str(x) != DUPLICATE}
        replies = super().status(members, what, timeout)
        replies |= {
            n: self.duplicate for n, x in nodes.items() if str(x) == DUPLICATE and self.duplicate
        }
        return replies

    def _status(self, name: str) -> dict[str, Any]:
        return super()._status(name) | self.extra_status[name]

    def _metrics(self, name: str) -> dict[str, Any]:
        return {"metrics": []}

    def _repair(self, name: str) -> dict[str, Any]:
        return {"paused": False, "pairs": [], "lost": [], "missed": {}}

    def _groups(self, name: str) -> dict[str, Any]:
        return {"groups": []}

    def _hints(self, name: str) -> dict[str, Any]:
        return hints_reply(name)


def run_twice(ring: FaultyFakeRing, alone: int | None) -> None:
    ring.extra_status["n1"] |= {"duplicates": {"n3": [DUPLICATE]}}
    if alone is not None:
        ring.duplicate = ring._status("n3") | {
            "duplicate_of": "127.0.0.1:7003",
            "taken_alone": alone,
        }
