"""A client's estimate of one node's clock, for stamping frames (see `core.base.stamps`).

Each response has the node's boot and time. It may have been read late, so the estimate follows the
response that was delayed least, and otherwise falls back slowly to allow for drift. After a pause
of either machine, the node rejects one stamp, and its response replaces the estimate.

A stamp includes the shortest round trip, so that distance alone does not make a request look old.
"""

from __future__ import annotations

from dynamo.core.base.stamps import stamped_boot

CREEP_MS = 1_000  # the estimate may fall by 1 ms in this time, which is more than clocks drift


class NodeClock:
    """The boot of a node, or 0 if it is unknown, and the offset of its monotonic clock."""

    __slots__ = (
        "_latest_offset_ms",
        "_measured_ms",
        "_offset_ms",
        "_reported_trip_ms",
        "boot",
        "seen_ms",
    )

    def __init__(self) -> None:
        self.boot = 0
        self.seen_ms = 0  # the time in the latest frame of that boot, or 0 if there was none
        self._offset_ms = self._latest_offset_ms = 0
        self._measured_ms = self._reported_trip_ms = 0

    def on_frame(self, now_ms: int, boot: int, sent_ms: int) -> None:
        """Record the boot and time in a frame of the node."""
        offset_ms = self._latest_offset_ms = sent_ms - now_ms
        is_first = boot != self.boot or not self.seen_ms
        if is_first or offset_ms >= self._offset_ms - (now_ms - self._measured_ms) // CREEP_MS:
            self.boot, self._offset_ms, self._measured_ms = boot, offset_ms, now_ms
        self.seen_ms = sent_ms

    def on_report(self, now_ms: int, boot: int, clock_ms: int, round_trip_ms: int) -> None:
        """Use another node's report, and the round trip to that node, until this one responds."""
        if not self.seen_ms:
            self.boot, self._offset_ms = boot, clock_ms - now_ms
            self._reported_trip_ms = round_trip_ms

    def on_rejection(self, now_ms: int) -> None:
        """Forget all frames but the latest."""
        self._offset_ms, self._measured_ms = self._latest_offset_ms, now_ms

    def stamp(self, now_ms: int, round_trip_ms: int, added_ms_max: int) -> tuple[int, int]:
        """Return the fields `boot` and `sent_ms` of a frame. An unknown round trip is 0."""
        added_ms = min(round_trip_ms or self._reported_trip_ms, added_ms_max)
        return stamped_boot(self.boot), now_ms + self._offset_ms + added_ms
