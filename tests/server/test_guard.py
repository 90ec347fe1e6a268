"""Authentication and authorization at a node's ports, on real sockets."""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
import zmq
from zmq.utils.monitor import recv_monitor_message

import dynamo
from dynamo.admin.errors import Refused
from dynamo.admin.transport import AdminTransport, Denied
from dynamo.cli.common.shared import Shell
from dynamo.cli.main import main
from dynamo.cli.nodes import restore, stopping
from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.cluster.access import change_key
from dynamo.core.cluster.ring import full_key
from dynamo.net.addresses import Address
from dynamo.net.key_files import ClientKey, KeyPair, read_client_key
from dynamo.server import loop
from dynamo.server.config import load
from dynamo.server.loop import Server, monotonic_ms
from dynamo.server.security.guard import require_authentication
from dynamo.server.security.keyring import CLIENT, PEER, new_pair, port_pair, read_key, write_key
from tests.support.fakes.stub_node import STATUS, StubNode, direct_get, from_client
from tests.support.plugins.ports import port_ranges

pytestmark = pytest.mark.net

REFUSED_S = 0.4  # how long to watch for a connection that must not succeed
PATIENCE_S = 10.0
PING = m.Ping(1)


# --- ZAP handler cases ----------------------------------------------------------------------------


class CurveServer:
    """A CURVE server socket, and an optional ZAP handler that accepts one key."""

    def __init__(self) -> None:
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.server, self.known = new_pair(), new_pair()
        self.handler: zmq.Socket[bytes] | None = None
        self.socket = self.context.socket(zmq.PULL)

    def handle(self) -> None:
        self.handler = self.context.socket(zmq.REP)
        self.handler.bind("inproc://zeromq.zap.01")

    def open(self) -> None:
        self.port = self.socket.bind_to_random_port("tcp://127.0.0.1")

    def accepts(self, key: KeyPair | None, seconds: float = REFUSED_S) -> bool:
        """Return whether a socket with this key, or with none, connects within `seconds`."""
        with zmq.Context() as outside, outside.socket(zmq.PUSH) as caller:
            caller.linger = 0
            caller.setsockopt(zmq.IMMEDIATE, 1)
            if key is not None:
                key.set_on_socket(caller, self.server.public)
            caller.connect(f"tcp://127.0.0.1:{self.port}")
            until = time.monotonic() + seconds
            while time.monotonic() < until:
                self._answer()
                if caller.poll(10, zmq.POLLOUT):
                    return True
        return False

    def _answer(self) -> None:
        if self.handler is not None and self.handler.poll(0):
            question = self.handler.recv_multipart()
            right = question[6] == zmq.utils.z85.decode(self.known.public)
            status = b"200" if right else b"400"
            self.handler.send_multipart([b"1.0", question[1], status, b"", b"someone", b""])


@pytest.fixture
def curve() -> Iterator[CurveServer]:
    server = CurveServer()
    yield server
    server.context.destroy(linger=0)


def test_curve_without_a_zap_domain_accepts_any_key(curve: CurveServer) -> None:
    """Keys alone are not enough: without a ZAP domain, nothing checks whose key it is."""
    curve.socket.curve_server = True
    curve.socket.curve_secretkey = curve.server.secret.encode()
    curve.open()
    assert curve.accepts(new_pair(), PATIENCE_S)


def test_connections_are_rejected_without_a_zap_handler(curve: CurveServer) -> None:
    require_authentication(curve.socket, curve.server, PEER)
    curve.open()
    assert not curve.accepts(curve.known)


def test_connections_are_rejected_after_the_zap_handler_stops(curve: CurveServer) -> None:
    curve.handle()
    require_authentication(curve.socket, curve.server, PEER)
    curve.open()
    assert curve.accepts(curve.known, PATIENCE_S)
    curve.handler.close(linger=0)
    curve.handler = None
    assert not curve.accepts(curve.known)


