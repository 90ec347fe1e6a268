"""Tracks nodes that belong to another ring, and decides whether the client's ring was recreated.

A node of another ring rejects requests with OTHER_RING. That starts a round of probes to all seeds
and members. The client switches to the other ring if

  * every seed has responded as a node of that ring, which has the name of the client's ring, and
  * every member has responded as a node of another ring, or has ignored all probes for `QUIET_MS`.

If the client's key file has changed, it identifies the ring, and one response replaces the seeds'.
Only responses start rounds, so this costs nothing while all nodes belong to the client's ring.
"""

from __future__ import annotations

from dynamo.client.errors import DynamoError
from dynamo.client.protocol import outcomes
from dynamo.client.protocol.op import NodeState, Op
from dynamo.client.protocol.ring_identity import RingId
from dynamo.client.protocol.wheel import NEVER_MS

ROUND_MS = 100  # the minimum time between rounds
RECHECK_MS = 1_000  # no round starts this soon after a response from the client's ring
QUIET_MS = 2_000  # several times the longest delay before a socket reconnects
# A blocking client receives only during calls, so time alone does not show that a node is silent.
ROUNDS_MIN = 3
REPORT_MS = 5_000  # how long a response is trusted; longer than the interval between probes


class OtherRings:
    """The nodes that have recently responded as members of another ring."""

    def __init__(self, seeds: list[str], switches: bool) -> None:
        self.seeds = seeds  # as configured, without those that were discovered later
        self.switches = switches
        self.has_new_key = False
        self.clear()

    def clear(self) -> None:
        """Forget all responses and rounds."""
        self.reports: dict[str, tuple[RingId, int]] = {}  # address -> its ring, and when it said so
        self._own_ms = -NEVER_MS  # the last response from the client's ring
        self._first_ms = NEVER_MS  # the first round since then
        self._last_ms = -NEVER_MS
        self._rounds = 0

    def report(self, now_ms: int, node: NodeState, ring: RingId) -> None:
        """Record a response from a node of another ring."""
        self.reports = self._recent(now_ms)
        if not self.reports:
            self._rounds = 0  # a member may have returned while the client was idle
        self.reports[node.address] = ring, now_ms

    def own_ring_responded(self, now_ms: int, node: NodeState) -> None:
        """Record a response from the client's ring. Needed only while there are `reports`."""
        self.reports.pop(node.address, None)
        self.reports = self._recent(now_ms)
        self._own_ms, self._first_ms, self._rounds = now_ms, NEVER_MS, 0

    def _recent(self, now_ms: int) -> dict[str, tuple[RingId, int]]:
        return {at: report for at, report in self.reports.items() if now_ms - report[1] < REPORT_MS}

    def rings(self, now_ms: int) -> dict[str, RingId]:
        """The ring of each such node, by address."""
        return {address: ring for address, (ring, _) in self._recent(now_ms).items()}

    def own_ring_responds(self, since_ms: int) -> bool:
        """Whether the client's ring has responded since then, or shortly before."""
        return self._own_ms >= since_ms - QUIET_MS

    def start_round(self, now_ms: int) -> bool:
        """Count a round of probes and return True, if one is due."""
        if now_ms < max(self._last_ms + ROUND_MS, self._own_ms + RECHECK_MS):
            return False
        self._first_ms = min(self._first_ms, now_ms)
        self._rounds += 1
        self._last_ms = now_ms
        return True

    def is_gone(self, now_ms: int, addresses: list[str]) -> bool:
        """Whether the client's ring is at none of these addresses."""
        rings = self.rings(now_ms)
        if all(address in rings for address in addresses):
            return True
        return self._rounds >= ROUNDS_MIN and self._last_ms - self._first_ms >= QUIET_MS

    def deciding(self, now_ms: int) -> list[str]:
        """The addresses that must all belong to a ring for the client to switch to it."""
        return list(self.rings(now_ms)) if self.has_new_key and self.rings(now_ms) else self.seeds

    def obstacle(self, now_ms: int, name: str) -> str:
        """Why a client whose ring `name` is gone must not switch, or "" if it may."""
        rings = self.rings(now_ms)
        if not self.switches:
            return "it is set not to (switch_ring=False), as are all commands"
        seeds = self.deciding(now_ms)
        if others := sorted({rings[at].name for at in seeds if at in rings} - {name}):
            return f"the other ring is named {others[0]!r}"
        if missing := [address for address in seeds if address not in rings]:
            return f"not all of its seeds respond ({', '.join(missing)})"
        if len({rings[address] for address in seeds}) > 1:
            return "its seeds belong to different rings"
        return ""

    def adapt_error(
        self, now_ms: int, op: Op, error: DynamoError, name: str, via: str
    ) -> DynamoError:
        """Adapt the error of an expired operation if nodes of another ring may have caused it."""
        rings = self.rings(now_ms)
        if not rings:
            return error
        if not self.own_ring_responds(op.started_ms):
            obstacle = self.obstacle(now_ms, name)
            waiting = "it is still checking whether a node of its ring responds"
            error = outcomes.wrong_ring(op, now_ms, rings, obstacle or waiting)
            error.retryable = not obstacle
            return error
        if via and op.pinned_address in rings:
            return outcomes.wrong_ring(op, now_ms, rings, "a node of its ring still responds")
        error.hint = ". ".join(filter(None, (outcomes.in_other_rings(rings), error.hint)))
        return error
