"""A circuit breaker for callers that must not wait while the whole ring is down.

An outage begins when an operation times out and no node has responded to anything meanwhile. It
ends with the first connection or response. The engine always tracks this, but only the calls of a
`FailFastDriver` act on it, so other users of the same client still wait for a restart.

During an outage, such a call starts with a check: a short pause that probes every node and lets the
driver receive, which a blocking client does only during calls. If the outage continues, the call
raises the same type of error as the operation that timed out, and sends nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import partial
from typing import Any

from dynamo.client.errors import ConnectionFailed, DynamoError, QuorumTimeout
from dynamo.client.protocol.discovery import RingDiscovery
from dynamo.client.protocol.op import PAUSE, NodeState, Op
from dynamo.client.protocol.params import Params

SILENCE_MS_MIN = 80  # a shorter silence may only mean that a call's deadline was too close
PROBE_INTERVAL_MS = 100
PROBE_WAIT_MS = 20  # so that the first call after an idle period can already succeed
UNTRIED_WAIT_MS_MAX = 250  # the first wait, if the call that timed out did not try every node
_CHECK = Params()  # distinguishes a check from other pauses


class Outage:
    """Whether every node is unreachable. `error` builds the error for calls while that is so."""

    __slots__ = ("_discovery", "_probe_ms", "_until_ms", "_wait_ms", "error", "silent_ms")

    def __init__(self, discovery: RingDiscovery) -> None:
        self.error: Callable[[], DynamoError] | None = None
        self._discovery = discovery
        self.silent_ms = -1  # the start of the first operation to time out since the last response
        self._probe_ms = 0  # the earliest time of the next probes
        self._wait_ms = PROBE_WAIT_MS  # for the next probes
        self._until_ms = 0  # the end of the wait for the latest probes

    def end(self) -> None:
        """Record a connection or a response."""
        self.error, self.silent_ms = None, -1

    def expired(self, now_ms: int, op: Op, error: DynamoError) -> None:
        """Begin an outage if this operation has timed out without a response from any node."""
        if self.error is not None or now_ms < op.deadline_ms or op.failure is not None:
            return
        if type(error) not in (ConnectionFailed, QuorumTimeout):
            return
        # At the start of a call, a blocking client may receive responses that are much older.
        nodes, quarter_ms = self._nodes(), (now_ms - op.started_ms) // 4
        if any(node.responded_ms > op.started_ms + quarter_ms for node in nodes):
            return
        if self.silent_ms < 0:
            self.silent_ms = op.started_ms
        if now_ms - self.silent_ms < SILENCE_MS_MIN:
            return
        self.error, self._probe_ms, self._wait_ms = _repeated(error, nodes), now_ms, PROBE_WAIT_MS
        if not all(node.avoided or node.refused_ms >= 0 or node in op.asked for node in nodes):
            self._wait_ms = max(PROBE_WAIT_MS, min(quarter_ms, UNTRIED_WAIT_MS_MAX))

    def start_check(self, now_ms: int, pause: Op) -> None:
        """If the pause is a check, send any due probes and make it end with the wait for them."""
        if pause.params is not _CHECK:
            return
        if self.error is not None and now_ms >= self._probe_ms:
            self._until_ms, self._wait_ms = now_ms + self._wait_ms, PROBE_WAIT_MS
            self._probe_ms = self._until_ms + PROBE_INTERVAL_MS
            for node in self._nodes():
                self._discovery.probe(now_ms, node)
            self._discovery.refresh(now_ms)  # asks a seed, in case the members have moved
        pause.deadline_ms = max(now_ms, min(pause.deadline_ms, self._until_ms))

    def result(self, pause: Op) -> DynamoError | None:
        """The error with which a pause ends: none, unless it is a check during an outage."""
        return self.error() if self.error is not None and pause.params is _CHECK else None

    def _nodes(self) -> list[NodeState]:
        return [self._discovery.nodes[address] for address in self._discovery.addresses()]


def _repeated(error: DynamoError, nodes: list[NodeState]) -> Callable[[], DynamoError]:
    """Build errors of the same type that omit the earlier call's key and `maybe_applied`."""
    notes = "; ".join(f"{node.address}: {node.note}" for node in nodes)
    text = f"the call was not sent: no node has responded since an earlier call timed out ({notes})"
    if isinstance(error, ConnectionFailed):
        return partial(ConnectionFailed, text, error.seeds, hint=error.hint)
    return partial(QuorumTimeout, text, hint="Check that the nodes are running and not stalled")


class FailFastDriver:
    """A client's driver whose calls fail without waiting for their timeout during an outage."""

    __slots__ = ("_driver",)

    def __init__(self, driver: Any) -> None:
        self._driver = driver

    def __getattr__(self, name: str) -> Any:
        return getattr(self._driver, name)

    def run(self, flow: Generator[Op, Op, Any]) -> Any:
        """Run a flow. The result is awaitable if the driver's is."""
        check = self._check()
        return self._driver.run(flow if check is None else _after(check, check, flow))

    def run_batch(self, flow: Generator[list[Op], list[Op], Any]) -> Any:
        """Run a batch flow. During an outage, the whole batch raises."""
        check = self._check()
        return self._driver.run_batch(flow if check is None else _after(check, [check], flow))

    def _check(self) -> Op | None:
        engine = self._driver.engine  # a fake client has none
        if engine is None or engine.outage.error is None:
            return None
        return Op(PAUSE, b"", self._driver.clock.until_ms(UNTRIED_WAIT_MS_MAX), _CHECK)


def _after(check: Op, step: Any, flow: Generator[Any, Any, Any]) -> Generator[Any, Any, Any]:
    """Run a flow if the check succeeds. `step` is the check in the form that the flow yields."""
    yield step
    if check.error is not None:
        raise check.error
    return (yield from flow)
