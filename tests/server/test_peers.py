"""Reconnection to peers and nodes, with real sockets and mostly simulated clocks."""

from __future__ import annotations

import random
import socket
import time
from collections import Counter
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest
import zmq

from dynamo.client.drivers import sockets
from dynamo.client.protocol.engine import Engine
from dynamo.core.base.frames import IDENT_BITS
from dynamo.core.cluster.ring import Member
from dynamo.server.network.peers import RECONNECT_MS, Peers

pytestmark = [pytest.mark.net, pytest.mark.thorough]

GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01NULL" + bytes(48)
GARBLED = b"\x04\x07\x05REAXY\x00"  # in place of READY


def garble_once(garbler: socket.socket) -> None:
    """Send a corrupt handshake to the next connection, and wait until ZeroMQ closes it."""
    connection, _ = garbler.accept()
    with connection:
        connection.sendall(GREETING + GARBLED)
        while connection.recv(4096):
            pass


def open_peers(context: zmq.Context[zmq.Socket[bytes]], port: int, retry_ms: int) -> Peers:
    """Return the send queues of n1, whose only peer, n2, has not responded yet."""

    def connect(address: Any) -> zmq.Socket[bytes]:
        made = context.socket(zmq.PUSH)
        made.setsockopt(zmq.IMMEDIATE, 1)
        made.setsockopt(zmq.RECONNECT_IVL, retry_ms)
        made.connect(f"tcp://{address}")
        return made

    member = {"n2": Member("n2", "127.0.0.1", port - 1, port)}.get
    cluster = SimpleNamespace(
        name="n1",
        membership_version=1,
        peers=lambda: ["n2"],
        member=member,
        has_later_boot=lambda name, boot: False,
    )
    return Peers(cast(Any, cluster), connect, Counter(), 1_000, lambda name: 0)


def test_peer_is_reconnected_after_a_corrupt_handshake() -> None:
    """PC3: ZeroMQ itself never retries."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    with socket.create_server(("127.0.0.1", 0)) as garbler:
        port = garbler.getsockname()[1]
        peers = open_peers(context, port, 20)
        garble_once(garbler)
    peer = context.socket(zmq.PULL)
    peer.bind(f"tcp://127.0.0.1:{port}")
    try:
        peers.maintain(0)
        assert not reached(peers, 0, 0.3)
        peers.maintain(RECONNECT_MS)
        assert reached(peers, RECONNECT_MS, 5.0)
    finally:
        context.destroy(linger=0)


@pytest.mark.invariant("PC4")
@pytest.mark.quick
def test_restarted_peer_is_reconnected_immediately() -> None:
    """PC4: with these settings, ZeroMQ itself would retry only after ten minutes."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    with socket.create_server(("127.0.0.1", 0)) as first:
        port = first.getsockname()[1]
        peers = open_peers(context, port, 600_000)
        first.accept()[0].close()
        peers.is_stale_boot("n2", 4 << IDENT_BITS | 11, 0)
        first.accept()[0].close()  # that boot also caused an immediate reconnect
    peer = context.socket(zmq.PULL)
    peer.bind(f"tcp://127.0.0.1:{port}")
    try:
        assert not reached(peers, 0, 0.2)
        peers._queues["n2"].send(b"meant for the life before", 0)
        assert not peers.is_stale_boot("n2", 5 << IDENT_BITS | 77, 0)
        assert not peers._queues["n2"].backlog.frames
        assert reached(peers, 0, 5.0)
        socket_now = peers._queues["n2"].socket
        assert not peers.is_stale_boot("n2", 6 << IDENT_BITS | 77, 0)
        assert peers._queues["n2"].socket is socket_now, "the same process: its number has risen"
    finally:
        context.destroy(linger=0)


def test_client_reconnects_after_a_corrupt_handshake(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sockets, "RENEW_MS", 300)
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    with socket.create_server(("127.0.0.1", 0)) as garbler:
        address = f"127.0.0.1:{garbler.getsockname()[1]}"
        session = Engine([address], random.Random(1))
        client = sockets.Sockets(session, lambda address, descriptor: None, lambda descriptor: None)
        client._open(address)
        garble_once(garbler)
    node = context.socket(zmq.ROUTER)
    node.bind(f"tcp://{address}")
    turn_until(client, address, lambda: address in client._up)
    client.close()
    context.destroy(linger=0)


def test_client_reconnects_to_a_connected_but_unresponsive_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A proxy or NAT may have lost the far end while keeping this end open."""
    monkeypatch.setattr(sockets, "RENEW_MS", 200)
    monkeypatch.setattr(sockets, "LOOK_MS", 10)
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    node = context.socket(zmq.ROUTER)
    address = f"127.0.0.1:{node.bind_to_random_port('tcp://127.0.0.1')}"
    session = Engine([address], random.Random(1))
    client = sockets.Sockets(session, lambda address, descriptor: None, lambda descriptor: None)
    first = client._open(address)
    session.tick(sockets.now_ms())
    known = session._nodes[address]
    turn_until(client, address, lambda: address in client._up)
    known.silent(sockets.now_ms())
    turn_until(client, address, lambda: client._sockets[address] is not first)
    turn_until(client, address, lambda: address in client._up)
    assert known.avoided, "a connection is no answer"
    client.close()
    context.destroy(linger=0)


def turn_until(client: sockets.Sockets, address: str, done: Callable[[], bool]) -> None:
    until = time.monotonic() + 5
    while not done():
        assert time.monotonic() < until
        client.tick()
        client.arrived(address)
        time.sleep(0.01)


def reached(peers: Peers, now_ms: int, seconds: float) -> bool:
    """Return whether a frame can be sent to n2 within `seconds` of real time."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        queue = peers.queue("n2", now_ms)
        assert queue is not None
        queue.backlog.clear()
        if queue.send(b"frame", now_ms):
            return True
        time.sleep(0.01)
    return False
