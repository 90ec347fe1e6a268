"""Injected bugs in range reads over ordered groups."""

from __future__ import annotations

from typing import Any

from dynamo.client.calls.ranges import RangeWalk
from dynamo.client.calls.scan import Fetch
from dynamo.core.base import messages as m
from dynamo.core.coordinator import group_pages, ranges
from dynamo.core.coordinator.group_pages import KeyPage
from dynamo.core.coordinator.ranges import Ranges
from dynamo.core.rows.deleted_spans import DeletedSpans
from dynamo.core.rows.replica import Replica
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.triggers import UNREPAIRED, scenario_with

bug = BugRegistry("groups")

# Many writes reach only two of three replicas, and the third is repaired late.
_LAGGING: dict[str, Any] = {
    "weights": {"row": 1, "range": 1},
    "strictly": True,
    "nodes": 3,
    "apart": True,
    "lanes": 4,
    "forced": (*UNREPAIRED, ("copies lost", 0.3)),
    "exchange_ms": 3_000,
    "replica_timeout_ms": 400,
    "timeout_ms": 60,
    "tries": 1,
}
DIVERGED = scenario_with(**_LAGGING)
WIPED = scenario_with("wipe", every_ms=200, longest_ms=20, **_LAGGING)
SPANS = scenario_with(
    weights={"row": 2, "range": 1}, strictly=True, nodes=3, forced=(("short runs", 1.0),)
)


@bug("I18: a listing needs a read quorum", "I18", trigger=DIVERGED)
def range_listed_by_one_replica(patcher: Patcher) -> None:
    """The coordinator lists only its own keys, and omits those whose writes it missed."""
    patcher.set(ranges, "resolve_level", lambda requested, default, owners: 1)


@bug("I18: pages end at different keys", "I18", trigger=DIVERGED, rare=True)
def range_follows_the_longest_page(patcher: Patcher) -> None:
    """Pages are merged up to the furthest replica, skipping keys that only a shorter page lacks."""
    real = group_pages.merged

    def merged(pages: list[KeyPage], span: m.Span) -> KeyPage:
        ends = [page.upto for page in pages]
        upto = (min if span.reverse else max)(ends) if all(ends) else b""
        return real([KeyPage(page.keys, upto) for page in pages], span)

    patcher.set(group_pages, "merged", merged)


@bug("scylladb/scylladb#9119", "I18", trigger=DIVERGED)
def range_limit_counts_deleted_keys(patcher: Patcher) -> None:
    """The limit counts listed keys, so one that turns out to be deleted shortens the result."""
    real = RangeWalk._read

    def _read(self: RangeWalk) -> Fetch:
        before = self._absent
        yield from real(self)
        if self._left is not None:
            self._left = max(0, self._left - (self._absent - before))

    patcher.set(RangeWalk, "_read", _read)


@bug("R4: an unsynced replica does not count", "I18", trigger=WIPED, rare=True)
def range_counts_unsynced_replica(patcher: Patcher) -> None:
    """The page of a replica that has just lost its disk counts toward R."""
    patcher.set(
        Ranges,
        "_page",
        lambda self, head, span, value_bytes: self._pages.read(head, span, value_bytes),
    )


@bug("Y11: a write removes its key from the spans", "I18", "N0", trigger=SPANS)
def written_key_stays_in_span(patcher: Patcher) -> None:
    """A key that is written again stays in its span of tombstones, so range reads skip it."""
    real = Replica._write

    def _write(self: Replica, *args: Any) -> bytes:
        spans, self.deleted_spans = self.deleted_spans, DeletedSpans()
        obj = real(self, *args)
        self.deleted_spans = spans
        return obj

    patcher.set(Replica, "_write", _write)
