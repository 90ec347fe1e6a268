"""Runs the production `kv.modify` in simulated clients. Each call adds an element to a set.

Each attempt writes a distinct value whose first element identifies the write. A change that was
reapplied although its previous attempt had been stored thus shows up as two writes (I7).
"""

from __future__ import annotations

from typing import Any

from dynamo.client.calls.writing import modify
from dynamo.client.errors import DynamoError
from dynamo.client.options import Options
from dynamo.client.protocol.op import PAUSE, Op
from dynamo.core.base import messages as m
from dynamo.sim.checkers import lww
from dynamo.sim.checkers.availability import availability_checker
from dynamo.sim.checkers.degraded import may_degrade
from dynamo.sim.checkers.history import Write
from dynamo.sim.checkers.oracle import uid_of
from dynamo.sim.clients.call_contexts import SimulatedCalls
from dynamo.sim.clients.workload import (
    BLANK,
    CODEC,
    OWN_LEVELS,
    Cancelled,
    KnownState,
    Lane,
    SimClient,
)


def elements(payload: bytes) -> list[str]:
    """Return the elements of a set value: its own write, and those merged into it."""
    head, _, body = payload[1:].partition(b"\n")
    return [head.decode(errors="replace"), *filter(None, body.decode(errors="replace").split(","))]


class SimulatedBucket:
    """A call context and its codec, which labels each value with the write that puts it.

    Values are lists of elements.
    """

    def __init__(
        self, client: SimClient, kind: type[SimulatedCalls] = SimulatedCalls, can_vary: bool = True
    ) -> None:
        habit = client.call_profile() if can_vary else client.habit
        levels = habit.levels if habit.varied and kind is SimulatedCalls else OWN_LEVELS
        options = Options(
            w=levels.w,
            pw=levels.pw,
            sites=levels.sites,
            durable=bool(habit.varied) and habit.durable == 1,
            sloppy=habit.sloppy,
            timeout_ms=habit.timeout_ms,
            tries=habit.tries,
            via=habit.via,
            always_available=habit.always_available,
        )
        self.calls = kind(client, options, self)
        self._client = client
        self._is_change = False
        self.ops: list[Op] = []  # the requests of its call
        self.tries: list[str] = []  # writes of the function's results; others merge siblings

    def change(self, held: list[str]) -> list[str]:
        """The user function that is passed to `modify`."""
        self._is_change = True
        return held

    def encode(self, key: Any, value: list[str]) -> bytes:
        uid = self._client.new_uid()
        if self._is_change:
            self.tries.append(uid)
            self._is_change = False
        return CODEC + uid.encode() + b"\n" + ",".join(value).encode()

    def decode(self, key: Any, payload: bytes) -> list[str]:
        return list(dict.fromkeys(elements(payload)))


def add_by_modify(client: SimClient, key: bytes, view: SimulatedBucket | None = None) -> Lane:
    """Add an element, with as many attempts as it takes."""
    view = view or SimulatedBucket(client)
    flow = modify(view.calls, key, view.change, [])
    known: KnownState | None = None  # from the last response
    began_ms = client.world.now_ms
    try:
        while True:
            op = next(flow)
            if op.kind == PAUSE:
                client.submit(op, lambda _: None)
                continue
            view.ops.append(op)
            if op.kind == m.Get:
                known = (yield from client.look(op, OWN_LEVELS)) or BLANK
            else:
                write = _write_of(client, op, known)
                if write.uid in view.tries:
                    write.change = view.tries[0]
                yield [op]
                known = client.on_written(op, write, False).known
                client.world.mark("set modified")
    except (StopIteration, Cancelled):
        pass
    except DynamoError:
        if may_degrade(op) and not key.startswith(lww.PREFIX):
            availability_checker(client.world).check(client, op, began_ms, is_write=True)


def _write_of(client: SimClient, op: Op, known: KnownState | None) -> Write:
    """Return a put's write, which is new unless this is another round of the same put."""
    payload = op.params.payload
    uid = op.waiter = uid_of(payload)
    write = client.oracle.writes.get(uid)
    if write is None:
        assert known is not None, "a write must follow a read"
        write = client.oracle.begin_write(op.key, uid, known.seen, client.world.now_ms)
        write.payload = payload
        history = client.oracle.of(op.key)
        if op.params.ttl_ms and any(other.mortal for other in history.writes):
            history.note_mortal(write)  # it keeps their expiry
    return write
