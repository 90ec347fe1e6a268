"""Forces rare but valid branches at named points in the production code, at random.

External faults seldom combine two rare events, such as a slow replica and a rejected hint. A run
can therefore force an early timeout, a lost response or page, or a needlessly retired actor. Only
events that the product must tolerate at any time may be forced, so any resulting violation is a
real bug.

Each point wraps one method for the duration of a run, at no cost to production code. Each has its
own random generator, so disabling one does not affect the others.

Source: FoundationDB's BUGGIFY.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, Protocol

from msgspec.structs import replace

from dynamo.core.antientropy.exchange_replies import ExchangeReplies
from dynamo.core.antientropy.schedule import WalkSchedule
from dynamo.core.base import messages as m
from dynamo.core.base import read_ahead
from dynamo.core.base.read_ahead import ReadAhead
from dynamo.core.base.trust import WRITES_MISSED
from dynamo.core.cluster import gossip
from dynamo.core.cluster.failure_detector import UP, FailureDetector
from dynamo.core.cluster.flow_control import HINTS
from dynamo.core.cluster.gossip import Gossip
from dynamo.core.coordinator import batches, failback, group_pages
from dynamo.core.coordinator.batches import Batches
from dynamo.core.coordinator.dispatch import Dispatch, Refusal
from dynamo.core.coordinator.fanout import Fanout
from dynamo.core.coordinator.reads import Reads
from dynamo.core.coordinator.replies import Replies
from dynamo.core.coordinator.requests import Operations, Rejected
from dynamo.core.coordinator.routing import Routing
from dynamo.core.coordinator.serving import Serving
from dynamo.core.coordinator.writes import Writes
from dynamo.core.hints import hints
from dynamo.core.hints.hint_delivery import HintDelivery
from dynamo.core.hints.hints import Hints
from dynamo.core.paxos.acceptor import Acceptor
from dynamo.core.rebalancing.row_handover import RowHandover
from dynamo.core.rows import deleted_spans, retired_actors
from dynamo.core.rows.replica import Replica
from dynamo.core.rows.tree_rebuild import TreeRebuilder
from dynamo.sim.hardware.slow_pages import WAIT_US, SlowLoader

Roll = Callable[[], bool]
Real = Callable[..., Any]


class Marked(Protocol):
    """A world, which counts how often each point was forced."""

    seed: int

    def mark(self, what: str, count: int = 1) -> None: ...


class Point(NamedTuple):
    """A forcing point. `wrap` takes the real method and a die roll, and returns its replacement.

    `around` names a fast path that bypasses the method, and is disabled during the run.
    `in_batches` has the owner, method and wrapper that force the same event in a batch.
    """

    owner: Any
    method: str
    wrap: Callable[[Any, Roll], Any]
    chance: float  # the maximum
    around: str = ""
    in_batches: tuple[Any, str, Callable[[Any, Roll], Any]] | None = None


def _dropped(real: Real, roll: Roll) -> Real:
    """The message is lost just before it is handled."""

    def handle(self: Any, sender: str, message: m.Message, sent_at_ms: int) -> None:
        if not roll():
            real(self, sender, message, sent_at_ms)

    return handle


def _early_replica_timeout(real: Real, roll: Roll) -> Real:
    """Time out replicas after 1 ms, which triggers fallbacks, retries and hedged reads."""

    def enter(self: Operations, op: Any, due_ms: int) -> None:
        real(self, op, self._turn.now_ms + 1 if roll() else due_ms)

    return enter


def _hedge_at_once(real: Real, roll: Roll) -> Real:
    """A read queries the next replica without waiting for the first."""
    return lambda self, op: 1 if roll() else real(self, op)


def _hint_refused(real: Real, roll: Roll) -> Real:
    """An optional hint is rejected, as if the hint window had passed."""

    def closed(self: Hints, hint_target: str, storage_key: bytes, wall_ms: int) -> bool:
        return roll() or real(self, hint_target, storage_key, wall_ms)

    return closed


def _whole_object(real: Real, roll: Roll) -> Real:
    """A fetch by checksum returns the whole object, even though it is unchanged."""

    def on_fetch(self: Serving, sender: str, message: m.Fetch, sent_at_ms: int) -> None:
        real(self, sender, replace(message, check=b"another!") if roll() else message, sent_at_ms)

    return on_fetch


def _overloaded(real: Real, roll: Roll) -> Real:
    """A node rejects a request as overloaded although it has capacity."""

    def admit(self: Dispatch, refusal: Refusal | None, key: bytes) -> None:
        if roll():
            pending = len(self._operations.pending)
            raise Rejected(m.OVERLOADED, f"{self._me} has {pending} operations in flight")
        real(self, refusal, key)

    return admit


def _put_id_lookup_first(real: Real, roll: Roll) -> Real:
    """A first attempt is treated as late, so its put id is looked up before it gets a dot."""

    def doubt(self: Writes, asked: m.Put, deadline_ms: int) -> m.Put:
        if roll() and not asked.attempt:
            return replace(asked, attempt=1)
        put: m.Put = real(self, asked, deadline_ms)
        return put

    return doubt


def _actor_retired(real: Real, roll: Roll) -> Real:
    """A partition's actors are needlessly retired, so the next value gets a new one."""

    def mint(self: Replica, partition: int, *rest: Any) -> Any:
        if roll():
            self.identity.retire(partition, "forced")
        return real(self, partition, *rest)

    return mint


