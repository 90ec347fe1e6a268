"""Sends a test's calls through one shortcut, and records whether it handles them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

import dynamo
from dynamo.client.protocol.ordinary_requests import OrdinaryRequests
from dynamo.client.protocol.single_call import SingleCall
from dynamo.core.base import messages as m
from dynamo.core.coordinator.batches import Batches
from dynamo.core.coordinator.read_shortcuts import ReadShortcuts
from dynamo.core.coordinator.serving import Serving
from tests.support.rings.manual.base import ManualRing

CLIENT = "client"
KEYS = [f"key{number}" for number in range(4)]

# For each shortcut, its entry point and a replacement that declines every request.
DECLINING = {
    "single call": (SingleCall, "begin", lambda *_: False),
    "grouped calls": (OrdinaryRequests, "start", lambda self, now_ms, ops, *_: next(ops, None)),
    "put batch": (Batches, "coordinate", lambda *_: (0, [])),
    "consecutive reads": (ReadShortcuts, "serve_consecutive", lambda *_: 0),
    "read between steps": (ReadShortcuts, "between_steps", lambda *_: None),
}
IN_CLIENT = ("single call", "grouped calls")
FOR_MANY_KEYS = ("grouped calls", "put batch", "consecutive reads")

on_each_write_path = pytest.mark.parametrize(
    "path", ["general", *IN_CLIENT, "put batch"], indirect=True
)
on_each_read_path = pytest.mark.parametrize(
    "path", ["general", *IN_CLIENT, "consecutive reads", "read between steps"], indirect=True
)
on_each_read_path_of_a_node = pytest.mark.parametrize(
    "path", ["general", "consecutive reads", "read between steps"], indirect=True
)


class RequestPath:
    """Disables every shortcut except the one with this name. "general" disables them all.

    Create it before any node, because a node binds `read_between_steps` when it is built.
    """

    def __init__(self, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
        self.name = name
        self._monkeypatch = monkeypatch
        # By node name, or CLIENT. A client's shortcut has handled a call if it has finished it.
        self.offered: Counter[str] = Counter()
        self.handled: Counter[str] = Counter()
        for other, replacement in DECLINING.items():
            if other != name:
                monkeypatch.setattr(*replacement)
        if name != "general":
            getattr(self, "_watch_" + name.replace(" ", "_"))()

    # --- calls ------------------------------------------------------------------------------------

    def put(self, kv: Any, value: object, **options: Any) -> set[type[Exception]]:
        """Write the value to all KEYS. Return the types of the errors."""
        if self.name in FOR_MANY_KEYS:
            failed = kv.put_many(dict.fromkeys(KEYS, value), raise_on_error=False, **options).failed
            return {type(error) for error in failed.values()}
        outcomes = [_outcome(kv.put, key, value, **options) for key in KEYS]
        return {outcome for outcome in outcomes if isinstance(outcome, type)}

    def get(self, kv: Any, **options: Any) -> set[object]:
        """Read all KEYS. Return the distinct outcomes: values, None and the types of errors."""
        if self.name not in FOR_MANY_KEYS:
            return {_outcome(kv.get, key, **options) for key in KEYS}
        results = kv.get_many(KEYS, raise_on_error=False, **options)
        outcomes = results.found | {key: type(error) for key, error in results.failed.items()}
        return {outcomes.get(key) for key in KEYS}

    def get_from_node(self, manual_ring: ManualRing, name: str) -> list[m.Message]:
        """Give a node two direct reads of "k", as its server would. Return the immediate responses.

        This reaches a node in states that are too short for a client's call, or that clients avoid.
        """
        node, wall_ms = (
            manual_ring.nodes[name],
            manual_ring.epoch_ms + manual_ring.now + manual_ring.ahead_ms.get(name, 0),
        )
        gets = [
            m.Get(req, 1_000, manual_ring.full(), 1, 0, 0, 0, m.SLOPPY | m.DIRECT) for req in (1, 2)
        ]
        responses = [
            node.read_between_steps(manual_ring.now, get, manual_ring.now, wall_ms) for get in gets
        ]
        if None not in responses:
            return responses
        outbox = node.step(
            manual_ring.now, [(b"client", get, manual_ring.now) for get in gets], wall_ms
        )
        return [response for receiver, response in outbox if receiver == b"client"]

    # --- expectations -----------------------------------------------------------------------------

    def reset(self) -> None:
        self.offered.clear()
        self.handled.clear()

    def was_taken(self, node: str) -> bool:
        """Whether the shortcut has handled a request since `reset`, on this node or its client."""
        return self.name == "general" or self.handled[self._location(node)] > 0

    @contextmanager
    def taken(self, node: str) -> Iterator[None]:
        """Assert that the shortcut handles requests of this block."""
        self.reset()
        yield
        assert self.was_taken(node), f"{self.name}: not taken"

    @contextmanager
    def declined(self, node: str) -> Iterator[None]:
        """Assert that the shortcut is offered requests in this block, and handles none."""
        self.reset()
        yield
        if self.name != "general":
            assert self.offered[self._location(node)], f"{self.name}: not offered"
            assert not self.was_taken(node), f"{self.name}: not declined"

    def declined_only_by(self, node: str) -> Any:
        """Like `declined`, for a refusal that does not reach the client."""
        return self.taken(node) if self.name in IN_CLIENT else self.declined(node)

    def _location(self, node: str) -> str:
        return CLIENT if self.name in IN_CLIENT else node

    # --- observation ------------------------------------------------------------------------------

    def _after(self, owner: type, method: str, observe: Callable[..., None]) -> None:
        """Pass the result and the arguments of each call of a method to `observe`."""
        real = getattr(owner, method)

        def wrapper(*arguments: Any) -> Any:
            result = real(*arguments)
            observe(result, *arguments)
            return result

        self._monkeypatch.setattr(owner, method, wrapper)

    def _count(self, location: str, handled: int) -> None:
        self.offered[location] += 1
        self.handled[location] += handled

    def _watch_single_call(self) -> None:
        def observe(is_accepted: bool, call: SingleCall, *_: Any) -> None:
            self._count(CLIENT, is_accepted and call.op is None)

        self._after(SingleCall, "accept", observe)

    def _watch_grouped_calls(self) -> None:
        real = OrdinaryRequests.accept

        def accept(requests: OrdinaryRequests, *arguments: Any) -> Any:
            completed = requests._operations.completed
            before = len(completed)
            other = real(requests, *arguments)
            self.handled[CLIENT] += len(completed) - before
            return other

        self._monkeypatch.setattr(OrdinaryRequests, "accept", accept)
        self._after(OrdinaryRequests, "_plan", lambda plan, *_: plan and self._count(CLIENT, 0))

    def _watch_put_batch(self) -> None:
        def on_coordinator(result: Any, batches: Batches, *_: Any) -> None:
            count, others = result
            self._count(batches._me, count - len(others))

        def on_replica(others: list, serving: Serving, sender: str, batch: Any) -> None:
            self._count(serving._me, len(batch.rows) - len(others))

        self._after(Batches, "coordinate", on_coordinator)
        self._after(Serving, "store_batch", on_replica)

    def _watch_consecutive_reads(self) -> None:
        self._after(
            ReadShortcuts,
            "serve_consecutive",
            lambda count, x, *_: self._count(x._serving._me, count),
        )

    def _watch_read_between_steps(self) -> None:
        def observe(response: Any, shortcuts: ReadShortcuts, *_: Any) -> None:
            self._count(shortcuts._serving._me, response is not None)

        self._after(ReadShortcuts, "between_steps", observe)


def _outcome(call: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    try:
        return call(*arguments, **options)
    except dynamo.DynamoError as error:
        return type(error)
