"""Runs one connection's commands on keys, with the replies of running them one at a time.

Commands on different keys run concurrently. Those on one key run in order, in *groups*: consecutive
reads share one get, and consecutive increments share one write. Node.js clients need both, because
they send all of an application's commands over one connection.

If a command is refused or the ring fails it, the commands on its keys that the client has sent
without seeing that error are not run. Otherwise an `INCR` could create a counter without the expiry
of the `SET` before it, or a `SET` could overwrite a newer value long after its client has given up.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field

from dynamo.client.errors import DynamoError
from dynamo.frontends.gateway.limits import Budget
from dynamo.frontends.gateway.redis import arguments, replies
from dynamo.frontends.gateway.redis.calls import RingCall, ScopedKey, Sharing
from dynamo.frontends.gateway.redis.memory import Reservation
from dynamo.frontends.gateway.redis.replies import Reply, ReplyError
from dynamo.frontends.gateway.redis.stores import SharedRead

log = logging.getLogger("dynamo.gateway")


@dataclass(slots=True, eq=False)
class Failure:
    """A command that was refused or has failed. Offsets count the bytes of a connection's input."""

    code: str  # for the commands that are not run
    offset: int  # of the command
    keys: list[ScopedKey] = field(default_factory=list)
    until: float = math.inf  # the end of the input at the time when its error was sent

    def error(self) -> ReplyError:
        text = "this command was not run, because an earlier one in its pipeline failed"
        return ReplyError(text, self.code)


@dataclass(slots=True, eq=False)
class Slot:
    """A command's place in the order of replies. `size` is that of its request, then its reply."""

    version: int
    offset: int
    arrived_ms: int
    started_s: float = 0
    size: int = 0
    reply: list[bytes] | None = None
    is_shared: bool = False  # whether it has joined the group of an earlier command
    failure: Failure | None = None  # if this command is its cause


# Its result is the failure that affects later commands.
_Progress = asyncio.Future[Failure | None]


@dataclass(slots=True, eq=False)
class _Group:
    """Commands that run together. Only a group that waits for earlier ones has `started`."""

    first: RingCall
    members: list[tuple[Slot, RingCall]]
    is_open: bool = True  # whether it has not started yet
    started: _Progress | None = None
    finished: _Progress = field(init=False)  # its task

    def accepts(self, call: RingCall) -> bool:
        return (
            self.is_open
            and call.sharing is self.first.sharing is not Sharing.NONE
            and call.database is self.first.database
            and call.keys == self.first.keys
        )

    def overlaps(self, call: RingCall) -> bool:
        """Whether both are reads that cannot share a get."""
        both = (call, self.first)
        is_shared = all(each.sharing is Sharing.GET for each in both)
        return not is_shared and all(not each.writes and None not in each.keys for each in both)


