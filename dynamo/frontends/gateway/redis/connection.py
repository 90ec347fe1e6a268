"""One connection: its input, the order of its replies, and the limits on its memory.

Many clients write a whole pipeline before they read any reply. The connection therefore keeps
reading while replies wait, up to `OUTPUT_BYTES_MAX`. Others close without reading any reply. Their
complete commands still run, if they can start within the ring's timeout of their arrival.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import sys
import time
from collections import deque
from contextlib import suppress
from typing import cast

from dynamo.client.deadlines import now_ms
from dynamo.frontends.gateway import limits, metrics
from dynamo.frontends.gateway.call import WorkerState
from dynamo.frontends.gateway.redis import refusals, replies
from dynamo.frontends.gateway.redis.calls import Rejection, RingCall
from dynamo.frontends.gateway.redis.output import CHUNK_BYTES, Output
from dynamo.frontends.gateway.redis.parser import (
    InvalidRequest,
    OversizedRequest,
    Parser,
    request_size,
)
from dynamo.frontends.gateway.redis.pipeline import Pipeline, Slot
from dynamo.frontends.gateway.redis.replies import Reply, ReplyError
from dynamo.frontends.gateway.redis.session import Session, Shared

ARRIVALS_MAX = 64

log = logging.getLogger("dynamo.gateway")


class _Arrivals:
    """When the input that has not been parsed yet arrived. If in doubt, a time is too early."""

    def __init__(self) -> None:
        self._chunks: deque[tuple[int, int]] = deque()  # the offset of each, and its time

    def add(self, offset: int) -> None:
        if len(self._chunks) < ARRIVALS_MAX:
            self._chunks.append((offset, now_ms()))

    def time_ms(self, end: int) -> int:
        """Return when the input up to `end` was complete, and forget earlier times."""
        while len(self._chunks) > 1 and self._chunks[1][0] < end:
            self._chunks.popleft()
        return self._chunks[0][1] if self._chunks else 0


class Connection(asyncio.Protocol):
    """Adds itself to `connections` until it is closed and its commands have finished."""

    def __init__(self, worker: WorkerState, shared: Shared, connections: set[Connection]) -> None:
        self._worker = worker
        self._stats = shared.stats
        self._connections = connections
        self._loop = asyncio.get_running_loop()
        self._session = Session(shared)
        self._parser = Parser()
        self._arrivals = _Arrivals()
        self._pipeline = Pipeline(worker.buffered, self._on_reply, self._is_late, self._can_read)
        self._slots: deque[Slot] = deque()
        self._slot_bytes = 0
        self._shared_slots = 0
        self._start_offset = 0  # of the last command, or of the MULTI of its transaction
        self._replied_offset = 0  # the end of the input when the last reply was sent
        self._output = Output()
        self.held_bytes = 0  # its share of the worker's budget
        self._stalled_s = 0
        self._can_write = True
        self._is_scheduled = False
        self._is_starting = False  # whether `_start_commands` is running
        self._is_at_eof = False
        self._is_finishing = False  # it starts no further command
        self._is_lost = False  # the socket is closed, so replies are discarded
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
            self._arrivals.add(self._parser.received)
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
        if self._is_closed:
            self._release()
            return
        if not self._is_finishing and not self._is_at_eof:
            self._read_remaining_input()
        self._is_lost = self._is_at_eof = True
        self._output = Output()
        self._advance()

    def _read_remaining_input(self) -> None:
        """The kernel can still have input that arrived before the connection was reset."""
        if self._transport.get_extra_info("sslcontext") is None:
            with suppress(OSError), self._transport.get_extra_info("socket").dup() as duplicate:
                duplicate.setblocking(False)
                end = self._parser.received + limits.BODY_BYTES_MAX
                while self._parser.received < end and (data := duplicate.recv(CHUNK_BYTES)):
                    self._parser.feed(data)

    def _release(self) -> None:
        """Start no further command. Those that have reached the ring still finish."""
        self._is_closed = True
        self._connections.discard(self)
        self._stats.connected_clients = len(self._connections)
        self._parser, self._output, self._session.transaction = Parser(), Output(), None
        self._slots.clear()
        self._pipeline.resume_reads()
        self._worker.buffered.release(self.held_bytes)
        self.held_bytes = 0

    # --- for the listener -----------------------------------------------------------------------

    def finish(self) -> None:
        """Reply to the commands that have been started, and then close."""
        self._is_finishing = True
        self._advance()

    def abort(self) -> None:
        self._transport.abort()
        self._release()

    def check_progress(self) -> None:
        """Called every second, to close a connection that waits too long for its client."""
        session = self._session
        is_waiting = self._output.size or not self._can_write or self._is_finishing
        is_idle = not self._slots or self._output.size >= limits.OUTPUT_BYTES_MAX
        if is_idle and (is_waiting or not self._parser.is_empty or session.client is None):
            self._stalled_s += 1
            if self._stalled_s > limits.BODY_S_MAX:
                self.abort()
        if session.transaction is not None and session.transaction.is_refused:
            session.transaction.refused_s += 1
            if session.transaction.refused_s > limits.REFUSED_TRANSACTION_S_MAX:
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
        if self._slots or self._output.size:
            self._send_replies()
        self._is_starting = True
        needs_input = self._start_commands()
        self._is_starting = False
        if self._slots and self._slots[0].reply is not None:
            self._send_replies()
            if not needs_input:
                self._schedule()  # other connections run first
        self._pipeline.resume_reads()
        if self._pipeline.reported and self._session.transaction is None:
            self._pipeline.forget_failures(self._parser.offset)
        if needs_input:
            self._arrivals.time_ms(self._parser.received)
        self._is_finishing |= needs_input and self._is_at_eof
        if self._is_finishing and not self._slots and not self._output.size:
            self._close()
        elif not self._is_lost:
            self._control_input(needs_input or self._is_finishing)
        if not self._is_closed:
            self._update_budget()

    def _control_input(self, is_wanted: bool) -> None:
        if is_wanted:
            self._transport.resume_reading()
        elif self._parser.size > CHUNK_BYTES:
            self._transport.pause_reading()

    def _has_room(self) -> bool:
        is_trusted = self._session.client is not None
        if self._output.size >= (limits.OUTPUT_BYTES_MAX if is_trusted else CHUNK_BYTES):
            return False
        return not self._slots or (
            len(self._slots) - self._shared_slots < limits.PIPELINE_MAX
            and len(self._slots) < limits.SHARING_PIPELINE_MAX
            and self._slot_bytes < limits.BODY_BYTES_MAX
            and self._worker.requests.used < limits.PIPELINED_REQUESTS_MAX
        )

    def _can_read(self, slot: Slot) -> bool:
        """Whether there is room for a read's reply. The other replies wait for the first one."""
        return self._is_closed or (
            self._output.size < limits.OUTPUT_BYTES_MAX
            and (self._slot_bytes < limits.BODY_BYTES_MAX or slot is self._slots[0])
        )

    def _start_commands(self) -> bool:
        """Return whether every complete request has been started."""
        session, parser = self._session, self._parser
        while not self._is_finishing and self._has_room():
            is_anonymous, is_queuing = session.client is None, session.transaction is not None
            bytes_max = limits.ANONYMOUS_BYTES_MAX if is_anonymous else limits.BODY_BYTES_MAX
            outcome: Reply | RingCall | Rejection
            try:
                request = parser.next_request(bytes_max)
                if request is None:
                    return True
                outcome = session.execute(request)
                if isinstance(outcome, Rejection) and refusals.is_django_redis_increment(request):
                    self._prevent_fallback(outcome.error)
            except OversizedRequest as error:
                outcome = session.reject_oversized(error)
            except InvalidRequest as error:
                outcome = error
            self._is_finishing |= session.has_quit or isinstance(outcome, InvalidRequest)
            if session.client is not None:
                self._stalled_s = 0
            if not is_queuing:
                self._start_offset = parser.start
            slot = Slot(session.version, self._start_offset, self._arrivals.time_ms(parser.offset))
            self._slots.append(slot)
            if isinstance(outcome, RingCall):
                self._start(slot, outcome)
            elif isinstance(outcome, Rejection):
                self._pipeline.fail(slot, *outcome)
                self._set_reply(slot, outcome.error)
            else:
                self._set_reply(slot, outcome)
        return False

    def _prevent_fallback(self, error: ReplyError) -> None:
        """Use an error that django-redis does not hide, unless the command is in a pipeline.

        redis-py treats NOAUTH as a lost connection, and would send a whole pipeline again.
        """
        parser = self._parser
        if not self._slots and parser.start >= self._replied_offset and parser.is_empty:
            error.code = "NOAUTH"
            self._is_finishing = True  # later commands of a pipeline may still be on their way

    def _start(self, slot: Slot, call: RingCall) -> None:
        requests = self._worker.requests
        if requests.is_exhausted:
            error = ReplyError(requests.exhausted_message, replies.UNAVAILABLE)
            self._pipeline.fail(slot, error, call.keys)
            self._set_reply(slot, error, call)
            return
        requests.take()
        slot.started_s = time.monotonic()
        slot.size = sum(map(request_size, call.requests))
        self._slot_bytes += slot.size
        self._pipeline.submit(slot, call)
        if slot.is_shared:
            self._shared_slots += 1
            requests.release()

    def _is_late(self, slot: Slot, call: RingCall) -> bool:
        """Whether a command must not start, because its client has left and it has waited long."""
        if self._is_closed or not self._is_at_eof:
            return self._is_closed
        return now_ms() - slot.arrived_ms > call.timeout_ms and self._has_client_left()

    def _has_client_left(self) -> bool:
        """A client can end its input and still read. Only sending it a reply shows if it does."""
        self._send_replies()
        if not self._is_lost and not self._transport.is_closing():
            connection = self._transport.get_extra_info("socket")
            if not connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                return False
            self._transport.abort()
        return True

    def _on_reply(self, slot: Slot, call: RingCall, reply: Reply) -> None:
        self._worker.metrics.record_duration(metrics.REDIS, time.monotonic() - slot.started_s)
        if not slot.is_shared:
            self._worker.requests.release()
        if self._is_closed:
            return
        self._set_reply(slot, reply, call)
        if self._is_starting:
            return
        if len(self._slots) == 1 or slot.size > CHUNK_BYTES:
            self._advance()
        else:
            self._schedule()  # small replies that are ready together share a write

    def _set_reply(self, slot: Slot, reply: Reply, call: RingCall | None = None) -> None:
        self._stats.total_commands_processed += 1
        count = self._worker.metrics.count_redis
        if reply is not replies.QUEUED:  # its outcome is known only after EXEC
            count(reply.code if isinstance(reply, ReplyError) else None)
        if isinstance(reply, ReplyError):
            self._stats.errors[reply.code] += 1
        if call is not None and call.is_transaction:
            if isinstance(reply, ReplyError):
                reply = replies.for_each_command(reply, len(call.requests))
            for each in cast("list[Reply]", reply):
                count(each.code if isinstance(each, ReplyError) else None)
        slot.reply = [] if self._is_lost else replies.encode_parts(reply, slot.version)
        size = sum(map(len, slot.reply))
        self._slot_bytes += size - slot.size
        slot.size = size

    def _send_replies(self) -> None:
        slots, output = self._slots, self._output
        while slots and (reply := slots[0].reply) is not None:
            slot = slots.popleft()
            self._replied_offset = self._parser.received
            self._slot_bytes -= slot.size
            self._shared_slots -= slot.is_shared
            if slot.failure is not None:
                self._pipeline.report(slot.failure, self._parser.received + self._unread_bytes())
            reply.reverse()
            while reply and not self._is_lost:
                output.add(reply.pop())  # one part at a time, so that it is not in memory twice
        while output.size and self._can_write and not self._transport.is_closing():
            self._transport.write(output.take())
            if self._session.client is not None:
                self._stalled_s = 0

    def _unread_bytes(self) -> int:
        """The input that waits in the kernel. Its size is unknown with TLS, and on Windows."""
        if self._is_lost or self._transport.get_extra_info("sslcontext") is not None:
            return 0
        with suppress(ImportError, OSError, ValueError):
            import fcntl
            import termios

            count = fcntl.ioctl(
                self._transport.get_extra_info("socket"), termios.FIONREAD, bytes(4)
            )
            return int.from_bytes(count, sys.byteorder)
        return 0

    def _close(self) -> None:
        """With unread input, closing would reset the connection, which can discard replies."""
        if self._is_lost:
            self._release()
        elif self._is_at_eof or self._parser.is_empty or not self._transport.can_write_eof():
            self._is_closed = True
            self._transport.close()
        else:
            self._transport.resume_reading()  # until the client closes its side
            with suppress(OSError):
                self._transport.write_eof()

    def _update_budget(self) -> None:
        """Account for this connection's memory. Beyond the budget, close the largest one."""
        budget = self._worker.buffered
        held_bytes = self._parser.size + self._slot_bytes + self._output.size
        if self._session.transaction is not None:
            held_bytes += self._session.transaction.size
        budget.used += held_bytes - self.held_bytes
        self.held_bytes = held_bytes
        if held_bytes > CHUNK_BYTES and budget.is_exhausted:
            largest = max(self._connections, key=lambda connection: connection.held_bytes)
            log.warning("closing a Redis connection: %s", budget.exhausted_message)
            largest.abort()
