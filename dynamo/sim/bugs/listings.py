"""Injected bugs that make scans and range reads disagree with gets."""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import HINTS
from dynamo.core.coordinator.requests import response_values
from dynamo.core.coordinator.scanning import Scanning
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.triggers import scenario_with

bug = BugRegistry("swarm")

OVERTAKEN = scenario_with(weights={"overtake": 1}, nodes=3)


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
