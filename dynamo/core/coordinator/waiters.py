"""The bounded table of WAIT requests, and the recent changes that they ask about.

A *topic* is a watched key or group. It exists in memory from the first WAIT until `LINGER_MS` after
the last, and numbers its writes. A client sends the position that it last received:

    unknown or too old   the response is immediate and sets `reset`: the client rereads everything
    behind               the response is immediate and lists the keys written since
    current              the request is held until the next write, or for `hold_ms`

Responses carry no values, and the table never reads the store. Losing it costs each watcher a read.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from itertools import takewhile
from typing import NamedTuple

from dynamo.core.base import groups
from dynamo.core.base import messages as m

WAITERS_MAX = 20_000  # held requests, and also topics
TOPIC_KEYS_MAX = 1_000  # changed keys remembered per topic
KEYS_MAX = 100_000  # the same for all topics together, beyond one key each
HOLD_MS_MAX = 10_000
LINGER_MS = 30_000
TICK_MS = 250  # holds end on multiples of this, so that idle watchers share steps and frames


class Waiter(NamedTuple):
    """A held request."""

    request: m.Wait
    due_ms: int


class Topic:
    """The recent writes to one key or group, and the requests that wait for the next."""

    __slots__ = ("changes", "epoch", "oldest", "position", "used_ms", "waiters")

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch
        self.position = 0  # the number of writes so far
        self.oldest = 0  # `changes` is complete after this position
        self.changes: OrderedDict[bytes, int] = OrderedDict()  # key -> position, oldest first
        self.waiters: dict[tuple[bytes, int], Waiter] = {}  # by client and watcher id
        self.used_ms = 0

    def since(self, position: int) -> list[bytes]:
        """The keys written after `position`, oldest first."""
        changes = self.changes
        return list(takewhile(lambda key: changes[key] > position, reversed(changes)))[::-1]


class Waiters:
    """All topics of one node. `send` receives each response with its client."""

    def __init__(self, first_id: int, send: Callable[[bytes, m.WaitOk], None]) -> None:
        """`first_id` must differ between nodes and restarts, so that epochs are never confused."""
        self.topics: OrderedDict[bytes, Topic] = OrderedDict()  # least recently used first
        self.held = 0
        self.due_ms: int | None = None  # when `expire` must run next
        self._id = first_id
        self._send = send
        self._keys = 0
        self._ticks: dict[int, dict[tuple[Topic, bytes, int], None]] = {}

    def wait(self, client: bytes, request: m.Wait, now_ms: int) -> bool:
        """Respond to a request or hold it. Returns False if the table is full."""
        topic = self.topics.get(request.key) or self._open(request.key)
        if topic is None:
            return False
        topic.used_ms = now_ms
        self.topics.move_to_end(request.key)
        self._schedule(now_ms + LINGER_MS)
        if (client, request.watcher) in topic.waiters:
            if topic.waiters[client, request.watcher].request.req >= request.req:
                return True  # a duplicated or reordered frame
            self._take(topic, client, request.watcher)  # the client has abandoned that request
        if self.held >= WAITERS_MAX:
            return False
        current = (request.epoch, request.position) == (topic.epoch, topic.position)
        if not current or request.hold_ms <= 0:
            self._respond(topic, client, request)
            return True
        due_ms = self._schedule(now_ms + min(request.hold_ms, HOLD_MS_MAX))
        topic.waiters[client, request.watcher] = Waiter(request, due_ms)
        self._ticks.setdefault(due_ms, {})[topic, client, request.watcher] = None
        self.held += 1
        return True

    def written(self, keys: list[bytes]) -> None:
        """Record writes to these full keys, and respond to the requests that wait for them."""
        changed: dict[Topic, None] = {}
        for key in keys:
            for name in (key, groups.prefix_of(key)) if groups.is_grouped(key) else (key,):
                if (topic := self.topics.get(name)) is not None:
                    self._record(topic, key)
                    changed[topic] = None
        for topic in changed:
            self._release(topic)

    def drop(self, name: bytes) -> None:
        """Forget a topic. Its watchers subscribe again and reread it."""
        topic = self.topics.pop(name)
        self._keys -= len(topic.changes)
        topic.epoch = 0
        self._release(topic)

    def expire(self, now_ms: int) -> None:
        """Respond to requests whose hold has ended, and forget unused topics."""
        if self.due_ms is None or now_ms < self.due_ms:
            return
        for due_ms in [due_ms for due_ms in self._ticks if due_ms <= now_ms]:
            for topic, client, watcher in list(self._ticks[due_ms]):
                self._respond(topic, client, self._take(topic, client, watcher))
        self.due_ms = min(self._ticks, default=None)
        while self.topics:
            name, topic = next(iter(self.topics.items()))
            if now_ms < topic.used_ms + LINGER_MS:
                self._schedule(topic.used_ms + LINGER_MS)
                break
            self.drop(name)

    def _open(self, name: bytes) -> Topic | None:
        if len(self.topics) >= WAITERS_MAX:
            oldest = next(iter(self.topics))
            if self.topics[oldest].waiters:
                return None
            self.drop(oldest)
        self._id += 1
        topic = self.topics[name] = Topic(self._id)
        return topic

    def _schedule(self, at_ms: int) -> int:
        due_ms = at_ms + -at_ms % TICK_MS
        if self.due_ms is None or due_ms < self.due_ms:
            self.due_ms = due_ms
        return due_ms

    def _record(self, topic: Topic, key: bytes) -> None:
        changes = topic.changes
        if changes.pop(key, None) is None:
            if changes and (len(changes) >= TOPIC_KEYS_MAX or self._keys >= KEYS_MAX):
                _, topic.oldest = changes.popitem(last=False)
            else:
                self._keys += 1
        topic.position += 1
        changes[key] = topic.position

    def _release(self, topic: Topic) -> None:
        for client, watcher in list(topic.waiters):
            self._respond(topic, client, self._take(topic, client, watcher))

    def _take(self, topic: Topic, client: bytes, watcher: int) -> m.Wait:
        waiter = topic.waiters.pop((client, watcher))
        tick = self._ticks[waiter.due_ms]
        del tick[topic, client, watcher]
        if not tick:
            del self._ticks[waiter.due_ms]
        self.held -= 1
        return waiter.request

    def _respond(self, topic: Topic, client: bytes, request: m.Wait) -> None:
        if request.epoch == topic.epoch and topic.oldest <= request.position <= topic.position:
            watcher, reset, keys = request.watcher, 0, topic.since(request.position)
        else:
            self._id += 1
            watcher, reset, keys = self._id, 1, []
        response = m.WaitOk(
            req=request.req,
            watcher=watcher,
            epoch=topic.epoch,
            position=topic.position,
            reset=reset,
            keys=keys,
        )
        self._send(client, response)
