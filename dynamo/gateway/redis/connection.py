"""One connection: its pipeline of commands, and the limits on its memory.

Commands run concurrently unless they have a key in common, and their replies are sent in order. The
replies are therefore those of running the commands one at a time. Node.js clients need this,
because they send all of an application's commands over one connection.

Many clients write a whole pipeline before they read any reply. The connection therefore keeps
reading while replies wait, up to `OUTPUT_BYTES_MAX`.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import cast

from dynamo.client.errors import DynamoError
from dynamo.gateway import limits, metrics
from dynamo.gateway.call import WorkerState
from dynamo.gateway.redis import replies
from dynamo.gateway.redis.parser import InvalidRequest, Parser
from dynamo.gateway.redis.replies import Reply, ReplyError
from dynamo.gateway.redis.session import RingCall, Session, Shared

CHUNK_BYTES = 128 << 10  # per write. A connection can always hold this much

log = logging.getLogger("dynamo.gateway")


class _Slot:
    """A command's place in the order of replies. `size` is that of its request, then its reply."""

    __slots__ = ("keys", "reply", "size", "task", "version")

    def __init__(self, version: int) -> None:
        self.version = version
        self.size = 0
        self.keys: Sequence[bytes | None] = ()  # None stands for the whole database
        self.task: asyncio.Task[bool] | None = None
        self.reply: bytes | None = None