def test_zap_handler_accepts_only_the_known_key(curve: CurveServer) -> None:
    curve.handle()
    require_authentication(curve.socket, curve.server, PEER)
    curve.open()
    assert curve.accepts(curve.known, PATIENCE_S)
    assert not curve.accepts(new_pair()), "a wrong key"
    assert not curve.accepts(None), "no key at all"


# --- A node ---------------------------------------------------------------------------------------


class Rig:
    """n1 with authentication, around a stub core. The test acts as n2 and as the clients."""

    def __init__(self, directory: Path) -> None:
        client, peer = port_ranges(2)
        # The ports of n2 follow those of n1, and are unused.
        assert main(["config", "init", str(directory), "--nodes", "2", "--secure",
                     "--client-port", str(client), "--peer-port", str(peer)]) == 0  # fmt: skip
        self.directory = directory
        self.settings = load(directory / "n1.toml", {})
        self.node = StubNode(self.settings)
        for name, key in self.settings.ring_keys.items():
            self.node.cluster.merge(f"k/{name}", key)
        self.node.cluster.confirm()
        self.server = Server(self.settings, self.node)
        self.server.open()
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.sockets: list[zmq.Socket[bytes]] = []

    def close(self) -> None:
        self.server.close()
        for opened in self.sockets:
            opened.close(linger=0)
        self.context.term()

    def socket(self, kind: int) -> zmq.Socket[bytes]:
        self.sockets.append(self.context.socket(kind))
        return self.sockets[-1]

    def client(self, key: ClientKey) -> zmq.Socket[bytes]:
        socket = self.socket(zmq.DEALER)
        key.set_on_socket(socket)
        socket.connect(f"tcp://{self.settings.client}")
        return socket

    def peer(self, key: KeyPair) -> zmq.Socket[bytes]:
        socket = self.socket(zmq.PUSH)
        key.set_on_socket(socket, port_pair(self.settings.cluster.secret, PEER).public)
        socket.connect(f"tcp://{self.settings.peer}")
        return socket

    def key_for(self, name: str, *allow: tuple[str, str, str]) -> ClientKey:
        pair = new_pair()
        body = {"name": name, "do": "new", "public": pair.public}
        change_key(self.node.cluster, body | {"allow": [list(grant) for grant in allow]})
        return ClientKey(name, pair, port_pair(self.settings.cluster.secret, CLIENT).public)

    def turn_until(self, done: Callable[[], object]) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while not done():
            assert time.monotonic() < deadline, "nothing happened"
            self.server.turn(10)

    def turn_for(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            self.server.turn(10)

    def answer(self, client: zmq.Socket[bytes], message: m.Message) -> m.Message:
        client.send(from_client(message))
        self.turn_until(lambda: client.poll(0))
        return frames.decode_frame(client.recv(), b"", m.TO_CLIENT)[3][0]

    def from_peer(self, sender: str, message: m.Message = PING) -> bytes:
        return frames.encode_frame(self.settings.cluster.tag, sender, 1, monotonic_ms(), [message])


@pytest.fixture
def rig(tmp_path: Path) -> Iterator[Rig]:
    harness = Rig(tmp_path / "ring")
    yield harness
    harness.close()


@pytest.mark.invariant("A1")
def test_peer_can_send_only_under_its_own_name(rig: Rig) -> None:
    """A1"""
    n2 = rig.peer(read_key(rig.directory / "n2.key")[1])
    n2.send(rig.from_peer("n3"))
    n2.send(rig.from_peer("n2"))
    rig.turn_until(lambda: rig.node.seen)
    assert [sender for sender, _, _ in rig.node.seen] == ["n2"]
    assert rig.node.stats["refused_names"] == 1


def test_peer_port_rejects_unknown_and_client_keys(rig: Rig) -> None:
    for key in (new_pair(), read_client_key(rig.directory / "admin.key").pair):
        rig.peer(key).send(rig.from_peer("n2"))
    rig.turn_until(lambda: rig.node.stats["refused_keys_of_peers"] >= 2)
    rig.turn_for(REFUSED_S)
    assert rig.node.seen == []


def test_rejected_peer_gets_an_auth_failure_and_connects_once_admitted(rig: Rig) -> None:
    """A joining node can connect before its key is gossiped. See `handshake_monitor`."""
    key = new_pair()
    n3 = rig.peer(key)
    rig.sockets.append(monitor := n3.get_monitor_socket(zmq.EVENT_HANDSHAKE_FAILED_AUTH))
    n3.disconnect(f"tcp://{rig.settings.peer}")
    n3.connect(f"tcp://{rig.settings.peer}")
    rig.turn_until(lambda: monitor.poll(0))
    assert recv_monitor_message(monitor)["value"] == 400
    allow = [["node", "", ""]]
    body = {"name": "n3", "do": "new", "public": key.public, "allow": allow}
    change_key(rig.node.cluster, body)
    rig.peer(key).send(rig.from_peer("n3"))
    rig.turn_until(lambda: rig.node.seen)


def test_revoked_key_is_rejected_on_open_connections(rig: Rig) -> None:
    key = rig.key_for("monitor", ("metrics", "", ""))
    client = rig.client(key)
    assert isinstance(rig.answer(client, STATUS), m.StatusIs)
    n2 = rig.peer(read_key(rig.directory / "n2.key")[1])
    n2.send(rig.from_peer("n2"))
    rig.turn_until(lambda: len(rig.node.seen) == 2)
    for name in ("monitor", "n2"):
        change_key(rig.node.cluster, {"name": name, "do": "revoke"})
    refusal = rig.answer(client, STATUS)
    assert (refusal.code, refusal.text) == (m.DENIED, "this client's key was revoked")
    n2.send(rig.from_peer("n2"))
    rig.turn_until(lambda: rig.node.stats["refused_names"])
    assert len(rig.node.seen) == 2


@pytest.mark.invariant("A2")
def test_unauthorized_request_never_reaches_the_core(rig: Rig) -> None:
    """A2"""
    client = rig.client(rig.key_for("shop", ("write", "carts", "")))
    full = full_key(b"users", b"ada")
    put = m.Put(7, 900, full, 0, 0, 0, b"", b"", 0, 0, 0, 0, 0, b"x")
    refusal = rig.answer(client, put)
    assert (refusal.req, refusal.code) == (7, m.DENIED)
    assert "shop does not permit this request: it has the role 'write' only for" in refusal.text
    assert refusal.maybe_applied == 0, "nothing was done"
    assert rig.node.seen == []
    client.send(from_client(msgspec.structs.replace(put, key=full_key(b"carts", b"7"))))
    rig.turn_until(lambda: rig.node.seen)


def test_a_read_between_steps_needs_the_read_role(rig: Rig) -> None:
    client = rig.client(rig.key_for("shop", ("read", "carts", "")))
    assert rig.answer(client, STATUS).code == m.DENIED
    for _ in range(5):
        assert rig.answer(client, direct_get(full_key(b"users", b"ada"))).code == m.DENIED
    assert rig.node.seen == []
    while not client.poll(0):  # the stub node does not respond to a read in a step
        client.send(from_client(direct_get(full_key(b"carts", b"7"))))
        rig.turn_for(0.02)
    assert type(frames.decode_frame(client.recv(), b"", m.TO_CLIENT)[3][0]) is m.GetOk


def test_audit_log_records_denials_and_changes_but_no_secrets(
    rig: Rig, caplog: pytest.LogCaptureFixture
) -> None:
    admin = read_client_key(rig.directory / "admin.key")
    logging.getLogger("dynamo").propagate = True
    with caplog.at_level(logging.DEBUG):
        client = rig.client(rig.key_for("shop", ("read", "", "")))
        for _ in range(50):
            rig.answer(client, STATUS)
        rig.client(admin).send(from_client(m.Change(1, 900, "stage", b'{"node": "n2"}')))
        rig.turn_until(lambda: rig.node.seen)
    entries = [(x.getMessage(), x.data) for x in caplog.records if x.name == "dynamo.audit"]
    assert [data["by"] for _, data in entries] == ["shop", "admin"], "fifty refusals are one line"
    assert entries[1][1]["verb"] == "stage"
    files = [*rig.directory.glob("*.key"), rig.directory / "cluster.secret"]
    secrets = [json.loads(file.read_text())["secret"] for file in files]
    said = caplog.text + repr(rig.settings) + repr(admin) + "".join(repr(x) for _, x in entries)
    assert len(secrets) == 4
    assert not any(secret in said for secret in secrets)


def test_insecure_warning_is_logged_at_startup_and_hourly(
    rig: Rig, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    wide = replace(rig.settings, key=None, client=Address("10.0.0.1", 7001))
    server = Server(wide, StubNode(wide))
    logging.getLogger("dynamo").propagate = True
    now_ms = monotonic_ms()
    try:
        for hours in (0, 0.5, 0.9, 1.1):
            at_ms = now_ms + int(hours * 3_600_000)
            monkeypatch.setattr(loop, "monotonic_ms", lambda at_ms=at_ms: at_ms)
            server.turn(0)
    finally:
        server.close()
    said = [x.getMessage() for x in caplog.records if "--insecure" in x.getMessage()]
    assert (
        said == ["--insecure: any host that can reach this node can read and change all data"] * 2
    )


def test_restore_and_stop_detect_a_running_node_without_an_access_key(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("DYNAMO_KEY", raising=False)
    rig.settings.data_dir.mkdir(exist_ok=True)
    lock, config = rig.settings.data_dir / "LOCK", rig.directory / "n1.toml"
    hold = "import fcntl, sys; f = open(sys.argv[1], 'w'); fcntl.lockf(f, 2); print(); input()"
    holder = subprocess.Popen(
        [sys.executable, "-c", hold, str(lock)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    with holder:
        assert holder.stdout is not None
        holder.stdout.readline()
        with pytest.raises(Refused, match=rf"n1 is running \(process {holder.pid}\)"):
            restore._check_stopped(rig.settings, config)
    restore._check_stopped(rig.settings, config)  # another process is listening on its port
    (rig.directory / "admin.key").unlink()
    with Shell(False, None, 0.1) as shell, pytest.raises(Refused, match="an access key"):
        stopping._check(shell, rig.settings)


# --- Key files and messages -----------------------------------------------------------------------


def test_key_files_must_be_private_and_are_never_overwritten(tmp_path: Path) -> None:
    write_key(tmp_path / "a.key", "a", new_pair(), "x" * 40)
    with pytest.raises(ValueError, match="never overwritten"):
        write_key(tmp_path / "a.key", "a", new_pair(), "x" * 40)
    assert (tmp_path / "a.key").stat().st_mode & 0o777 == 0o600
    os.chmod(tmp_path / "a.key", 0o644)
    with pytest.raises(dynamo.ConfigurationError, match="run chmod 600"):
        dynamo.connect("dynamo://127.0.0.1:1", key=str(tmp_path / "a.key"))
    with pytest.raises(dynamo.ConfigurationError, match="cannot read the secret file"):
        dynamo.connect(f"dynamo://127.0.0.1:1?key={tmp_path}/none.key")


def test_denied_admin_request_names_the_missing_role(rig: Rig) -> None:
    key = rig.key_for("shop", ("read", "", ""))
    done: list[Any] = []

    def ask() -> None:
        try:
            AdminTransport(key).status({"n1": rig.settings.client}, "status", PATIENCE_S)
        except Denied as denied:
            done.append(str(denied))

    thread = threading.Thread(target=ask)
    thread.start()
    rig.turn_until(lambda: done)
    thread.join()
    assert "it needs the role 'metrics'" in done[0]
