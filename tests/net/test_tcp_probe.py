"""Diagnosing an unresponsive node by connecting to it."""

import errno
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest
import zmq

from dynamo.admin.transport import AdminTransport
from dynamo.net.addresses import Address
from dynamo.net.key_files import ClientKey, KeyPair
from dynamo.net.tcp_probe import NO_RESPONSE, OPEN, REFUSED, REJECTED, probe_ports

pytestmark = pytest.mark.thorough


@contextmanager
def listening(backlog: int) -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0), backlog=backlog) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


def test_a_connection_attempt_distinguishes_open_refused_and_silent() -> None:
    with ExitStack() as opened:
        there = opened.enter_context(listening(5))
        full = opened.enter_context(listening(0))  # drops further connections, like a firewall
        with listening(1) as gone:
            pass
        host, _, port = full.partition(":")
        for _ in range(3):
            filler = opened.enter_context(socket.socket())
            filler.setblocking(False)
            assert filler.connect_ex((host, int(port))) in (0, errno.EINPROGRESS)
        began = time.monotonic()
        results = probe_ports({"a": there, "b": gone, "c": full}, 0.2)
        assert time.monotonic() - began < 2
    assert results == {"a": OPEN, "b": REFUSED, "c": NO_RESPONSE}


def test_a_node_with_another_secret_is_distinguished_from_a_hung_one() -> None:
    ours, theirs, client = (KeyPair(*(x.decode() for x in zmq.curve_keypair())) for _ in range(3))
    with ExitStack() as opened:
        context = opened.enter_context(zmq.Context())
        host, _, port = opened.enter_context(listening(5)).partition(":")
        nodes = {"hung": Address(host, int(port))}
        for name, pair in {"same": ours, "other": theirs, "none": None}.items():
            server = opened.enter_context(context.socket(zmq.ROUTER))
            if pair is not None:
                server.curve_server, server.curve_secretkey = True, pair.secret.encode()
            nodes[name] = Address(host, server.bind_to_random_port(f"tcp://{host}"))
        results = AdminTransport(ClientKey("admin", client, ours.public)).probe(nodes, 2)
    assert results == {"hung": OPEN, "same": OPEN, "other": REJECTED, "none": REJECTED}
