"""The model of expiry: the interval of simulated time in which a value with a TTL may expire.

The bounds come from client calls and from the true wall clocks of the hosts, never from a stored
expiry or a node's ring time. With `put = ttl_ms, write.begun_ms, write.stored_ms`:

    now_ms < expiry.earliest_ms(*put)            a read that ends now must return the value
    read_ms > expiry.latest_ms(*put, read_ms)    a read that began then must not return it

The interval is the time of the put plus its TTL, widened by:

    both ends   `tolerance_ms`, for the error of clock readings, and the difference between the wall
                clocks without the slowest and the fastest one. One wrong clock does not widen it
    the end     the error of the fastest clock if a node lacked a majority of readings during the
                put, that of the slowest if one did during the read, and the largest jump of a clock
    the start   the errors of those clocks if a node got a request without any reading, and had none
                since its clock or its disk last changed

Every value that a wall clock has had counts, so the interval never narrows.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from dynamo.core.base import messages as m
from dynamo.core.base.config import Config
from dynamo.core.cluster.ringtime import SLACK_MS
from dynamo.core.node import Node
from dynamo.sim.hardware.machine import Host

READINGS_MIN = 3  # the median of fewer clocks may be the wrong one


class WallClockBounds(NamedTuple):
    """Bounds on the offsets of wall clocks: of all, and without the slowest and the fastest."""

    slowest_ms: int
    low_ms: int
    high_ms: int
    fastest_ms: int


class ExpiryModel:
    """Follows the clocks of a world's hosts."""

    def __init__(
        self, config: Config, hosts: Mapping[str, Host], now_ms: Callable[[], int]
    ) -> None:
        self.now_ms = now_ms
        self._hosts = hosts
        self._delay_ms = 0  # the longest delay of a clock reading that its node could not measure
        self._delay_ms_max = max(config.probe_timeout_ms, config.suspicion_ms)  # or it is ignored
        self._minority_ms: list[int] = []  # when a node ran without a majority of readings
        self._unchecked_ms: list[int] = []  # when a node got a request with an unchecked clock
        self._checked: dict[str, tuple[int, int]] = {}  # clock and disk loss at the last reading
        self._highest_ring_ms = 0

    def note_ring_time(self, ring_ms: int) -> None:
        """Record the time with which a node begins a step. Only `ahead_ms` depends on it."""
        self._highest_ring_ms = max(self._highest_ring_ms, ring_ms)

    def note_step(
        self, host: Host, node: Node, inbox: list[tuple[Any, m.Message, int]], clock_ms: int
    ) -> None:
        """Record the clock readings that a node has before a step, and those that it receives."""
        hosts, readings, now_ms = self._hosts, node.detector.clocks, self.now_ms()
        count = 1 + sum(name in readings for name in hosts)
        if count < READINGS_MIN or 2 * count <= len(hosts):
            self._minority_ms.append(now_ms)
        if count > 1:
            self._checked[host.name] = host.wall_ms, host.lost_ms
        is_unchecked = self._checked.get(host.name) != (host.wall_ms, host.lost_ms)
        for sender, message, sent_at_ms in inbox:
            if is_unchecked and isinstance(message, m.Request | m.Forward):
                self._unchecked_ms.append(now_ms)
            elif type(message) is m.Pong and sender in hosts:
                age_ms = now_ms + hosts[sender].wall_ms - message.wall_ms
                delay_ms = abs(age_ms - (clock_ms - sent_at_ms))
                if self._delay_ms < delay_ms <= self._delay_ms_max:
                    self._delay_ms = delay_ms

    @property
    def tolerance_ms(self) -> int:
        """How far the ring times of two nodes may differ if all wall clocks agree."""
        return 2 * (SLACK_MS + self._delay_ms)

    @property
    def disagreement_ms(self) -> int:
        """How far any two timestamps of the same moment may differ."""
        clocks = self._clocks()
        return clocks.fastest_ms - clocks.slowest_ms + self._jump_ms() + self.tolerance_ms

    def ahead_ms(self, stamp_ms: int) -> int:
        """Return by how much a timestamp exceeds every ring time so far, with a tolerance."""
        return max(0, stamp_ms - self._highest_ring_ms - 2 * SLACK_MS)

    def earliest_ms(self, ttl_ms: int, begun_ms: int, stored_ms: int) -> int:
        """Return the first time at which a value may expire.

        Its put began at `begun_ms`, and a coordinator last stored it at `stored_ms`.
        """
        clocks, unchecked_ms = self._clocks(), self._unchecked_ms
        set_ms = clocks.slowest_ms if _any_in(unchecked_ms, begun_ms, stored_ms) else clocks.low_ms
        is_read_unchecked = _any_in(unchecked_ms, begun_ms, self.now_ms())
        read_by_ms = clocks.fastest_ms if is_read_unchecked else clocks.high_ms
        return begun_ms + ttl_ms + set_ms - read_by_ms - self.tolerance_ms

    def latest_ms(self, ttl_ms: int, begun_ms: int, stored_ms: int, read_ms: int) -> int:
        """Return the last time at which a value may expire, for a read that began at `read_ms`."""
        clocks, minority_ms = self._clocks(), self._minority_ms
        set_ms = clocks.fastest_ms if _any_in(minority_ms, begun_ms, stored_ms) else clocks.high_ms
        is_read_in_minority = _any_in(minority_ms, read_ms, self.now_ms())
        read_by_ms = clocks.slowest_ms if is_read_in_minority else clocks.low_ms
        return stored_ms + ttl_ms + set_ms - read_by_ms + self._jump_ms() + self.tolerance_ms

    def _clocks(self) -> WallClockBounds:
        hosts = self._hosts.values()
        lows = sorted(min(host.wall_ms, host.lowest_wall_ms) for host in hosts)
        highs = sorted(max(host.wall_ms, host.highest_wall_ms) for host in hosts)
        outliers = int(len(lows) >= READINGS_MIN)
        return WallClockBounds(lows[0], lows[outliers], highs[-1 - outliers], highs[-1])

    def _jump_ms(self) -> int:
        """Return how far a host's wall clock has moved against its monotonic clock, at most."""
        return max(
            max(x.wall_ms, x.highest_wall_ms) - min(x.wall_ms, x.lowest_wall_ms) + x.frozen_for_ms
            for x in self._hosts.values()
        )


def _any_in(times_ms: list[int], from_ms: int, to_ms: int) -> bool:
    index = bisect_left(times_ms, from_ms)
    return index < len(times_ms) and times_ms[index] <= to_ms