class Connection(asyncio.Protocol):
    """Adds itself to `connections` while it is open."""

    def __init__(self, worker: WorkerState, shared: Shared, connections: set[Connection]) -> None:
        self._worker = worker
        self._stats = shared.stats
        self._connections = connections
        self._loop = asyncio.get_running_loop()
        self._session = Session(shared)
        self._parser = Parser()
        self._slots: deque[_Slot] = deque()
        self._slot_bytes = 0
        self._last: dict[bytes | None, _Slot] = {}  # the last unfinished command on each key
        self._output = bytearray()  # replies that the transport has no room for yet
        self.held_bytes = 0  # its share of the worker's budget
        self._stalled_s = 0
        self._can_write = True
        self._is_scheduled = False
        self._is_at_eof = False
        self._is_finishing = False  # it starts no further command
        self._is_closed = False

    # --- asyncio's callbacks --------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._stats.total_connections_received += 1
        if len(self._connections) >= limits.CONNECTIONS_MAX or self._worker.stopping.is_set():
            self._stats.rejected_connections += 1
            self._worker.metrics.count_redis(replies.UNAVAILABLE)
            self._transport.write(b"-ERR max number of clients reached\r\n")
            self._is_closed = True
            self._transport.close()
            return
        self._connections.add(self)
        self._stats.connected_clients = len(self._connections)
        with suppress(OSError):  # idle connections have no timeout
            transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)

    def data_received(self, data: bytes) -> None:
        if not (self._is_finishing and not self._parser.is_empty):
            self._parser.feed(data)
            self._advance()

    def eof_received(self) -> bool:
        self._is_at_eof = True
        self._advance()
        return self._transport.can_write_eof()  # TLS has no half-closed connections

    def pause_writing(self) -> None:
        self._can_write = False

    def resume_writing(self) -> None:
        self._can_write = True
        self._schedule()

    def connection_lost(self, exc: Exception | None) -> None:
        """Commands that have reached the ring still finish."""
        self._is_closed = True
        self._connections.discard(self)
        self._stats.connected_clients = len(self._connections)
        self._parser, self._output = Parser(), bytearray()
        for slot in self._slots:
            slot.reply = None
        self._worker.buffered.release(self.held_bytes)
        self.held_bytes = 0

    # --- for the listener -----------------------------------------------------------------------

    def finish(self) -> None:
        """Reply to the commands that have been started, and then close."""
        self._is_finishing = True
        self._advance()

    def abort(self) -> None:
        self._transport.abort()
        self.connection_lost(None)

    def check_progress(self) -> None:
        """Called every second, to close a connection that waits too long for its client."""
        session = self._session
        is_waiting = self._output or not self._can_write or self._is_finishing
        if not self._slots and (is_waiting or not self._parser.is_empty or session.client is None):
            self._stalled_s += 1
            if self._stalled_s > limits.BODY_S_MAX:
                self.abort()
        if session.transaction_age_s is not None:
            session.transaction_age_s += 1
            if session.transaction_age_s > limits.REFUSED_TRANSACTION_S_MAX:
                self.finish()  # otherwise a pool could reuse the connection in that state

    # --- the pipeline ---------------------------------------------------------------------------

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._advance)

    def _advance(self) -> None:
        """Send the replies that are ready, and start the commands for which there is room."""
        self._is_scheduled = False
        if self._is_closed:
            return
        self._send_replies()
        needs_input = self._start_commands()
        if self._slots and self._slots[0].reply is not None:
            self._send_replies()
            if not needs_input:
                self._schedule()  # other connections run first
        self._is_finishing |= needs_input and self._is_at_eof
        if self._is_finishing and not self._slots and not self._output:
            self._close()
        elif needs_input or self._is_finishing:
            self._transport.resume_reading()
        elif self._parser.size > CHUNK_BYTES:
            self._transport.pause_reading()
        self._update_budget()

    def _has_room(self) -> bool:
        is_trusted = self._session.client is not None
        if len(self._output) >= (limits.OUTPUT_BYTES_MAX if is_trusted else CHUNK_BYTES):
            return False
        return not self._slots or (
            len(self._slots) < limits.PIPELINE_MAX
            and self._slot_bytes < limits.BODY_BYTES_MAX
            and self._worker.requests.used < limits.PIPELINED_REQUESTS_MAX
        )

    def _start_commands(self) -> bool:
        """Return whether every complete request has been started."""
        session = self._session
        while not self._is_finishing and self._has_room():
            is_anonymous = session.client is None
            bytes_max = limits.ANONYMOUS_BYTES_MAX if is_anonymous else limits.BODY_BYTES_MAX
            outcome: Reply | RingCall
            try:
                request = self._parser.next_request(bytes_max)
                if request is None:
                    return True
                outcome = session.execute(request)
            except ReplyError as error:
                request, outcome = [], error
            self._is_finishing = session.has_quit or isinstance(outcome, InvalidRequest)
            if session.client is not None:
                self._stalled_s = 0
            self._slots.append(slot := _Slot(session.version))
            if not isinstance(outcome, RingCall):
                self._set_reply(slot, outcome)
            elif self._worker.requests.is_exhausted:
                text = self._worker.requests.exhausted_message
                self._set_reply(slot, ReplyError(text, replies.UNAVAILABLE))
            else:
                self._start(slot, outcome, request)
        return False

    def _start(self, slot: _Slot, call: RingCall, request: list[bytes]) -> None:
        """Run a command after the earlier ones on its keys."""
        self._worker.requests.take()
        slot.size = sum(map(len, request))
        self._slot_bytes += slot.size
        last = self._last
        if call.command.keys is None:
            slot.keys, earlier = [None], {*last.values()}
        else:
            slot.keys = request[call.command.keys]
            earlier = {last[key] for key in (None, *slot.keys) if key in last}
        last.update(dict.fromkeys(slot.keys, slot))
        tasks = [other.task for other in earlier if other.task is not None]
        slot.task = self._loop.create_task(self._run(slot, call, request, tasks))

    async def _run(
        self, slot: _Slot, call: RingCall, request: list[bytes], earlier: list[asyncio.Task[bool]]
    ) -> bool:
        """Return whether the ring has responded.

        If it has not, the commands that wait for this one fail at once. Otherwise each would get a
        new timeout, and could overwrite a newer value long after its client has given up.
        """
        reply: Reply
        started_s = time.monotonic()
        try:
            if earlier and (not all([await task for task in earlier]) or self._is_closed):
                text = "this command was not run, because an earlier one in its pipeline failed"
                raise ReplyError(text, replies.UNAVAILABLE)
            reply = await call.command.run(call.database, *request[1:])
        except ReplyError as error:
            reply = error
        except DynamoError as error:
            reply = replies.from_client_error(error)
        except Exception:
            log.exception("the Redis command %r failed", request[0])
            reply = ReplyError("internal error: see the gateway's log", replies.MAYBE_APPLIED)
        finally:
            self._worker.requests.release()
            self._worker.metrics.record_duration(metrics.REDIS, time.monotonic() - started_s)
        for key in slot.keys:
            if self._last.get(key) is slot:
                del self._last[key]
        if not self._is_closed:
            self._set_reply(slot, reply)
            if len(self._slots) == 1 or slot.size > CHUNK_BYTES:
                self._advance()
            else:
                self._schedule()  # small replies that are ready together share a write
        return not isinstance(reply, ReplyError) or reply.code not in replies.RING_FAILURES

    def _set_reply(self, slot: _Slot, reply: Reply) -> None:
        self._stats.total_commands_processed += 1
        self._worker.metrics.count_redis(reply.code if isinstance(reply, ReplyError) else None)
        if isinstance(reply, ReplyError):
            self._stats.errors[reply.code] += 1
        slot.reply = replies.encode(reply, slot.version)
        self._slot_bytes += len(slot.reply) - slot.size
        slot.size = len(slot.reply)

    def _send_replies(self) -> None:
        slots, output = self._slots, self._output
        while slots and (reply := slots[0].reply) is not None:
            self._slot_bytes -= slots.popleft().size
            output += reply
        while output and self._can_write and not self._transport.is_closing():
            self._transport.write(output[:CHUNK_BYTES])
            del output[:CHUNK_BYTES]
            if self._session.client is not None:
                self._stalled_s = 0

    def _close(self) -> None:
        """With unread input, closing would reset the connection, which can discard replies."""
        if self._is_at_eof or self._parser.is_empty or not self._transport.can_write_eof():
            self._is_closed = True
            self._transport.close()
        else:
            self._transport.resume_reading()  # until the client closes its side
            with suppress(OSError):
                self._transport.write_eof()

    def _update_budget(self) -> None:
        """Account for this connection's memory. Beyond the budget, close the largest one."""
        budget = self._worker.buffered
        held_bytes = self._parser.size + self._slot_bytes + len(self._output)
        budget.used += held_bytes - self.held_bytes
        self.held_bytes = held_bytes
        if held_bytes > CHUNK_BYTES and budget.is_exhausted:
            largest = max(self._connections, key=lambda connection: connection.held_bytes)
            log.warning("closing a Redis connection: %s", budget.exhausted_message)
            largest.abort()
