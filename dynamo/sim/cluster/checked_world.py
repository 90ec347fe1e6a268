"""A world whose commits and messages are checked against the invariants."""

from __future__ import annotations

from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base.frames import unpack
from dynamo.core.cluster import ring
from dynamo.core.coordinator.forwarding import FORWARDED
from dynamo.sim.checkers.acks import AckChecker
from dynamo.sim.checkers.disks import CHECKERS
from dynamo.sim.checkers.history import Write
from dynamo.sim.checkers.overwrites import OverwriteChecker
from dynamo.sim.checkers.stored_rows import hints_of, rows_of
from dynamo.sim.checkers.world_view import ViolationSnapshot
from dynamo.sim.cluster.world import Outbox, PendingRows, World
from dynamo.sim.hardware.machine import Disk, Host


class CheckedWorld(World):
    """Takes the arguments of `World`, and passes its events to the checkers."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.acks = AckChecker(self)
        self.overwrites = OverwriteChecker(self)
        self.watch_put = self.acks.watch
        self.judges = [checker(self) for checker in CHECKERS]

    def _on_violation(self) -> None:
        """Save the rows and hints of the first key with a violation, for the report."""
        if self.broke_ms < 0:
            self.broke_ms = self.now_ms
        if key := next((x.key for x in self.oracle.violations if x.key), b""):
            storage_key = ring.storage_key(key, self.config.partitions)
            rows, hints = rows_of(self, storage_key), hints_of(self, storage_key)
            self.broken = ViolationSnapshot(self.now_ms, rows, hints)

    def _on_received(self, source: str, sender: str, host: Host, message: m.Message) -> None:
        if type(message) is m.Put:
            self.acks.note_received(source, host, message)
        elif type(message) is m.Forward:
            self.acks.note_forward_received(sender, host, message.req)
        elif type(message) is m.ReplicateBatch:
            self.mark("batch of rows received")
        elif type(message) is m.LookupBatch:
            self.mark("batch of lookups received")

    def _check_reads(self, host: Host, outbox: Outbox, pending_rows: PendingRows) -> None:
        self.acks.check_reads(host, outbox, pending_rows)

    def _before_response(self, client: str, response: m.PutOk, node: str = "") -> None:
        self.acks.before_answer(client, response, node)

    def _on_forward_sent(self, host: Host, target: str, forward: m.Forward) -> None:
        request = unpack(forward.request, FORWARDED)
        if isinstance(request, m.Put) and request.put_id in self.uids:
            # If the replica does not respond, another one gets the same put.
            self.oracle.writes[self.uids[request.put_id]].attempts += 1
            self.acks.note_forward_sent(host, target, forward.req, request)

    def _on_forward_response(self, host: Host, target: str, response: m.Forwarded) -> None:
        self.acks.check_forward_response(host, target, response)

    def writes_only_on(self, disk: Disk) -> list[Write]:
        return self.acks.only_on(disk)
