"""Runs the production `kv.modify` in simulated clients. Each call adds an element to a set.

Each attempt writes a distinct value whose first element identifies the write. A change that was
reapplied although its previous attempt had been stored thus shows up as two writes (I7).
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from dynamo.client.calls.call_context import DEFAULT_WRITE
from dynamo.client.calls.conditional import modify_existing
from dynamo.client.calls.modifying import modify
from dynamo.client.errors import ConflictError, DynamoError
from dynamo.client.protocol.op import Op
from dynamo.sim.checkers import lww
from dynamo.sim.checkers.availability import availability_checker
from dynamo.sim.checkers.degraded import may_degrade
from dynamo.sim.checkers.history import Write
from dynamo.sim.clients.calls import ObservedCall
from dynamo.sim.clients.workload import Cancelled, Lane, SimClient


class ModifyCall(ObservedCall):
    """A `modify`, which knows the writes of its function's results from those that merge."""

    is_read = True
    _has_changed = False
    _first_attempt = ""

    def change(self, held: Any) -> Any:
        """The user function that is passed to `modify`."""
        self._has_changed = True
        return held

    def begin_write(self, op: Op) -> Write:
        write = super().begin_write(op)
        self._client.world.mark("set modified")
        # `may_force` also calls the function, before the rewrite that merges the siblings.
        if self._has_changed and not op.params.stamp_ms:
            write.change = self._first_attempt = self._first_attempt or write.uid
            self._has_changed = False
        return write


def add_by_modify(client: SimClient, key: bytes, call: ModifyCall | None = None) -> Lane:
    """Add an element, with as many attempts as it takes."""
    call, began_ms = call or ModifyCall(client), client.world.now_ms
    began_ms += call.stall_ms
    try:
        yield from call.run(modify(call.calls, key, call.change, []))
    except Cancelled:
        pass
    except DynamoError:
        if may_degrade(op := call.ops[-1]) and not key.startswith(lww.PREFIX):
            availability_checker(client.world).check(client, op, began_ms, is_write=True)


def modify_if_exists(key: bytes, call: ModifyCall) -> Lane:
    """Modify a key with `must_exist=True`."""
    with suppress(DynamoError):
        yield from call.run(modify_existing(call.calls, key, call.change, DEFAULT_WRITE))


def modify_or_resolve(client: SimClient, key: bytes, call: ModifyCall | None = None) -> Lane:
    """Modify a key without a merge function, and replace its siblings if it has any."""
    call = call or ModifyCall(client)
    call.calls.merge = None
    with suppress(DynamoError):
        try:
            yield from call.run(modify(call.calls, key, call.change, []))
        except ConflictError as conflict:
            client.world.mark("conflict resolved")
            yield from call.run(conflict.resolve([]))
    if len(call.writes) > 1:
        client.world.mark("changed anew")
