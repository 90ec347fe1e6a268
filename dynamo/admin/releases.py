"""Keeps commands away from nodes that run an unsupported release.

`AdminTransport` asks a node for its release before it sends anything else. An unsupported node gets
no other request, and its responses are dropped, so every command treats it as down and can rely on
the fields in `reports`. If most responding members are unsupported, `AdminConnection` raises
UnsupportedRing instead. Only the callers of `survey_any_release` and `collect_health` handle that.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from dynamo.admin import suggest
from dynamo.client.formatting import join_words, natural_order
from dynamo.core.base import reports
from dynamo.core.version import OLDEST_SUPPORTED, is_supported

if TYPE_CHECKING:
    from dynamo.net.addresses import Address

UNKNOWN_RELEASE = f"a release before {OLDEST_SUPPORTED}"
ROUTES_DOCS = "dynamo docs upgrade-notes#older-rings"


class UnsupportedNode(NamedTuple):
    """A node that runs an unsupported release. `status` lacks fields, and may be empty."""

    name: str
    version: str
    status: Mapping[str, Any]


class NodeReleases:
    """What one connection knows of the release at each address."""

    def __init__(self, on_unsupported: Callable[[], None]) -> None:
        self.on_unsupported = on_unsupported  # called after a request has met such a node
        self.supported: set[Address] = set()
        self.unsupported: dict[Address, UnsupportedNode] = {}  # these are asked again each time
        self.may_read_status: bool | None = None  # whether the access key has the metrics role

    @property
    def query(self) -> str:
        """The query that shows a node's release. Every access key may read the buckets."""
        return str(reports.BUCKETS if self.may_read_status is False else reports.STATUS)

    def record(self, address: Address, name: str, reply: Mapping[str, Any]) -> bool:
        """Record a node's reply to `query`, and return whether its release is supported."""
        if "buckets" in reply:  # which only tells the releases before 0.8.0 from the others
            node = None if "ring_ms" in reply else UnsupportedNode(name, UNKNOWN_RELEASE, {})
        else:
            version = reply.get("version", "0.1.0")  # the only release that reports none
            node = None if is_supported(version) else UnsupportedNode(name, version, reply)
        if node is None:
            self.record_supported(address)
        else:
            self.unsupported[address] = node
            self.supported.discard(address)
        return node is None

    def record_supported(self, address: Address) -> None:
        self.supported.add(address)
        self.unsupported.pop(address, None)


def describe_unsupported(versions: Mapping[str, str]) -> str:
    """Name unsupported nodes and their versions, which are "" for those that did not respond."""
    groups: dict[str, list[str]] = {}
    for name in sorted(versions, key=natural_order):
        groups.setdefault(versions[name], []).append(name)
    runs = "; ".join(
        f"{join_words(names)} {'run' if names[1:] else 'runs'} {version}"
        if version
        else f"{join_words(names)} last ran {UNKNOWN_RELEASE}"
        for version, names in groups.items()
    )
    return f"{runs}, but this release supports only nodes of {OLDEST_SUPPORTED} or later"


def upgrade_routes() -> str:
    """Name the two ways to upgrade a ring of unsupported nodes."""
    return (
        f"upgrade the ring to {OLDEST_SUPPORTED} first, with the commands of {OLDEST_SUPPORTED}, "
        "or stop all nodes and start them with this release; see "
        f"{suggest.unbroken(ROUTES_DOCS)}"
    )
