"""Injected bugs that make scans and range reads disagree with gets."""

from __future__ import annotations

from typing import Any

from dynamo.client.calls.scan_pages import Listings
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import HINTS
from dynamo.core.coordinator import group_pages, scanning
from dynamo.core.coordinator.requests import response_values
from dynamo.core.coordinator.scanning import Scanning
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES
from dynamo.sim.bugs.groups import DIVERGED
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.triggers import scenario_with

bug = BugRegistry("swarm")

OVERTAKEN = scenario_with(weights={"overtake": 1}, nodes=3)
SCANS = scenario_with(
    weights={"cold": 6, "modify": 3, "scan": 1}, strictly=True, keys=12, nodes=3, load_ms=700
)


@bug("0.7.0: a scan returned deleted values", "I5", trigger=OVERTAKEN)
def scan_shows_hidden_sibling(patcher: Patcher) -> None:
    """A scan returns a row's only live value, although a later delete wins over it."""
    real = Scanning.result

    def result(self: Scanning, key: bytes, record: bytes) -> m.ScanRow:
        row = real(self, key, record)
        live = self._visibility.live_values(dvv.decode(record[CHECKSUM_BYTES:]))
        if len(live) != 1:
            return row
        return m.ScanRow(row.context, response_values(live), 0)

    patcher.set(Scanning, "result", result)


@bug("0.7.0: deleted keys were listed", "I5", trigger=OVERTAKEN)
def listing_has_deleted_key(patcher: Patcher) -> None:
    """A key is listed if its row has a live value, although a later delete wins over it."""

    def has_live_value(self: Scanning, storage_key: bytes, space: int, record: bytes) -> bool:
        obj = self._hints.peek(storage_key) if space == HINTS else self._obj(storage_key, record)
        return bool(self._visibility.live_values(dvv.decode(obj)))

    patcher.set(Scanning, "has_live_value", has_live_value)


@bug("X3: in 0.10.0, pages named unreadable keys", "X3", trigger=SCANS)
def page_ends_at_any_key(patcher: Patcher) -> None:
    """A page ends at the last row that it has examined, even if that is outside the prefix."""
    patcher.set(scanning, "gap_start", lambda storage_key, match: storage_key)


@bug("X2: a page may stop before the end of its run", "I6", trigger=SCANS)
def scan_passes_the_end_of_a_page(patcher: Patcher) -> None:
    """A partition counts as listed although the page has ended inside it."""
    real = Listings.add

    def add(self: Listings, name: str, pages: Any, rest: Any, allows_lost: bool) -> None:
        real(self, name, pages, (), allows_lost)

    patcher.set(Listings, "add", add)


@bug("I18: the values of a page need a read quorum", "I6", "I3", "I18", trigger=DIVERGED)
def range_returns_the_values_of_one_replica(patcher: Patcher) -> None:
    """A page has its coordinator's rows, although another replica has listed other checksums."""
    real = group_pages.agreed_records
    patcher.set(group_pages, "agreed_records", lambda pages: real(pages[:1]))
