"""`wait_converged`: checks that all replicas agree by querying every node of every site.

The ring has converged when every node has responded, no hints are pending, and all replicas of each
partition report the same Merkle root. This covers writes acknowledged before the call:

  W1  Hints are checked before roots. A target may respond just before a hint is delivered, and the
      sender just after, so roots count only from the round after the one without hints.
  W2  A partition that was seen equal stays counted, so later writes cannot prolong the call.
  W3  An unresponsive node may hold the only difference, so every node must respond.
  W4  Replicas come from the latest ring that any node knows, which is polled repeatedly. A
      partition whose replicas change is checked again.
  W5  Every replica must be ready. One that has lost data may have all rows again, but counts in no
      quorum until it has compared them with enough peers.

The roots need not be read simultaneously: each covers everything its replica held when it
responded, and equal roots mean equal sets.

For a single bucket, differing partitions are checked again, a few at a time, with a checksum of
only that bucket's rows. Pending hints count regardless of their bucket.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

from dynamo.client.calls.node_requests import WHOLE_RING, report_of, ring_request, status_request
from dynamo.client.errors import AccessDenied, ClientClosed, NotConverged
from dynamo.client.protocol.op import PAUSE, Op
from dynamo.core.base import messages as m

FIRST_PAUSE_MS, LONGEST_PAUSE_MS = 20, 250
# One round waits this long for an unresponsive node.
ROUND_MS = 1_000
# Even a short timeout gets one full round, including a new client's first request.
SHORTEST_MS = 250
# Anti-entropy is triggered this often.
SYNC, SYNC_EVERY_MS = "exchange", 1_000
ROUND_PARTITIONS_MAX = 8  # partitions per round for which one bucket's checksum is computed
NAMED_MAX = 8
NO_ROWS = "0" * 16

Reports = dict[str, dict[str, Any]]
Owners = list[tuple[str, ...]]
Rounds = Generator[list[Op], list[Op], Any]


class ConvergenceProgress:
    """The progress of a convergence check, and what is still missing."""

    def __init__(self, nodes: list[str]) -> None:
        self.nodes = nodes
        self.silent = list(nodes)
        self.unready: list[str] = []
        self.rebuilding: list[str] = []  # nodes with unknown Merkle trees
        self.owners: Owners = []
        self.open: list[int] = []
        self.hints_done = False
        self.compared = False
        self.owed: dict[str, int] = {}

    def learn_owners(self, owners: Owners) -> None:
        """Update the replica lists, and reopen the partitions whose list changed (W4)."""
        changed = [
            partition
            for partition, names in enumerate(owners)
            if partition >= len(self.owners) or names != self.owners[partition]
        ]
        self.owners = owners
        self.open = sorted({*self.open, *changed})

    def record_round(self, reports: Reports) -> bool:
        """Process one round of responses. Returns True once everything is equal."""
        self.silent = [name for name in self.nodes if name not in reports]
        self.unready = [
            name
            for name, report in reports.items()
            if not report.get("ready", True) and any(name in names for names in self.owners)
        ]
        self.rebuilding = [name for name, report in reports.items() if report["unknown"]]
        self.owed = {}
        for report in reports.values():
            for target, count in report["owed"].items():
                self.owed[target] = self.owed.get(target, 0) + count
        if self.hints_done:  # W1: found in an earlier round
            self.compared = True
            self.open = [
                partition for partition in self.open if not self._equal(partition, reports)
            ]
        elif not self.silent and not any(report["hints"] for report in reports.values()):
            self.hints_done = True
        return self.is_complete

    @property
    def is_complete(self) -> bool:
        """Whether the ring has converged."""
        is_waiting = self.open or self.silent or self.unready
        return self.hints_done and bool(self.owners) and not is_waiting

    def _equal(self, partition: int, reports: Reports) -> bool:
        owners = self.owners[partition]
        if any(name not in reports for name in owners):
            return False
        if any(partition in reports[name]["unknown"] for name in owners):
            return False
        return len({reports[name]["roots"].get(str(partition), NO_ROWS) for name in owners}) == 1

    def error(self, seconds: float) -> NotConverged:
        reasons = []
        if self.silent:
            reasons.append(f"no response from {', '.join(self.silent)}")
        if self.unready:
            reasons.append(f"not ready: {', '.join(self.unready)}")
        if self.rebuilding:
            reasons.append(f"Merkle trees are being rebuilt on {', '.join(self.rebuilding)}")
        owed = {target: count for target, count in sorted(self.owed.items()) if count}
        if owed and not self.hints_done:
            counts = (f"{count:,} for {target}" for target, count in owed.items())
            reasons.append(f"hints left: {', '.join(counts)}")
        partition_ids = self.open if self.compared else []
        if partition_ids:
            reasons.append(
                f"{len(partition_ids):,} partitions differ: {self._named(partition_ids)}"
            )
        elif not reasons:
            reasons.append("hinted handoff has just finished, and replicas are not yet compared")
        nodes = [
            *self.silent,
            *self.unready,
            *owed,
            *(name for partition in partition_ids for name in self.owners[partition]),
        ]
        return NotConverged(
            f"replicas did not converge within {seconds:.3g} s: {'; '.join(reasons)}",
            arcs=partition_ids,
            nodes=list(dict.fromkeys(nodes)),
        )

    def _named(self, partition_ids: list[int]) -> str:
        named = [
            f"{partition} ({', '.join(self.owners[partition])})"
            for partition in partition_ids[:NAMED_MAX]
        ]
        if len(partition_ids) > NAMED_MAX:
            named.append(f"and {len(partition_ids) - NAMED_MAX:,} more")
        return ", ".join(named)

    def record_bucket_round(self, partition_ids: list[int], reports: Reports) -> None:
        """Close the partitions whose replicas agree on the requested bucket."""
        for partition in partition_ids:
            held = [reports.get(name, {}).get(str(partition)) for name in self.owners[partition]]
            if None not in held and len(set(held)) == 1:
                self.open.remove(partition)


def unpack_owners(packed: bytes, names: list[str]) -> Owners:
    """Decode RING_IS's owners: per partition, a count byte and u16 indices into `names`."""
    owners: Owners = []
    at = 0
    while at < len(packed):
        end = at + 1 + 2 * packed[at]
        pairs = range(at + 1, end, 2)
        owners.append(tuple(names[int.from_bytes(packed[i : i + 2], "big")] for i in pairs))
        at = end
    return owners