def _one_replication_lost(real: Real, roll: Roll) -> Real:
    """One of a put's replication messages is lost."""

    def spread(self: Fanout, op: Any) -> None:
        real(self, op)
        ahead = self.replies.ahead
        if ahead and isinstance(ahead[-1][1], m.Replicate) and roll():
            ahead.pop()

    return spread


def _replications_lost(real: Real, roll: Roll) -> Real:
    """Each of a put's replication messages may be lost."""

    def spread(self: Fanout, op: Any) -> None:
        ahead = self.replies.ahead
        before = len(ahead)
        real(self, op)
        ahead[before:] = [
            (to, message)
            for to, message in ahead[before:]
            if not isinstance(message, m.Replicate) or not roll()
        ]

    return spread


def _rows_lost(real: Real, roll: Roll) -> Real:
    """Each row that a batch sends to a replica may be lost."""

    def replicate(self: Batches, name: str, rows: list[m.BatchRow], timeout_ms: int) -> None:
        real(self, name, [row for row in rows if not roll()], timeout_ms)

    return replicate


def _batch_unpacked(real: Real, roll: Roll) -> Real:
    """A replica handles each row of a batch as an individual message."""
    return lambda self, sender, batch: batch.rows if roll() else real(self, sender, batch)


def _response_lost(real: Real, roll: Roll) -> Real:
    """The response to a client is lost, so it retries or never learns the outcome."""

    def reply(self: Replies, client: Any, message: m.Message, *rest: Any) -> None:
        if type(client) is str or not roll():
            real(self, client, message, *rest)

    return reply


def _repair_first(real: Real, roll: Roll) -> Real:
    """Complete read repair before responding, even when that is not required."""

    def start(self: Reads, client: Any, asked: m.Get, *rest: Any) -> None:
        if roll():
            asked = replace(asked, flags=asked.flags | m.REPAIR_FIRST)
        real(self, client, asked, *rest)

    return start


def _repair_lost(real: Real, roll: Roll) -> Real:
    """Read repairs are lost."""

    def repair(self: Reads, op: Any, names: list[str]) -> Any:
        sent = real(self, op, names)
        if sent and roll():
            del self.replies.outbox[-len(sent) :]
        return sent

    return repair


def _suspected(real: Real, roll: Roll) -> Real:
    """A peer is suspected although it was just heard from."""

    def heard(self: FailureDetector, name: str, now_ms: int) -> None:
        real(self, name, now_ms)
        if self.state(name) is UP and roll():
            self.on_send_failed(name)

    return heard


def _partition_unsynced(real: Real, roll: Roll) -> Real:
    """A replica stops counting toward R for a partition, and must sync with the others."""

    def begin_step(self: Replica, now_ms: int) -> None:
        real(self, now_ms)
        if roll():
            partition = now_ms % self._config.partitions
            self.trust.resync(WRITES_MISSED, partition)
            self.trust.has_work = self.turn.awake = True

    return begin_step


def _register_refused(real: Real, roll: Roll) -> Real:
    """A request is rejected with the same ownership record that it carried, and is retried."""

    def stale(self: Routing, sender: str, req: int, partition: int, ver: int, phase: int) -> bool:
        # Make the sender's record appear one version older, so that the real code rejects it.
        is_stale: bool = real(self, sender, req, partition, ver - 1 if roll() else ver, phase)
        return is_stale

    return stale


def _delivery_unacknowledged(real: Real, roll: Roll) -> Real:
    """The acknowledgement of a hint is lost, so it is delivered again."""

    def on_replicate_ok(self: HintDelivery, sender: str, message: m.ReplicateOk) -> None:
        if message.req in self._in_flight and roll():
            self._requeue(self._in_flight[message.req])
            self._sender.cancel(sender, HINTS, message.req)
            self._end(message.req)
        else:
            real(self, sender, message)

    return on_replicate_ok


