"""Postpones the keys of a bulk call whose replicas are failing, so that the others keep their pace.

To `pacing`, a timeout means that the call has too much in flight, and a lack of replicas means that
pacing is pointless. Neither holds for the other keys if only some nodes are the cause. Further keys
on those nodes are therefore collected, and then run as a batch with limits of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from typing import Any

from dynamo.client.calls.pacing import BATCH_BYTES, Pacing
from dynamo.client.errors import QuorumTimeout, QuorumUnavailable
from dynamo.client.protocol.op import Op
from dynamo.core.base.messages import Put

POSTPONED_MAX = 4_096
SETS_MAX = 64
SETS_IN_A_ROW_MAX = 3  # more failures without a success in between are an outage

type Job = tuple[Any, Generator[Op, Op, Any]]  # a key and its flow


class FailingKeys:
    """`sets` has sets of nodes. A key has failed because all nodes of one were its replicas."""

    def __init__(self, pacing: Pacing, ended: Callable[[Any, Any, Exception | None], None]) -> None:
        self.sets: list[frozenset[str]] = []
        self.silent: set[str] = set()  # the nodes that coordinators have waited for in vain
        self.sets_in_a_row = 0  # the batch resets it on each success
        self._pacing = pacing
        self._ended = ended
        self._postponed: list[Job] = []
        self._postponed_bytes = 0

    def explains(self, op: Op) -> bool:
        """Record a failed operation. Return whether it says nothing about the keys that remain."""
        is_timeout = op.kind is Put and type(op.error) is QuorumTimeout
        if not is_timeout and not isinstance(op.error, QuorumUnavailable):
            return False
        if self._is_failing(op):
            return True
        if op.failure is None or self.sets_in_a_row == SETS_IN_A_ROW_MAX:
            return False
        replicas, silent = self._pacing.replicas(op.key), op.failure[1].silent
        nodes = frozenset(name for name in replicas if name in silent or not is_timeout)
        if len(self.sets) == SETS_MAX or all(nodes <= each for each in self._pacing.replica_sets()):
            return False
        self.sets.append(nodes)
        self.silent.update(nodes if is_timeout else ())
        self.sets_in_a_row += 1
        return True

    def _is_failing(self, op: Op) -> bool:
        replicas = self._pacing.replicas(op.key)
        return bool(op.key) and any(nodes <= replicas for nodes in self.sets)

    def next_job(self, jobs: Iterator[Job]) -> Job | None:
        """Return the next job to start, or None if none is left or no more can be postponed."""
        while len(self._postponed) < POSTPONED_MAX and self._postponed_bytes < BATCH_BYTES:
            if (job := next(jobs, None)) is None:
                break
            key, flow = job
            try:
                op = next(flow)
            except StopIteration as stop:
                self._ended(key, stop.value, None)
            except Exception as error:
                self._ended(key, None, error)
            else:
                timeout_ms = op.deadline_ms - self._pacing.clock.now_ms()
                job = key, self._resumed(flow, op, timeout_ms)
                if not self._is_failing(op):
                    return job
                self._postponed.append(job)
                self._postponed_bytes += op.size
                if self._pacing.on_hold is not None:
                    self._pacing.on_hold(op)
        return None

    def _resumed(
        self, flow: Generator[Op, Op, Any], op: Op, timeout_ms: int
    ) -> Generator[Op, Op, Any]:
        """Continue a flow from its first operation. The time that it has waited does not count."""
        op.deadline_ms = self._pacing.clock.until_ms(timeout_ms)
        try:
            while True:
                op = flow.send((yield op))
        except StopIteration as stop:
            return stop.value

    def take_postponed(self) -> list[Job]:
        """Remove and return the postponed jobs."""
        jobs, self._postponed, self._postponed_bytes = self._postponed, [], 0
        return jobs
