"""The first phase of a read with `sites`: collects the key's rows from the other sites.

All their reachable replicas are asked at once, because a second round trip between sites costs more
than the extra requests. The local quorum read follows, and merges these rows with its own.
"""

from __future__ import annotations

from collections.abc import Callable

from dynamo.core.base import messages as m
from dynamo.core.coordinator.replies import Replies
from dynamo.core.coordinator.requests import Operation, Operations, Rejected
from dynamo.core.coordinator.routing import Routing, SiteLevel
from dynamo.core.quorum.sites import SiteQuorum
from dynamo.core.values.records import CHECKSUM_BYTES

Rows = dict[str, bytes]  # replica -> its object


class SiteRead(Operation):
    """Calls `proceed` with the rows of R replicas in each of enough other sites."""

    __slots__ = (
        "_interval_ms",
        "_level",
        "_operations",
        "_proceed",
        "_quorum",
        "_record",
        "_replies",
        "_routing",
        "_rows",
    )

    def __init__(
        self,
        read: Operation,
        level: SiteLevel,
        record: bytes,
        routing: Routing,
        operations: Operations,
        replies: Replies,
        proceed: Callable[[Rows], None],
    ) -> None:
        """`record` is the local one. A replica that has the same does not send it."""
        request = read.client, read.client_req, read.key, read.storage_key
        super().__init__(*request, read.ownership, read.deadline_ms)
        self.waiting = read.waiting  # which may record a trace
        self.size = len(record)
        self._level = level
        self._record = record
        self._routing = routing
        self._operations = operations
        self._replies = replies
        self._proceed = proceed
        self._quorum = SiteQuorum(())
        self._rows: Rows = {}
        self._interval_ms = 0

    def start(self) -> None:
        """Ask the current replicas, under a new request number so that earlier rows are void."""
        routing, operations = self._routing, self._operations
        operations.close(self)
        self.ownership = routing.table.ownerships[self.partition]
        self._rows = {}
        self.waiting.clear()
        try:
            routing.check_sites(self._level, [self.ownership.readers])
        except Rejected as refusal:
            self._fail(refusal)
            return
        self._quorum = routing.other_sites(self._level, self.ownership.readers)
        if self._quorum.is_met(()):
            self._proceed({})
            return
        names = routing.detector.in_order(self._quorum.names)
        self._interval_ms = routing.replica_timeout_ms + routing.detector.round_trip_ms(names)
        operations.add(self, self.deadline_ms - operations.remaining_ms(self) + self._interval_ms)
        for name in names:
            self._fetch(name)

    def _fetch(self, name: str) -> None:
        self.waiting[name] = ""
        left_ms, check = self._operations.remaining_ms(self), self._record[:CHECKSUM_BYTES]
        fetch = m.Fetch(
            req=self.req,
            timeout_ms=left_ms,
            key=self.key,
            ver=self.ownership.ver,
            phase=self.ownership.phase,
            check=check,
        )
        self._replies.ahead.append((name, fetch))

    def on_fetched(self, sender: str, message: m.Fetched) -> None:
        """Record a replica's row. An unsynced replica is asked again later."""
        if sender not in self.waiting or not (message.counts or message.status == m.LOST_OBJECT):
            return
        del self.waiting[sender]
        is_same = message.status == m.SAME
        self._rows[sender] = self._record[CHECKSUM_BYTES:] if is_same else message.obj
        if not self._replies.grow_or_fail(self, len(self._rows[sender])):
            return
        if self._quorum.is_met(self._rows):
            self._operations.close(self)
            self._proceed(self._rows)

    def on_timeout(self, now_ms: int) -> int:
        for name in list(self.waiting):
            if self._routing.streams.due_ms(name, self.req) <= now_ms:
                self._fetch(name)
        self._interval_ms *= 2
        return now_ms + self._interval_ms

    def on_stale_epoch(self, peer: str) -> None:
        if self.ownership is self._routing.table.ownerships[self.partition]:
            self._fetch(peer)
        else:
            self.start()

    def on_deadline(self) -> None:
        text = "too few responses from other sites by the deadline"
        self._fail(Rejected(m.TIMED_OUT, text, self._quorum.size, len(self._rows)))

    def _fail(self, why: Rejected) -> None:
        response = why.response(self.client_req, acked=self._rows, silent=self.waiting)
        self._replies.fail(self, response)