class Pipeline:
    """`on_reply` receives each command's result. `is_late` can prevent a command from starting.

    While `can_read` is false, a group of reads pauses. `resume_reads` makes it ask again.
    """

    def __init__(
        self,
        memory: Budget,
        on_reply: Callable[[Slot, RingCall, Reply], None],
        is_late: Callable[[Slot, RingCall], bool],
        can_read: Callable[[Slot], bool],
    ) -> None:
        self._memory = memory
        self._on_reply = on_reply
        self._is_late = is_late
        self._can_read = can_read
        self._resumed = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._last: dict[ScopedKey, _Group] = {}  # the last unfinished group on each key
        self._failures: dict[ScopedKey, Failure] = {}
        self.reported: deque[Failure] = deque()  # those that `forget_failures` has yet to forget
        self._offset = 0  # the failures that end here or earlier have been forgotten

    # --- failures -------------------------------------------------------------------------------

    def fail(self, slot: Slot, error: ReplyError, keys: Iterable[ScopedKey]) -> None:
        """Record a command's error. Those that Redis has too do not affect other commands."""
        if error.code in replies.RING_FAILURES:
            slot.failure = Failure(replies.UNAVAILABLE, slot.offset)
        elif error.is_refusal:
            slot.failure = Failure(replies.UNSUPPORTED, slot.offset)
        else:
            return
        self._extend(slot.failure, keys)

    def report(self, failure: Failure, received: int) -> None:
        """Note that an error is being sent, when the input has `received` bytes."""
        failure.until = received
        self.reported.append(failure)

    def forget_failures(self, offset: int) -> None:
        """Forget the failures whose errors were sent before the input reached `offset`."""
        self._offset = offset
        while self.reported and self.reported[0].until <= offset:
            failure = self.reported.popleft()
            for key in failure.keys:
                if self._failures.get(key) is failure:
                    del self._failures[key]

    def _extend(self, failure: Failure, keys: Iterable[ScopedKey]) -> None:
        if failure.until <= self._offset:
            return
        for key in keys:
            if key not in self._failures or self._failures[key].offset < failure.offset:
                self._failures[key] = failure
                failure.keys.append(key)

    # --- running commands -----------------------------------------------------------------------

    def submit(self, slot: Slot, call: RingCall) -> None:
        """Run a command after the earlier ones on its keys."""
        if self.reported:
            self.forget_failures(slot.offset)
        if self._failures and (failure := _latest(map(self._failures.get, (None, *call.keys)))):
            self._skip(slot, call, failure)
            return
        last = self._last
        earlier: Collection[_Group] = ()
        if None in call.keys:
            earlier = {*last.values()}
        elif None in last or not last.keys().isdisjoint(call.keys):
            earlier = {last[key] for key in (None, *call.keys) if key in last}
        if len(earlier) == 1 and (group := next(iter(earlier))).accepts(call):
            group.members.append((slot, call))
            slot.is_shared = True
            return
        group = _Group(call, [(slot, call)])
        for key in call.keys:
            last[key] = group
        if earlier:
            group.started = self._loop.create_future()
            # Tasks start in order, so a group without `started` has started before this one.
            before = [x.started if x.overlaps(call) else x.finished for x in earlier]
            run = self._run(group, [*filter(None, before)], [x.finished for x in earlier])
        else:
            run = self._run(group)
        group.finished = self._loop.create_task(run)

    def resume_reads(self) -> None:
        self._resumed.set()

    async def _run(
        self,
        group: _Group,
        before_start: Sequence[_Progress] = (),
        before_end: Sequence[_Progress] = (),
    ) -> Failure | None:
        failure = None
        if group.started is not None:
            failure = _latest([await future for future in before_start])
            group.started.set_result(failure)
        group.is_open = False
        is_shared = len(group.members) > 1
        is_read = is_shared and group.first.sharing is Sharing.GET
        read = SharedRead(group.first.database) if is_read else None
        updates = []
        for slot, call in group.members:
            while read is not None and not self._can_read(slot):
                self._resumed.clear()
                await self._resumed.wait()
            if failure is not None and failure.until <= slot.offset:
                failure = None
            if failure is None and self._is_late(slot, call):
                failure = Failure(replies.UNAVAILABLE, slot.offset)
            if failure is not None:
                self._skip(slot, call, failure)
            elif is_shared and call.sharing is Sharing.WRITE:
                updates.append(self._run_command(slot, call))
            else:
                failure = await self._run_command(slot, call, read)
        if updates:
            failure = _latest([failure, *await asyncio.gather(*updates)])  # they start in order
        for future in before_end:
            failure = _latest([failure, await future])
        for key in group.first.keys:
            if self._last.get(key) is group:
                del self._last[key]
        return failure

    def _skip(self, slot: Slot, call: RingCall, failure: Failure) -> None:
        if call.writes and None not in call.keys:
            self._extend(failure, call.keys)
        self._on_reply(slot, call, failure.error())

    async def _run_command(
        self, slot: Slot, call: RingCall, read: SharedRead | None = None
    ) -> Failure | None:
        reply: Reply
        try:
            if call.writes and call.sharing is Sharing.NONE:
                await arguments.check_sizes(call)
            run = call.run(read or call.database, *call.arguments)
            reply = await (self._with_reservation(run) if call.reserves_memory else run)
        except ReplyError as error:
            reply = error.with_traceback(None)  # its frames hold the values that were read
        except DynamoError as error:
            reply = replies.from_client_error(error.with_traceback(None))
        except Exception:
            log.exception("the Redis command %r failed", call.requests[0][0])
            reply = ReplyError("internal error: see the gateway's log", replies.MAYBE_APPLIED)
        if isinstance(reply, ReplyError) and (call.writes or not reply.is_refusal):
            self.fail(slot, reply, call.keys)
        self._on_reply(slot, call, reply)
        return slot.failure

    async def _with_reservation(self, run: Awaitable[Reply]) -> Reply:
        with Reservation(self._memory):
            return await run


def _latest(failures: Iterable[Failure | None]) -> Failure | None:
    return max(filter(None, failures), key=lambda failure: failure.offset, default=None)
