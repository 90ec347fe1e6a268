"""Listening ports stop accepting when file descriptors run low, but keep existing connections."""

from __future__ import annotations

import resource
import socket
import sys
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest

import dynamo
from dynamo.server.network import connection_limit
from dynamo.server.network.connection_limit import (
    CLIENTS_SHARE,
    ConnectionLimit,
    ListeningPort,
    listener_of,
)

pytestmark = [
    pytest.mark.net,
    pytest.mark.skipif(sys.platform != "linux", reason="other kernels have no such filter"),
    pytest.mark.thorough,
]


def can_connect(port: int, patience_s: float = 0.2) -> bool:
    with socket.socket() as asking:
        asking.settimeout(patience_s)
        return asking.connect_ex(("127.0.0.1", port)) == 0


def test_shut_port_keeps_connections_and_accepts_none_until_reopened() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        listener = listener_of(port)
        assert listener is not None
        listening = ListeningPort("client", listener, 0.5)
        with socket.create_connection(("127.0.0.1", port)) as early:
            inside, _ = server.accept()
            listening.set_blocked(True)
            assert not can_connect(port)
            early.sendall(b"still here")
            assert inside.recv(100) == b"still here"
            inside.close()
        listening.set_blocked(False)
        assert can_connect(port, 10)
        listening.close()


def test_client_port_shuts_before_the_peer_port(monkeypatch: pytest.MonkeyPatch) -> None:
    stats: Counter[str] = Counter()
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("", 0)) as two:
        clients, peers = (server.getsockname()[1] for server in (one, two))
        limiter = ConnectionLimit(stats)
        limiter.add("client", clients, 0.5)
        limiter.add("peer", peers, 0.75)
        monkeypatch.setattr(connection_limit, "descriptor_limit", lambda: 100)
        monkeypatch.setattr(connection_limit, "_lowest_free", lambda: 100)
        expected = [(True, True), (False, True), (False, False), (False, True), (True, True)]
        open_to = []
        for used, (client, peer) in zip((49, 50, 75, 74, 10), expected, strict=True):
            monkeypatch.setattr(connection_limit, "open_descriptors", lambda used=used: used)
            limiter.check(0)
            patience_s = {True: 10, False: 0.05}
            open_to.append(
                (can_connect(clients, patience_s[client]), can_connect(peers, patience_s[peer]))
            )
        limiter.close()
    assert open_to == expected
    assert stats["ports_shut"] == 2


@pytest.mark.parametrize("open_tables", [0, 400])
@pytest.mark.parametrize(("connections", "is_shut"), [(250, False), (350, True)])
def test_connections_share_the_descriptors_that_tables_do_not_need(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    open_tables: int,
    connections: int,
    is_shut: bool,
) -> None:
    stats: Counter[str] = Counter()
    with socket.create_server(("127.0.0.1", 0)) as server, ExitStack() as files:
        for _ in range(open_tables):
            files.enter_context((tmp_path / "1.sst").open("w"))
        limiter = ConnectionLimit(stats)
        limiter.add("client", server.getsockname()[1], CLIENTS_SHARE)
        limiter.tables = 400
        monkeypatch.setattr(connection_limit, "descriptor_limit", lambda: 1000)
        monkeypatch.setattr(connection_limit, "_lowest_free", lambda: open_tables + connections)
        monkeypatch.setattr(connection_limit, "open_descriptors", lambda: open_tables + connections)
        assert limiter.ratio(0) == pytest.approx(connections / 300, abs=0.001)
        limiter.check(0)
        limiter.close()
    assert stats["ports_shut"] == is_shut


def test_idle_connections_cannot_exhaust_file_descriptors() -> None:
    limit = 400
    with dynamo.local(nodes=1) as ring, ring.client(timeout=10) as kv:
        kv["k"] = "before"
        resource.prlimit(ring._process("n1").pid, resource.RLIMIT_NOFILE, (limit, limit))
        port = ring._process("n1").client.port
        strangers: list[socket.socket] = []
        try:
            while len(strangers) < limit:
                strangers.append(stranger := socket.socket())
                stranger.settimeout(0.3)
                if stranger.connect_ex(("127.0.0.1", port)):
                    break
                kv.ping()  # do not outrun the loop, which counts the descriptors
                time.sleep(0.001)
            assert limit * CLIENTS_SHARE / 2 < len(strangers) < limit
            kv["k"] = "meanwhile"
        finally:
            for stranger in strangers:
                stranger.close()
        with ring.client(timeout=10.0) as late:
            assert late["k"] == "meanwhile"
