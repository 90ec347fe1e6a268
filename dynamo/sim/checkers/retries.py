"""Checks that clients retry while one node hangs, but not while all are silent (I44).

Both follow from what the client has received, so they hold under any other fault.
"""

from __future__ import annotations

from collections import defaultdict, deque
from dataclasses import dataclass

from dynamo.client.protocol.budget import RESENDS
from dynamo.client.protocol.op import NodeState, Op
from dynamo.client.protocol.routing import RoutingTable
from dynamo.core.base import messages as m
from dynamo.sim.checkers.checker import Checker
from dynamo.sim.checkers.world_view import EngineEndpoint, WorldView

RESPONSES_KEPT = 64  # per node
FREE_TIMEOUTS = 2  # the length of a silence in which a client may still try every replica


@dataclass
class _Silence:
    """A series of overlapping puts, during which a client has received nothing."""

    began_ms: int
    latest_ms: int  # the start of the latest put
    resent: int = 0  # after `FREE_TIMEOUTS`


class RetryChecker(Checker):
    """Examines the gets and puts that have timed out without any response."""

    numbers = ("I44",)

    def __init__(self, world: WorldView) -> None:
        super().__init__(world)
        self._responses: defaultdict[NodeState, deque[int]] = defaultdict(
            lambda: deque(maxlen=RESPONSES_KEPT)
        )
        self._silences: dict[str, _Silence] = {}  # by client
        self._rings: dict[str, tuple[RoutingTable, int]] = {}  # and since when it has its replicas

    def answered(self, client: EngineEndpoint, op: Op) -> None:
        ring = client.engine.discovery.ring
        if ring is None or op.kind not in (m.Put, m.Get) or not op.sent:
            return
        known, since_ms = self._rings.get(client.name, (ring, op.ended_ms))
        if known is not ring and known.owners != ring.owners:
            since_ms = op.ended_ms
        self._rings[client.name] = ring, since_ms
        for node in ring.nodes:
            times = self._responses[node]
            if not times or times[-1] != node.responded_ms:
                times.append(node.responded_ms)
        is_unanswered = op.error is not None and op.failure is None
        is_restricted = op.pin or client.engine.discovery.via or op.at_most_once or op.sites
        if is_unanswered and op.ended_ms >= op.deadline_ms and not is_restricted:
            if since_ms <= op.asked_ms:
                self._check_failover(client, op, ring.owners[op.partition])
            if op.kind is m.Put and not op.may_degrade:
                self._check_resends(client, op, max(node.responded_ms for node in ring.nodes))

    def _check_failover(
        self, client: EngineEndpoint, op: Op, replicas: tuple[NodeState, ...]
    ) -> None:
        """A request to a silent node is retried if another replica has been healthy meanwhile."""
        if len(op.asked) > 1 or op.tries < 2 or op.retry_at_ms >= op.deadline_ms or not op.asked:
            return
        (asked,) = op.asked
        if asked.responded_ms > op.asked_ms:
            return
        others = (node for node in replicas if node is not asked)
        if op.kind is m.Put and any(node.checked_ms >= op.retry_at_ms for node in others):
            return  # the retry is still waiting for the check of its node's release
        for node in replicas:
            # A failure sets the time of the next probe, unless it is that of a first connection.
            failed_ms = max(node.probe_ms, node.outside_ms, node.refused_ms)
            has_failed = node.avoided or failed_ms > op.asked_ms
            times = self._responses[node]
            if not has_failed and any(op.asked_ms < at_ms < op.retry_at_ms for at_ms in times):
                text = f"{client.name} did not retry on {node.name} while {asked.name} was silent"
                self.oracle.accuse("I44", op.key, text)

    def _check_resends(self, client: EngineEndpoint, op: Op, responded_ms: int) -> None:
        """During a long silence, only as many puts are sent again as the budget has tokens."""
        timeout_ms, silence = op.deadline_ms - op.started_ms, self._silences.get(client.name)
        if (
            silence is None
            or responded_ms >= silence.began_ms
            or op.started_ms - silence.latest_ms >= timeout_ms // 2
        ):
            silence = self._silences[client.name] = _Silence(op.started_ms, op.started_ms)
        silence.latest_ms = max(silence.latest_ms, op.started_ms)
        if op.started_ms - silence.began_ms > FREE_TIMEOUTS * timeout_ms:
            self.world.mark("put during a long silence")
            silence.resent += op.sent > 1
            if silence.resent > RESENDS[1]:
                text = f"{client.name} keeps resending puts, although no node responds"
                self.oracle.accuse("I44", op.key, text)
