"""Outlier detection: the nodes of a site agree on which of them is slow, and clients avoid it.

The regular probes are too rare to show packet loss or stalls. A late probe, a replica timeout or a
delayed client request therefore starts *rounds* of probes, ten per second, on all nodes of the
site. A round probes several peers at once and compares them with each other (see `peer_history`).
Its results are thus unaffected by this node's own pauses, and by a ring that is slow as a whole.

    a -> b, c   PING      with the peers that a considers slow, and those worth probing
    b, c -> a   PONG      with the peers that they consider slow, and their own `Speed`

This node reads last from the peers that it considers slow. An *outlier* is a node that two nodes
consider slow, or three in a site of five or more, so one bad link does not make one. Clients learn
the outliers from RING responses, and use the next replica as the coordinator.

Two coordinators of one key would create siblings. An outlier therefore leaves its keys to other
replicas (see `coordinator_choice`). Its peers announce it only after a round trip, by which time
its earlier writes have reached them. It takes the keys back once all have learned of its recovery.

Invariants
  L4  Outliers change only the order in which nodes are asked, never ownership or quorums.
  L5  A node considers fewer than half of its site's nodes slow. Otherwise the fault is its own.

Sources: Envoy's outlier detection (comparison with peers, hold times that grow, a limit on
ejections); Cassandra's dynamic snitch; Huang et al., "Gray Failure", 2017.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.turn import NEVER_MS
from dynamo.core.cluster import peer_history
from dynamo.core.cluster.busy_nodes import BusyNodes
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import DOWN, SUSPECT, UP, FailureDetector
from dynamo.core.cluster.peer_history import SILENT, STALL_MS, PeerHistory, Reason
from dynamo.core.cluster.speed import Speed, StepTimes

ROUND_MS = 100  # for up to `TARGETS_MAX` peers, and proportionally longer for more
JITTER_MS = 35  # so that rounds do not keep step with a CPU quota's period
TARGETS_MAX = 6
# A busy node waits this many of its long steps between rounds, up to a limit, unless a peer is
# repeatedly late. Otherwise, nodes that are short of CPU time would spend much of it on probes.
BUSY_ROUND_STEPS, BUSY_ROUND_MS_MAX = 10, 1_000
WATCH_MS = 4_000  # rounds continue this long after the last sign of trouble
ROUND_TIMEOUT_MS, ROUND_TIMEOUT_MS_MAX = 300, 1_500
# A client request that waits this long, plus twice the usual wait, starts rounds or is a stall.
DELAYED_MS, STALLED_MS = 25, 250
HANDOVER_MS_MAX = 1_000


class _Round(NamedTuple):
    sent_ms: int
    took_ms: dict[str, int]  # by peer; NEVER_MS until it responds


def _usual(others: list[int]) -> int:
    """The highest of the others' values, ignoring up to a quarter, which may be slow as well."""
    return sorted(others, reverse=True)[len(others) // 4]


class Outliers:
    """Runs the rounds, and sets the detector's `slow` and `outliers`."""

    def __init__(self, context: NodeContext) -> None:
        self._me = context.name
        self._turn = context.turn
        self._outbox = context.outbox
        self._events = context.events
        self._stats = context.stats
        self._cluster = context.component(ClusterState)
        self._detector = context.component(FailureDetector)
        self._times = context.component(StepTimes)
        self._busy = context.component(BusyNodes)
        self._peers: dict[str, PeerHistory] = {}  # the other members of this site
        self._opinions: dict[str, dict[str, Reason]] = {}  # peer -> the nodes it considers slow
        self._rounds: deque[_Round] = deque()  # those not yet evaluated
        self._watched: dict[str, int] = {}  # node -> when its rounds end
        self._alerts: dict[str, None] = {}  # for the next round: nodes that others should probe
        self._has_stalled = False
        self._usual_wait_ms = 0.0  # of client requests: a moving average that rises quickly
        self._since: dict[str, tuple[int, int]] = {}  # outlier -> since when; when it is announced
        self.avoided_until_ms = 0  # until then, some peer may consider this node an outlier
        self.due_ms = NEVER_MS

    def follow(self) -> None:
        """Apply a membership change."""
        sites, members = self._cluster.sites, self._cluster.member_names
        names = sites.part(sorted(members), sites.of(self._me)) if self._me in members else ()
        self._peers = {x: self._peers.get(x) or PeerHistory() for x in names if x != self._me}
        self._opinions = {x: slow for x, slow in self._opinions.items() if x in self._peers}
        self._decide()

    # --- signs of trouble -------------------------------------------------------------------------

    def suspect(self, name: str, has_stalled: bool = False) -> None:
        """Start rounds on all nodes of the site, because this one may be slow."""
        if name in self._peers or name == self._me:
            self._alerts[name] = None
            self._watch(name, has_stalled)

    def on_request(self, waited_ms: int) -> None:
        """Record how long a client's request waited for this node.

        A delay that has become usual starts no rounds. If this node alone is slow, its peers
        continue those that the first delays started.
        """
        usual_ms = self._usual_wait_ms
        self._usual_wait_ms += (waited_ms - usual_ms) / (8 if waited_ms > usual_ms else 32)
        if waited_ms >= DELAYED_MS + 2 * usual_ms:
            self._has_stalled = self._has_stalled or waited_ms >= STALLED_MS + 2 * usual_ms
            self.suspect(self._me)

    def on_replica_timeouts(self, names: list[str]) -> None:
        """Record the replicas that a write is waiting for. Several do not indicate an outlier."""
        if len(local := [name for name in names if name in self._peers]) == 1:
            self.suspect(local[0])

    def _watch(self, name: str, has_stalled: bool) -> None:
        now_ms = self._turn.now_ms
        if has_stalled and name in self._peers and not self._peers[name].very_late:
            self._peers[name].very_late = 1  # that stall may be over before the first round
        self._watched[name] = now_ms + WATCH_MS
        if self.due_ms == NEVER_MS:
            self.due_ms = now_ms

    def on_ping(self, sender: str, message: m.Ping, sent_at_ms: int) -> None:
        if sender in self._peers:
            self._hear(sender, message.slow)
            self._busy.report_to(sender)
            for name in [sender, *message.suspects] if message.suspects else ():
                if name in self._peers:
                    self._watch(name, name == sender and message.has_stalled)
        self._detector.speed = self._times.speed(self._turn.now_ms)
        self._detector.on_ping(sender, message, sent_at_ms)

    def on_pong(self, sender: str, message: m.Pong, sent_at_ms: int) -> None:
        if message.seq >= 0:
            took_ms = self._detector.on_pong(sender, message, sent_at_ms)
        else:
            took_ms = self._turn.now_ms + 1 + message.seq
            self._detector.responded(sender)
        if (peer := self._peers.get(sender)) is None:
            return
        self._hear(sender, message.slow)
        peer.speed, peer.unanswered = Speed(*message.speed), 0
        if took_ms < 0:
            return
        peer.round_trip_ms, peer.longest_ms = took_ms, max(peer.longest_ms, took_ms)
        for each in self._rounds:
            if each.sent_ms == -1 - message.seq and each.took_ms.get(sender) == NEVER_MS:
                each.took_ms[sender] = took_ms
        if message.seq >= 0 and (took_ms > peer_history.MARGIN_MS or any(peer.speed)):
            latest = {name: each.round_trip_ms for name, each in self._peers.items()}
            excess_ms, hardware = self._compare(sender, latest)
            if excess_ms > 0 or hardware is not None:
                self.suspect(sender, excess_ms >= STALL_MS)

    def _hear(self, sender: str, slow: dict[str, Reason]) -> None:
        before, self._opinions[sender] = self._opinions.get(sender, {}), slow
        if before.keys() != slow.keys():
            self._decide()

    def on_state_changes(self) -> None:
        """Apply the failure detector's changes."""
        for name in self._detector.changed:
            state = self._detector.state(name)
            if state is SUSPECT:
                self.suspect(name, True)
            elif state is DOWN and name in self._peers:
                self._peers[name] = PeerHistory()
        self._detector.changed.clear()
        self._decide()

    # --- rounds -----------------------------------------------------------------------------------

    def run(self, now_ms: int) -> None:
        """Evaluate the finished rounds, and start the next if one is needed."""
        while self._rounds and self._is_finished(self._rounds[0], now_ms):
            self._evaluate(self._rounds.popleft(), now_ms)
        self._watched = {name: at_ms for name, at_ms in self._watched.items() if at_ms > now_ms}
        usable = [name for name in self._peers if self._detector.usable(name)]
        first = [name for name in usable if name in self._watched or self._peers[name].reason]
        if len(usable) > 1 and (first or self._watched):
            first = first[: TARGETS_MAX // 2]
            self._probe([*first, *(x for x in usable if x not in first)][:TARGETS_MAX], now_ms)
        elif not self._rounds:
            for peer in self._peers.values():
                peer.reason = None
                peer.clear()
        self.due_ms = NEVER_MS
        if self._rounds:
            wait_ms = ROUND_MS - JITTER_MS // 2 + now_ms * 37 % JITTER_MS
            wait_ms *= max(1, len(usable) // TARGETS_MAX)
            busy_ms = min(BUSY_ROUND_STEPS * self._times.long_step_ms(now_ms), BUSY_ROUND_MS_MAX)
            if busy_ms > wait_ms and not any(self._peers[name].is_doubtful for name in first):
                wait_ms = busy_ms
            self.due_ms = now_ms + wait_ms
        self._decide()

    def _probe(self, names: list[str], now_ms: int) -> None:
        self._stats["probe_rounds"] += 1
        ping = m.Ping(
            seq=-1 - now_ms,
            slow=self._detector.opinion,
            suspects=list(self._alerts),
            has_stalled=self._has_stalled,
        )
        self._alerts, self._has_stalled = {}, False
        self._rounds.append(_Round(now_ms, dict.fromkeys(names, NEVER_MS)))
        for name in names:
            self._peers[name].unanswered += 1
            self._outbox.append((name, ping))

    @staticmethod
    def _is_finished(each: _Round, now_ms: int) -> bool:
        """Whether all peers have responded, or the others would be very late by now."""
        times = [took_ms for took_ms in each.took_ms.values() if took_ms != NEVER_MS]
        wait_ms = peer_history.limit_ms(max(times, default=NEVER_MS)) + STALL_MS
        wait_ms = min(max(wait_ms, ROUND_TIMEOUT_MS), ROUND_TIMEOUT_MS_MAX)
        return len(times) == len(each.took_ms) or now_ms >= each.sent_ms + wait_ms

    def _evaluate(self, each: _Round, now_ms: int) -> None:
        times = {x: min(ms, now_ms - each.sent_ms) for x, ms in each.took_ms.items()}
        times = {x: ms for x, ms in times.items() if x in self._peers and self._detector.usable(x)}
        for name in times:
            self._peers[name].record(*self._compare(name, times))
            if self._peers[name].late & 1:
                self.suspect(name)
        counts = {name: self._peers[name].counts for name in times}
        for name in times:
            others = [(0, 0), *(x for other, x in counts.items() if other != name)]
            self._peers[name].update([_usual(list(x)) for x in zip(*others, strict=True)], now_ms)

    def _compare(self, name: str, times: dict[str, int]) -> tuple[int, Reason | None]:
        """Return how late a peer's response was, and whether its hardware is slow."""
        others = [other for other in times if other != name]
        if not others:
            return 0, None
        speeds = [self._times.speed(self._turn.now_ms), *(self._peers[x].speed for x in others)]
        usual = Speed(*(_usual(list(column)) for column in zip(*speeds, strict=True)))
        peer, usual_ms = self._peers[name], _usual([0, *(times[x] for x in others)])
        return peer.excess_ms(times[name], usual_ms), peer_history.slow_hardware(peer.speed, usual)

    # --- agreement --------------------------------------------------------------------------------

    def _reasons(self, name: str) -> list[Reason]:
        """The reasons of all reachable nodes that consider a node slow."""
        opinions = [x for peer, x in self._opinions.items() if self._detector.state(peer) is UP]
        return [slow[name] for slow in (self._detector.opinion, *opinions) if name in slow]

    def _decide(self) -> None:
        """Update this node's opinion, and the outliers."""
        detector, now_ms, size = self._detector, self._turn.now_ms, len(self._peers) + 1
        opinion = {
            name: peer.reason or (SILENT, 0)
            for name, peer in self._peers.items()
            if peer.reason or not detector.usable(name)
        }
        detector.opinion = opinion if 2 * len(opinion) < size else {}  # L5
        named = {x: None for slow in (detector.opinion, *self._opinions.values()) for x in slow}
        before, self._since = self._since, {}
        for name in named:
            is_local = name == self._me or name in self._peers
            if is_local and len(self._reasons(name)) >= (2 if size < 5 else 3):
                self._since[name] = before.get(name) or (now_ms, now_ms + self._handover_ms(name))
        pending = [at_ms for _, at_ms in self._since.values() if at_ms > now_ms]
        self.due_ms = min([self.due_ms, *pending])
        outliers = {name: None for name, (_, at_ms) in self._since.items() if at_ms <= now_ms}
        for name in outliers:
            if name not in detector.outliers and detector.state(name) is UP:
                self._stats["outliers_found"] += 1
                self._events.append(("slow", name, peer_history.describe(self._reasons(name)[0])))
        if self._me in outliers:
            self.avoided_until_ms = NEVER_MS
        elif self._me in detector.outliers:
            self.avoided_until_ms = now_ms + HANDOVER_MS_MAX
        detector.outliers = outliers
        detector.slow = {*outliers, *detector.opinion}

    def _handover_ms(self, name: str) -> int:
        """How long a new outlier may need to learn that it is one, and to stop coordinating."""
        if name == self._me or not self._detector.usable(name):
            return 0
        return min(self._peers[name].round_trip_ms + 2 * ROUND_MS, HANDOVER_MS_MAX)

    def report(self) -> dict[str, reports.Outlier]:
        """The outliers of this site, with the reasons."""
        return {
            name: {"why": peer_history.describe(reasons[0]), "for_ms": self._turn.now_ms - at_ms}
            for name, (at_ms, _) in self._since.items()
            if (reasons := self._reasons(name))
        }
