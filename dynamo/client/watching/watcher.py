"""The state machine of one watch. Replicas say when to read, and a quorum read supplies the state.

    client -> a, b, c  WAIT       held by each replica
    a -> client        WAIT_OK    a has written the key, which is now *dirty*
    client -> a, b     GET        delivered if it is newer than the last state (see `versions`)

A key is always read after the response that made it dirty, and the next WAIT continues from that
response's position, so no write is missed. A key also becomes dirty when a value is due to expire.

Everything is reread periodically, more often as fewer subscriptions are live. This one rule covers
full waiter tables and fallback nodes, and makes a disconnected watch fail.

The initial state is the first read of a key, or of every key in the first listing of a group.
A replica's first response gives its position, and makes everything dirty. To read each value once,
a group's watch waits briefly for those responses, and repeats a listing that began before one.

Nothing is in flight between calls of `fetch`, so a slow consumer accumulates nothing. A flow may be
abandoned at any yield: the next one repeats its unfinished reads.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator
from itertools import islice

from dynamo.client.calls.batch import Flow, stream
from dynamo.client.calls.call_context import CallContext, ReadArgs
from dynamo.client.calls.freshness import at_least
from dynamo.client.calls.ranges import affordable, span_of
from dynamo.client.calls.scan import ScannedKey
from dynamo.client.causality.context_cache import logical_time
from dynamo.client.errors import ClientClosed, DeadlineExceeded, DynamoError, StaleRead
from dynamo.client.options import Level
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.outcomes import rename_option
from dynamo.client.protocol.waits import Backoff, Interrupt, Limit, Permit, Timer, Wait
from dynamo.client.watching.subscriptions import Subscriptions
from dynamo.client.watching.versions import Version
from dynamo.core.base import groups
from dynamo.core.base import messages as m
from dynamo.core.values.context import peek

# The time between full reads when all, most or few of the subscriptions are live.
REFRESH_MS, DEGRADED_MS, POLL_MS = 30_000, 5_000, 500
# The first two are per key, so that an idle group costs as much as an idle key. The polling
# interval grows by its base value for every POLL_KEYS keys, up to a factor.
POLL_KEYS, POLL_FACTOR_MAX = 500, 10
CONNECT_MS = 50  # a full read waits this long for subscriptions, each of which would repeat it
# After its first listing, a group waits for them again, because more keys cost more to read twice.
CONNECT_MS_PER_KEY, CONNECT_MS_MAX = 1, 500
CONNECT_SHARE = 4  # a group's wait takes at most one part in this many of a timeout or deadline
RETRY_MS = 200
HOT_WRITES, HOT_PAUSE_MS = 4, 10  # reads are spaced out if one response reports this many writes
PURGE_CHECK_MS = 500
PURGE_CHECK_S_MAX = 30  # a check asks every node in turn, which can take longer than a read may
PAGE_KEYS = 128  # read at once, and so the most entries that are buffered
SMALL_PAGE_KEYS = 2  # after a failed read; the size doubles with each page that succeeds
GRACE_MS_MAX = 500

Steps = Generator[list[Op], list[Op]]


class Watcher:
    """Follows `topic`, which is a full key or a group prefix."""

    def __init__(
        self,
        calls: CallContext,
        topic: bytes,
        r: Level | None,
        retry_ms: int,
        busy: Callable[[], bool] = lambda: False,
    ) -> None:
        """`busy` returns whether the client has so much in flight that reads must queue."""
        self.ready: deque[ScannedKey] = deque()  # states to deliver
        self.closed = False
        self.span = span_of()  # the part of a group to follow; set it before the first `fetch`
        self.from_now = False  # deliver nothing until the initial state is read; also set it first
        self._calls = calls
        self._topic = topic
        self._read_options = ReadArgs(r)
        self._retry_ms = retry_ms
        self._busy = busy
        self._is_group = groups.is_prefix(topic)
        self._subscriptions = Subscriptions(topic)
        self._versions: dict[bytes, Version] = {}
        self._expiries: dict[bytes, int] = {}  # when to reread each expiring key, in ring time
        self._overdue_ms = 0  # no expiring key is reread before this time, on the client's clock
        # Keys to read, in order, each with the number of the last event that made it dirty. For a
        # group, the topic itself stands for its listing.
        self._dirty: dict[bytes, int] = {topic: 0}
        self._events = 0
        self._listed = 0  # keys in the last listing, which bounds `_dirty`
        self._lists_first = False  # a replica's first position is newer than the last listing
        self._connect_ms = 0  # until then, reads wait for the subscriptions that are connecting
        self._page_keys = PAGE_KEYS
        self._largest = 0  # the largest value size seen since the last listing began
        self._round_trip_ms = 0
        self._failing: dict[bytes, int] = {}  # dirty keys whose reads have failed, and since when
        self._error: Exception | None = None
        self._started = False  # a read has succeeded
        self._unread = {topic}  # of the initial state
        self._queued = 0  # states added to `ready` so far
        self._initial_end = 0  # that number after the last state of the initial ones
        self._refreshed_ms = self._swept_ms = self._read_ms = calls.clock.now_ms()
        self._not_before_ms = 0
        self._timer: Timer | None = None
        self._timed_out = False

    @property
    def initial_complete(self) -> bool:
        """Whether the whole initial state has been read, and taken from `ready`."""
        return not self._unread and self._queued - len(self.ready) >= self._initial_end

    def close(self) -> Op | None:
        """Stop the watch. If a flow is waiting, return the operation that wakes it."""
        self.closed = True
        timer = self._timer
        if timer is None or timer.done:
            return None
        timer.deadline_ms = 0  # in case another thread is just about to submit it
        return Interrupt(timer)

    def fetch(self, until_ms: int | None = None) -> Steps:
        """Run until a state is ready, the watch is closed, or `until_ms` has passed.

        The time limit does not interrupt the initial state, unless its reads are failing.
        """
        subscriptions = self._subscriptions
        subscriptions.abandon()
        self._timer, self._timed_out = None, False
        # A WAIT that is cancelled before it can be answered would hide a change from every poll.
        grace_ms = self._calls.clock.now_ms() + min(2 * self._round_trip_ms + 2, GRACE_MS_MAX)
        limit: list[Op] = [] if until_ms is None else [Limit(max(until_ms, grace_ms))]
        connect_ms = grace_ms + CONNECT_MS
        if self._is_group and not self._started:
            self._await_positions(CONNECT_MS)
        while not self.ready and not self.closed:
            if self._error is not None:
                error, self._error = self._error, None
                raise error
            now_ms = self._calls.clock.now_ms()
            may_wait = not self._timed_out and self._needs_refresh(now_ms)
            read_ms = max(connect_ms, self._connect_ms) if may_wait else self._connect_ms
            if now_ms < read_ms and subscriptions.connecting(now_ms):
                timer = Timer(read_ms)
            else:
                due_ms = self._mark_due(now_ms)
                if self._dirty and now_ms >= self._not_before_ms:
                    last = self._timed_out and not self._lists_next()
                    # Subscriptions that lapse during a long reread would cause the next one.
                    backlog = len(self._dirty) > self._listed + PAGE_KEYS
                    waits = [] if backlog else subscriptions.renew(now_ms, hold=False)
                    yield from self._alongside(self._read_dirty(), [*limit, *waits])
                    limit = []
                    if last and self._error is None and not self._unread:
                        return
                    continue
                if self._timed_out and (self._failing or not self._unread):
                    return
                timer = Backoff(self._not_before_ms) if self._dirty else Timer(due_ms)
            ops = [*limit, *subscriptions.renew(now_ms), *self._set(timer)]
            limit = []
            if not self.closed:
                self._absorb((yield ops))

    # --- deciding when to read --------------------------------------------------------------------

    def _set(self, timer: Timer) -> list[Op]:
        """Return the operations that make the flow resume no later than `timer` is due."""
        timer.deadline_ms = min([timer.deadline_ms, *self._subscriptions.retries_ms()])
        running = self._timer
        if type(running) is type(timer) and running and running.deadline_ms <= timer.deadline_ms:
            return []
        self._timer = timer
        return [timer] if running is None else [Interrupt(running), timer]

    def _refresh_ms(self, now_ms: int) -> int:
        """When the next full read is due."""
        live, replicas = self._subscriptions.live(now_ms), len(self._subscriptions)
        keys = max(len(self._versions), 1)
        if 2 * live > replicas:
            return self._refreshed_ms + keys * (REFRESH_MS if live == replicas else DEGRADED_MS)
        return self._refreshed_ms + min(1 + keys // POLL_KEYS, POLL_FACTOR_MAX) * POLL_MS

    def _needs_refresh(self, now_ms: int) -> bool:
        """Whether the next read is a full one that no notification has asked for."""
        return not self._started or (not self._dirty and now_ms >= self._refresh_ms(now_ms))

    def _await_positions(self, wait_ms: int) -> None:
        """Delay reads while a subscription is connecting, even beyond the limit of `fetch`."""
        now_ms = self._calls.clock.now_ms()
        left_ms = self._calls.deadline_ms() - now_ms
        self._connect_ms = now_ms + min(wait_ms, CONNECT_MS_MAX, left_ms // CONNECT_SHARE)

    def _mark_due(self, now_ms: int) -> int:
        """Mark what is due to be read as dirty, and return when more will be due."""
        due_ms = self._refresh_ms(now_ms)
        if due_ms <= now_ms and len(self._dirty) == len(self._failing):
            self._mark(self._topic)
        if self._is_group and now_ms >= self._swept_ms + REFRESH_MS and not self._dirty:
            self._swept_ms = now_ms  # reading a deleted key forgets it if it has been purged
            for full in [key for key, version in self._versions.items() if not version.values]:
                self._mark(full)
        offset_ms = self._subscriptions.clock_offset_ms
        if self._expiries and offset_ms is not None:
            first_ms = max(min(self._expiries.values()) - offset_ms, self._overdue_ms)
            due_ms = min(due_ms, first_ms)
            if first_ms <= now_ms:
                for full in [k for k, ms in self._expiries.items() if ms - offset_ms <= now_ms]:
                    del self._expiries[full]
                    self._mark(full)
        return due_ms

    def _mark(self, full: bytes) -> None:
        self._events += 1
        self._dirty[full] = self._events

    def _absorb(self, finished: list[Op]) -> list[Op]:
        """Process finished WAITs and timers, and return the other operations."""
        others = []
        for op in finished:
            if isinstance(op.error, ClientClosed):
                raise op.error
            if isinstance(op, Wait):
                if op.response is not None:
                    self._lists_first |= not op.params.epoch
                    for full in [self._topic] if op.response.reset else op.response.keys:
                        key = full[len(self._topic) :]
                        if not key or self.span.low <= key < self.span.high:
                            self._mark(full)
                if self._subscriptions.finish(op) >= HOT_WRITES:
                    self._not_before_ms = max(self._not_before_ms, self._read_ms + HOT_PAUSE_MS)
            elif isinstance(op, Limit):
                self._timed_out = True
            elif op is self._timer:
                self._timer = None
            else:
                others.append(op)
        return others

    # --- reading ----------------------------------------------------------------------------------

    def _alongside(self, flow: Steps, extra: list[Op]) -> Steps:
        """Run `flow` while WAITs and timers are in flight, giving it only its own operations."""
        own: dict[Op, None] = {}
        measured = False
        try:
            ops = next(flow)
            while True:
                own.update(dict.fromkeys(ops))
                finished = [op for op in self._absorb((yield ops + extra)) if op in own]
                for op in finished:
                    del own[op]
                    if not measured and op.response is not None:
                        self._round_trip_ms, measured = op.ended_ms - op.started_ms, True
                ops, extra = flow.send(finished) if finished else [], []
        except StopIteration:
            return

    def _lists_next(self) -> bool:
        """Whether the next dirty item is the group's listing, which alone delivers nothing."""
        if not self._is_group or self._topic not in self._dirty:
            return False
        return self._lists_first or next(iter(self._dirty)) == self._topic

    def _read_dirty(self) -> Steps:
        """List the group if that is next, or else read a page of dirty keys."""
        if self._busy():
            yield [Permit()]
        self._read_ms = self._calls.clock.now_ms()
        page = dict(islice(self._dirty.items(), min(self._page_keys, affordable(self._largest))))
        if self._lists_next():
            yield from self._list()
            return
        if self._is_group:
            page.pop(self._topic, None)
        outcomes: dict[bytes, ScannedKey | Exception | None] = {}

        def ended(full: bytes, state: ScannedKey | None, error: Exception | None) -> None:
            outcomes[full] = state if error is None else error

        yield from stream(((full, self._read(full)) for full in page), ended, self._calls.pacing())
        self._page_keys = min(2 * self._page_keys, PAGE_KEYS)
        for full, event in page.items():
            outcome = outcomes[full]
            if isinstance(outcome, Exception):
                self._failed(full, outcome)
                continue
            if outcome is not None:
                self._accept(outcome)
            self._succeeded(full, event)

    def _list(self) -> Steps:
        event, self._lists_first = self._dirty[self._topic], False
        walk = self._calls.range(self.span, None, self._read_options)
        try:
            keys = yield from walk.list_keys()
        except DynamoError as error:
            self._failed(self._topic, error)
            return
        self._listed, self._largest = len(keys), walk.largest
        if not self._started:  # the initial state is delivered in key order
            keys += [full for full in self._dirty if full != self._topic]
            self._dirty = {self._topic: self._dirty[self._topic]}
            self._unread.update(keys)
            self._await_positions(len(keys) * CONNECT_MS_PER_KEY)
        for full in sorted({*keys, *self._versions}):
            self._mark(full)
        self._succeeded(self._topic, event)

    def _read(self, full: bytes) -> Flow[ScannedKey | None]:
        """Read a state that is not older than the last. None means that the key is still absent."""
        calls, began = self._calls, logical_time()
        op = yield calls.get_op(full, calls.deadline_ms(), self._read_options)
        op = yield from calls.fresh(full, op)
        if op.error is not None:
            rename_option(op.error, "")  # a watch needs a quorum even with always_available
            raise op.error
        version = self._versions.get(full)
        if version is None:
            return ScannedKey(full, op, began)
        # For a key that stays absent, the checks only free memory and must not delay other changes.
        absent = not version.values and not op.response.values
        if absent and version.lacks_deleted(peek(op.response.context)):
            if op.ended_ms < version.purge_check_ms:
                return None
            version.purge_check_ms = op.ended_ms + REFRESH_MS
            op.deadline_ms = min(op.deadline_ms, op.ended_ms + PURGE_CHECK_MS)
        try:
            lacks = version.lacks_deleted if absent else version.lacks
            op, purged = yield from at_least(
                lacks, op, "watch", calls.deadline_ms(PURGE_CHECK_S_MAX)
            )
        except StaleRead:
            if absent:
                return None
            raise
        if purged:
            version.forget_purged()
        return ScannedKey(full, op, began)

    def _accept(self, state: ScannedKey) -> None:
        full, op = state.full, state.op
        self._largest = max(self._largest, sum(len(v[m.VALUE_PAYLOAD]) for v in op.response.values))
        version = self._versions.setdefault(full, Version())
        offset_ms = self._subscriptions.clock_offset_ms
        ring_ms = op.ended_ms + (offset_ms or 0)
        version.record_expired(op.response, None if offset_ms is None else ring_ms)
        op.response = version.without_expired(op.response)
        is_change = version.accept(op.response) or not self._started
        if is_change and not (self.from_now and self._unread):
            self.ready.append(state)
            self._queued += 1
            if full in self._unread:
                self._initial_end = self._queued
        if version.blank:
            del self._versions[full]
        self._expiries.pop(full, None)
        if expires_ms := version.expires_ms:
            self._expiries[full] = expires_ms
            if ring_ms >= expires_ms:  # the node that was read has a slower clock: back off
                self._overdue_ms = op.ended_ms + min(ring_ms - expires_ms + 1, POLL_MS)

    def _succeeded(self, full: bytes, event: int) -> None:
        self._started = True
        self._failing.pop(full, None)
        self._unread.discard(full)
        if full == self._topic:
            self._refreshed_ms = self._calls.clock.now_ms()
        if self._dirty.pop(full) != event:  # it was written again during the read
            self._mark(full)

    def _failed(self, full: bytes, error: Exception) -> None:
        """Retry a failed read later, and report the error if it is permanent or has persisted."""
        now_ms = self._calls.clock.now_ms()
        self._dirty[full] = self._dirty.pop(full)  # other keys go first
        self._not_before_ms = now_ms + RETRY_MS
        self._page_keys = SMALL_PAGE_KEYS  # the values may be too large for a whole page
        since_ms = self._failing.setdefault(full, self._read_ms)
        # A stalled process can let a read's deadline pass before the request is sent.
        stalled = isinstance(error, DeadlineExceeded)
        temporary = stalled or (isinstance(error, DynamoError) and error.retryable)
        if not temporary or not self._started or now_ms - since_ms >= self._retry_ms:
            self._error = error