def _gossip_push_lost(real: Real, roll: Roll) -> Real:
    """Pushed cluster state is lost, but requested state is not."""

    def on_items(self: Gossip, sender: str, message: m.Items, sent_at_ms: int) -> None:
        if message.step != gossip.NEWS or not roll():
            real(self, sender, message, sent_at_ms)

    return on_items


def _purge_despite_hints(real: Real, roll: Roll) -> Real:
    """Pending hints block only the purge of their own keys, as if a full disk had refused them."""
    return lambda self, partition: roll() or real(self, partition)


def _tree_discarded(real: Real, roll: Roll) -> Real:
    """Discard a partition's Merkle tree so that it must be rebuilt."""

    def begin_step(self: Replica, now_ms: int) -> None:
        real(self, now_ms)
        if roll():
            self.trees.forget(now_ms % self._config.partitions)

    return begin_step


def _slow_slice(real: Real, roll: Roll) -> Real:
    """A slice of a Merkle tree rebuild reads one row, and ends 9 ms after it began."""
    return lambda self, now_ms, rows_max: real(self, now_ms + 9, 1)


def _few_rows(real: int, roll: Roll) -> int:
    """A background job reads one row at a time."""
    return 1


def _pages_uncached(real: Real, roll: Roll) -> Real:
    """Pages are read ahead, and some of the reads wait for the disk."""

    def is_trusted(self: ReadAhead, job: str) -> Any:
        def misses() -> bool:
            if is_miss := roll():  # simulated time does not pass within a step
                self._resume_ms = self._turn.now_ms + WAIT_US // 1_000
            return is_miss

        self._loader = self._loader or SlowLoader(self._store, misses)
        return real(self, job)

    return is_trusted


def _short_loads(real: int, roll: Roll) -> int:
    """A page ends after about two reads that wait."""
    return WAIT_US // 1_000


def _few_records(real: int, roll: Roll) -> int:
    """A node remembers only the latest purged actor."""
    return 1


def _short_runs(real: int, roll: Roll) -> int:
    """One tombstone is enough for a span."""
    return 1


def _few_spans(real: int, roll: Roll) -> int:
    """A node remembers only four spans."""
    return 4


def _short_pages(real: int, roll: Roll) -> int:
    """A page of a group ends after a few rows or gaps."""
    return 6


def _single_puts(real: int, roll: Roll) -> int:
    """One put is enough for a batch."""
    return 1


def _short_failback(real: int, roll: Roll) -> int:
    """A failback ends, and so batches begin, soon after a node has started."""
    return 300


_EARLY_BATCH_TIMER = Operations, "add_batch", _early_replica_timeout
_ROWS_LOST = Batches, "_replicate", _rows_lost
_BATCH_UNPACKED = Serving, "store_batch", _batch_unpacked

