"""Fake nodes for client tests.

`ring_is` and the other builders construct responses directly. `SocketFakeRing` is a thread with one
ROUTER socket per node; it stores values in a dict and records each frame that it receives.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from types import TracebackType
from typing import Any

import zmq

from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.base.messages import Message

TAG = b"fakering"
HOLD: Any = object()  # defers a response until `SocketFakeRing.release` is called


def ring_is(
    req: int,
    members: list[tuple[str, str, int]],
    *,
    version: int = 1,
    n: int = 3,
    partitions: int = 8,
    owners: list[list[int]] | None = None,
    limits: tuple[int, int, int] = (1024, 4 << 20, 10_000),
) -> Message:
    """Build a RING_IS response.

    `owners[arc]` lists a partition's replicas as indexes into `members`. By default, every
    partition is assigned to the first `n` members.
    """
    n = min(n, len(members))
    table = owners or [list(range(n))] * partitions
    packed = b"".join(
        bytes([len(partition)]) + b"".join(place.to_bytes(2, "big") for place in partition)
        for partition in table
    )
    listed = [list(member) for member in members]
    ring = m.RingIs(req, "fake", version, n, partitions, 2, 2, listed, packed, list(limits))
    ring.older = []
    return ring


def failed(
    req: int,
    code: int,
    text: str = "because",
    *,
    required: int = 2,
    received: int = 1,
    acked: tuple[str, ...] = (),
    silent: tuple[str, ...] = (),
    maybe: int = 0,
    retry_after_ms: int = 0,
) -> Message:
    """Build a FAILED response."""
    numbers = (required, received, list(acked), list(silent), maybe, retry_after_ms)
    return m.Failed(req, code, text, *numbers)


class SocketFakeRing:
    """Nodes n1..nk on loopback, served by one thread.

    The optional `answer(node, message)` callback overrides the default response. It returns a
    response, None to send nothing, HOLD to send the default response when `release` is called, or
    NotImplemented to send it immediately. The default is a plain store in which every put replaces
    the previous value.
    """

    def __init__(self, nodes: int = 3, answer: Callable[[str, Message], Any] | None = None) -> None:
        self.answer = answer
        self.frames: list[tuple[str, list[Message]]] = []  # excludes RING requests
        self.values: dict[bytes, tuple[int, bytes]] = {}
        self.clients: set[str] = set()  # the session name of every client seen so far
        self._context = zmq.Context()
        self._sockets: dict[str, zmq.Socket[bytes]] = {}
        self.members: list[tuple[str, str, int]] = []
        for i in range(1, nodes + 1):
            socket = self._context.socket(zmq.ROUTER)
            socket.setsockopt(zmq.LINGER, 0)
            port = socket.bind_to_random_port("tcp://127.0.0.1")
            self._sockets[f"n{i}"] = socket
            self.members.append((f"n{i}", "127.0.0.1", port))
        self._held: list[tuple[str, bytes, Message]] = []
        self._release = False
        self._kill: list[str] = []
        self._stopping = False
        self._changed = threading.Event()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    @property
    def url(self) -> str:
        return "dynamo://" + ",".join(f"{host}:{port}" for _, host, port in self.members)

    def url_of(self, name: str) -> str:
        return next(f"dynamo://{host}:{port}" for n, host, port in self.members if n == name)

    def kill(self, name: str) -> None:
        """Close a node's port, and wait until it is closed."""
        self._changed.clear()
        self._kill.append(name)
        assert self._changed.wait(5)

    def release(self) -> None:
        """Send the responses that were deferred with HOLD."""
        self._release = True

    def __enter__(self) -> SocketFakeRing:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._stopping = True
        self._thread.join(5)
        assert not self._thread.is_alive()

    def _serve(self) -> None:
        poller = zmq.Poller()
        for socket in self._sockets.values():
            poller.register(socket, zmq.POLLIN)
        while not self._stopping:
            ready = dict(poller.poll(5))
            for name, socket in list(self._sockets.items()):
                if socket in ready:
                    self._drain(name, socket)
            if self._release:
                self._release = False
                held, self._held = self._held, []
                for name, client, message in held:
                    self._send(name, client, [self._default(name, message)])
            while self._kill:
                socket = self._sockets.pop(self._kill.pop())
                poller.unregister(socket)
                socket.close(0)
                self._changed.set()
        for socket in self._sockets.values():
            socket.close(0)
        self._context.term()

    def _drain(self, name: str, socket: zmq.Socket[bytes]) -> None:
        while socket.getsockopt(zmq.EVENTS) & zmq.POLLIN:
            client, frame = socket.recv_multipart()
            sender, _, _, messages = frames.decode_frame(frame, b"", m.FROM_CLIENT)
            self.clients.add(sender)
            asked = [message for message in messages if not isinstance(message, m.Ring)]
            if asked:
                self.frames.append((name, asked))
            answers = []
            for message in messages:
                given = NotImplemented if self.answer is None else self.answer(name, message)
                if given is HOLD:
                    self._held.append((name, client, message))
                elif given is NotImplemented:
                    answers.append(self._default(name, message))
                elif given is not None:
                    answers.append(given)
            if answers:
                self._send(name, client, answers)

    def _send(self, name: str, client: bytes, answers: list[Message]) -> None:
        self._sockets[name].send_multipart([client, frames.encode_frame(TAG, name, 1, 0, answers)])

    def _default(self, name: str, message: Message) -> Message:
        if isinstance(message, m.Ring):
            return ring_is(message.req, self.members)
        if isinstance(message, m.Put):
            stamp = self.values.get(message.key, (0, b""))[0] + 1
            self.values[message.key] = (stamp, b"" if message.flags & m.DELETE else message.value)
            return m.PutOk(message.req, b"ctx%d" % stamp, [], [name], [], b"")
        if isinstance(message, m.Get):
            stamp, value = self.values.get(message.key, (0, b""))
            values = [[stamp, value]] if value else []
            context = b"ctx%d" % stamp
            if not message.flags & m.DIRECT:
                return m.GetOk(message.req, context, values, [name], expiry_origin=0)
            if message.flags & m.BRIEF:
                context, values = b"", []
            return m.GetOk(
                message.req, context, values, [name], 1 << 10 | 2, b"%d" % stamp, expiry_origin=0
            )
        raise AssertionError(f"unexpected {type(message).__name__} from the client")


def silent(name: str, message: Message) -> Any:
    """An `answer` callback that responds to RING requests and ignores all others."""
    return NotImplemented if isinstance(message, m.Ring) else None