def latest_owners(rings: list[m.RingIs]) -> Owners:
    """Return each partition's replicas according to the newest of these rings."""
    latest = max(rings, key=lambda ring: ring.version)
    return unpack_owners(latest.owners, [name for name, *_ in latest.members])


class Convergence:
    """The requests of one `wait_converged` call, as a flow for the driver."""

    def __init__(self, prefix: bytes, until_ms: int, first_until_ms: int) -> None:
        """`prefix` is the bucket's length and name, or b"" for all. `until_ms` is the deadline.

        `first_until_ms` is the deadline for fetching the ring, at least SHORTEST_MS from now.
        """
        self._prefix = prefix
        self._until_ms = until_ms
        self._first_until_ms = first_until_ms
        self._now_ms = 0  # as of the last response

    def wait(self) -> Rounds:
        """Poll in rounds. Raises NotConverged, or ConnectionFailed if no node responds."""
        (first,) = yield from self._gather([Op(m.Ring, b"", self._first_until_ms, WHOLE_RING)])
        if first.response is None:
            raise first.error
        began_ms = first.started_ms
        progress = ConvergenceProgress([name for name, *_ in first.response.members])
        pause_ms, synced_ms = FIRST_PAUSE_MS, began_ms - SYNC_EVERY_MS
        while True:
            if self._now_ms - synced_ms >= SYNC_EVERY_MS:
                synced_ms = self._now_ms
                yield from self._trigger_sync(progress)
            reports = yield from self._ask(progress.nodes, "roots")
            if progress.record_round(reports):
                return None
            if self._prefix and progress.compared and progress.open and not progress.silent:
                partition_ids = progress.open[:ROUND_PARTITIONS_MAX]
                names = ",".join(map(str, partition_ids))
                what = f"bucket {self._prefix.hex()} {names}"
                progress.record_bucket_round(
                    partition_ids, (yield from self._ask(progress.nodes, what))
                )
                if progress.is_complete:
                    return None
            if self._now_ms >= self._until_ms:
                raise progress.error((self._now_ms - began_ms) / 1000)
            end_ms = min(self._now_ms + pause_ms, self._until_ms)
            yield from self._gather([Op(PAUSE, b"", end_ms)])
            pause_ms = min(LONGEST_PAUSE_MS, pause_ms * 3 // 2)

    def _trigger_sync(self, progress: ConvergenceProgress) -> Rounds:
        """Trigger anti-entropy on every node, and refresh the replica lists (W4)."""
        yield from self._ask(progress.nodes, SYNC)
        until_ms = self._round_ms()
        ops = [ring_request(name, until_ms) for name in progress.nodes]
        ended = yield from self._gather(ops)
        rings = [op.response for op in ended if op.response is not None]
        if rings:
            latest = max(rings, key=lambda ring: ring.version)
            progress.nodes = [name for name, *_ in latest.members]
            progress.learn_owners(latest_owners(rings))

    def _ask(self, names: list[str], what: str) -> Rounds:
        """Request STATUS from these nodes, omitting those that do not respond in time.

        Raises AccessDenied or ConfigurationError, because waiting would not help. Triggering
        anti-entropy needs another permission; without it, the nodes sync on their normal schedule.
        """
        until_ms = self._round_ms()
        ops = [status_request(name, what, until_ms) for name in names]
        ended = yield from self._gather(ops)
        for op in ended:
            if isinstance(op.error, AccessDenied) and what != SYNC:
                raise op.error
        return {op.pin: report for op in ended if (report := report_of(op)) is not None}

    def _round_ms(self) -> int:
        """Return the deadline of the next round."""
        return self._now_ms + max(SHORTEST_MS, min(ROUND_MS, self._until_ms - self._now_ms))

    def _gather(self, ops: list[Op]) -> Rounds:
        """Execute operations and wait for all of them."""
        ended: list[Op] = []
        issue = ops
        while len(ended) < len(ops):
            ended += yield issue
            issue = []
        for op in ended:
            if isinstance(op.error, ClientClosed):
                raise op.error  # no further response can arrive
        self._now_ms = max(self._now_ms, *(op.ended_ms for op in ended))
        return ended