POINTS: dict[str, Point] = {
    "silence comes early": Point(
        Operations, "add", _early_replica_timeout, 0.2, in_batches=_EARLY_BATCH_TIMER
    ),
    "hedge at once": Point(Reads, "_hedge_ms", _hedge_at_once, 0.5),
    "hint refused": Point(Hints, "_is_over_limit", _hint_refused, 0.5),
    "whole object": Point(Serving, "on_fetch", _whole_object, 0.5),
    "overloaded": Point(Dispatch, "_admit", _overloaded, 0.05),
    "asks first": Point(Writes, "_as_retry_if_late", _put_id_lookup_first, 1.0),
    "actor retired": Point(Replica, "assign_dot", _actor_retired, 0.05, around="_overwrite_actor"),
    "owner left out": Point(Fanout, "replicate", _one_replication_lost, 0.3, in_batches=_ROWS_LOST),
    "answer lost": Point(Replies, "reply", _response_lost, 0.05),
    "repair first": Point(Reads, "start", _repair_first, 0.5),
    "repair lost": Point(Reads, "_repair", _repair_lost, 0.5),
    "suspected": Point(FailureDetector, "heard", _suspected, 0.02),
    "arc doubted": Point(Replica, "begin_step", _partition_unsynced, 0.005),
    "register refused": Point(
        Routing, "reject_if_stale", _register_refused, 0.05, in_batches=_BATCH_UNPACKED
    ),
    "delivery unacknowledged": Point(
        HintDelivery, "on_replicate_ok", _delivery_unacknowledged, 0.5
    ),
    "comparison lost": Point(ExchangeReplies, "on_roots", _dropped, 0.3),
    "page lost": Point(ExchangeReplies, "on_keys", _dropped, 0.3),
    "page answer lost": Point(WalkSchedule, "on_keys_are", _dropped, 0.2),
    "purge beside hints": Point(HintDelivery, "is_refused", _purge_despite_hints, 1.0),
}
# These use their own generator, so that existing seeds stay unchanged.
OF_TREES: dict[str, Point] = {
    "tree forgotten": Point(Replica, "begin_step", _tree_discarded, 0.01),
    "trees grow slowly": Point(TreeRebuilder, "_slice", _slow_slice, 1.0),
    "leaves lost": Point(WalkSchedule, "on_leaves", _dropped, 0.3),
    "parents lost": Point(ExchangeReplies, "on_parents", _dropped, 0.3),
}
# Reached only during ring changes, and so excluded from the points of ordinary seeds.
OF_MOVES: dict[str, Point] = {
    "register lost": Point(Acceptor, "on_register", _dropped, 0.6),
    "news lost": Point(Gossip, "on_items", _gossip_push_lost, 0.8),
    "promise lost": Point(Acceptor, "on_promise", _dropped, 0.3),
    "vote lost": Point(Acceptor, "on_vote", _dropped, 0.3),
    "copies lost": Point(Fanout, "replicate", _replications_lost, 0.5, in_batches=_ROWS_LOST),
    "offer lost": Point(RowHandover, "on_offer", _dropped, 0.9),
}
# Reached only when rows are purged.
OF_PURGES: dict[str, Point] = {
    "purges forgotten": Point(retired_actors, "PURGED_MAX", _few_records, 1.0),
}
# Reached only after a restart or a loss of rows.
OF_RESTARTS: dict[str, Point] = {
    "hints counted slowly": Point(hints, "COUNT_ROWS", _few_rows, 1.0),
}
# The feature "read-ahead".
OF_SLOW_PAGES: dict[str, Point] = {
    "pages uncached": Point(ReadAhead, "_is_trusted", _pages_uncached, 0.6),
    "loads end early": Point(read_ahead, "LOAD_MS", _short_loads, 1.0),
}
# The features "faults in batches" and "forced batches".
OF_BATCHES: dict[str, Point] = {
    "short failback": Point(failback, "FAILBACK_MS", _short_failback, 1.0),
    "batches of one": Point(batches, "BATCH_PUTS_MIN", _single_puts, 1.0),
}
# The feature "deleted spans".
OF_SPANS: dict[str, Point] = {
    "short runs": Point(group_pages, "RUN_ROWS_MIN", _short_runs, 1.0),
    "few spans": Point(deleted_spans, "SPANS_MAX", _few_spans, 1.0),
    "short group pages": Point(group_pages, "ROWS_MAX", _short_pages, 1.0),
}
ALL_POINTS = (
    POINTS | OF_TREES | OF_MOVES | OF_PURGES | OF_RESTARTS | OF_SLOW_PAGES | OF_BATCHES | OF_SPANS
)
Chances = Sequence[tuple[str, float]]


class ForcedBranches:
    """A context manager that forces the points in `chances`, until it exits or `stop` is called."""

    def __init__(self, world: Marked, chances: Chances) -> None:
        self._world = world
        self._chances = chances
        self._on = True
        self._real: list[tuple[Any, str, Any]] = []

    def stop(self) -> None:
        """Stop forcing all points."""
        self._on = False

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Force nothing within the block. Time limits apply only to a ring without faults."""
        was_on, self._on = self._on, False
        yield
        self._on = was_on

    def __enter__(self) -> ForcedBranches:
        for name, chance in self._chances:
            point = ALL_POINTS[name]
            real = getattr(point.owner, point.method)
            self._replace(point.owner, point.method, point.wrap(real, self._roll(name, chance)))
            if point.around:
                self._replace(point.owner, point.around, lambda *_: None)
            if point.in_batches:
                owner, method, wrap = point.in_batches
                roll = self._roll(f"{name} in a batch", chance)
                self._replace(owner, method, wrap(getattr(owner, method), roll))
        return self

    def _replace(self, owner: Any, method: str, fake: Any) -> None:
        self._real.append((owner, method, getattr(owner, method)))
        setattr(owner, method, fake)

    def __exit__(self, *error: object) -> None:
        # In reverse, in case two points wrap the same method.
        while self._real:
            owner, method, real = self._real.pop()
            setattr(owner, method, real)

    def _roll(self, name: str, chance: float) -> Roll:
        draw = random.Random(f"{self._world.seed}/force/{name}").random
        what = f"forced {name}"

        def roll() -> bool:
            if not self._on or draw() >= chance:
                return False
            self._world.mark(what)
            return True

        return roll


def draw_chances(
    rng: random.Random, points: dict[str, Point] = POINTS, share: float = 0.25
) -> tuple[tuple[str, float], ...]:
    """Choose some points, each with a probability up to its own limit."""
    return tuple(
        (name, round(point.chance * rng.choice((0.1, 0.5, 1.0)), 4))
        for name, point in points.items()
        if rng.random() < share
    )
