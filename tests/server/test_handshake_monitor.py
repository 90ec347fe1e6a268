"""A node stops serving while its peers reject its key, and serves if they accept it or are down.

The first tests run one node against fake peer ports. The last one runs a ring of processes.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import zmq

import dynamo
from dynamo.core.base.config import Config
from dynamo.core.base.messages import NOT_A_MEMBER
from dynamo.core.cluster.items import NODE, AccessKeyRecord
from dynamo.core.cluster.ring import Member
from dynamo.server.network.peers import PEER_HOLD_MS
from dynamo.server.security.guard import ACCEPTED, REFUSED, ZAP, require_authentication
from dynamo.server.security.handshake_monitor import (
    CHECK_MS,
    CONNECT_MS,
    HANDSHAKE_MS,
    PEER_RETRY_MS,
    WATCHED_MAX,
    HandshakeMonitor,
)
from dynamo.server.security.keyring import PEER, new_pair
from tests.support.fakes.cluster_state import cluster_state
from tests.support.plugins.ports import port_ranges

pytestmark = [pytest.mark.thorough, pytest.mark.net]

PATIENCE_S = 10.0
PORT_KEY = new_pair()


class FakePeer:
    """Another node's peer port, which accepts, rejects or ignores connections."""

    def __init__(self) -> None:
        self.says: bytes | None = None
        self.asked = 0
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._zap = self._context.socket(zmq.REP)
        self._zap.bind(ZAP)
        self._port = self._context.socket(zmq.PULL)
        require_authentication(self._port, PORT_KEY, PEER)
        self.place = f"tcp://127.0.0.1:{self._port.bind_to_random_port('tcp://127.0.0.1')}"

    def answer(self) -> None:
        if self.says is not None and self._zap.poll(0):
            request = self._zap.recv_multipart()
            self.asked += 1
            self._zap.send_multipart([b"1.0", request[1], self.says, b"", b"n1", b""])

    def close(self) -> None:
        self._context.destroy(linger=0)


class Rig:
    """n1 in a ring of four. The test acts as the other three nodes."""

    def __init__(self) -> None:
        members = [Member(f"n{at}", "127.0.0.1", 7000 + at, 7100 + at) for at in range(1, 5)]
        self.key = new_pair()
        keys = {"n1": AccessKeyRecord(1, (self.key.public,), ((NODE, "", ""),))}
        self.cluster = cluster_state(Config(partitions=8), members[0], members, keys=keys)
        self.cluster.confirm()
        self.handshake_monitor = HandshakeMonitor(self.cluster)
        self.others = [FakePeer() for _ in range(3)]
        self.now_ms = 1_000
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.sockets: list[zmq.Socket[bytes]] = []

    def reach(self, place: str) -> zmq.Socket[bytes]:
        self.sockets.append(socket := self.context.socket(zmq.PUSH))
        socket.linger = 0
        self.key.set_on_socket(socket, PORT_KEY.public)
        self.handshake_monitor.watch(socket, place)
        socket.connect(place)
        return socket

    def reach_all(self) -> None:
        for other in self.others:
            self.reach(other.place)

    def until(self, done: Callable[[], object], pass_ms: int = 0) -> None:
        """Wait in real time, and advance the node's clock by `pass_ms` at each poll."""
        deadline = time.monotonic() + PATIENCE_S
        while not done():
            assert time.monotonic() < deadline, "nothing happened"
            self.turn(pass_ms)

    def turn(self, pass_ms: int = 0) -> None:
        for other in self.others:
            other.answer()
        self.now_ms += pass_ms
        self.handshake_monitor.check(self.now_ms)
        time.sleep(0.005)

    def says(self, *answers: bytes | None) -> None:
        for other, says in zip(self.others, answers, strict=True):
            other.says = says

    def close(self) -> None:
        self.context.destroy(linger=0)
        for other in self.others:
            other.close()

    @property
    def why_closed(self) -> str:
        return self.cluster.closed[1] if self.cluster.closed else ""


@pytest.fixture
def rig() -> Iterator[Rig]:
    harness = Rig()
    yield harness
    harness.close()


def test_node_rejected_by_all_peers_serves_again_once_accepted(rig: Rig) -> None:
    """This applies to a node whose key was revoked, and to one that joins before its key
    is known.
    """
    assert rig.cluster.closed is None
    rig.says(REFUSED, REFUSED, REFUSED)
    rig.reach_all()
    rig.until(lambda: "the other nodes refuse the key of n1" in rig.why_closed)
    assert rig.cluster.closed[0] == NOT_A_MEMBER
    rig.until(lambda: all(other.asked for other in rig.others))
    rig.says(ACCEPTED, ACCEPTED, ACCEPTED)
    rig.until(lambda: rig.cluster.closed is None, pass_ms=PEER_RETRY_MS // 100)
    assert [other.asked for other in rig.others] != [1, 1, 1], "it has asked again"


def test_one_rejecting_peer_does_not_stop_a_node_from_serving(rig: Rig) -> None:
    rig.says(ACCEPTED, ACCEPTED, REFUSED)
    rig.reach_all()
    rig.until(lambda: all(other.asked for other in rig.others))
    rig.until(lambda: rig.cluster.closed is None)
    deadline, turns = time.monotonic() + PATIENCE_S, 0
    while (turns := turns + 1) <= 40 or rig.others[2].asked < 2:
        assert time.monotonic() < deadline, "the rejecting peer was not asked again"
        rig.turn(pass_ms=PEER_RETRY_MS // 10)
        assert rig.cluster.closed is None


def test_one_accepting_peer_does_not_outweigh_two_rejections(rig: Rig) -> None:
    """Two nodes that were removed together and then restarted still accept each other's keys."""
    rig.says(ACCEPTED, REFUSED, REFUSED)
    rig.reach_all()
    rig.until(lambda: all(other.asked for other in rig.others))
    rig.until(lambda: "refuse the key of n1" in rig.why_closed)


def test_verdict_of_a_revoked_peer_is_ignored(rig: Rig) -> None:
    rig.cluster.merge("k/n2", (2, (), ()))
    rig.cluster.merge(
        "n/n2", (5, "127.0.0.1", 7002, int(rig.others[0].place.rpartition(":")[2]), "")
    )
    rig.says(ACCEPTED, REFUSED, None)
    rig.reach_all()
    rig.until(lambda: "refuse the key of n1" in rig.why_closed)
    rig.says(REFUSED, ACCEPTED, None)
    rig.reach_all()
    rig.until(lambda: rig.cluster.closed is None)
    rig.until(lambda: rig.others[0].asked > 1)
    rig.turn()
    assert rig.cluster.closed is None


def test_node_serves_when_no_peer_is_reachable(rig: Rig) -> None:
    places = [other.place for other in rig.others]
    for other in rig.others:
        other.close()
    rig.others = []
    for place in places:
        rig.reach(place)
    rig.turn()
    rig.until(lambda: rig.cluster.closed is None)  # although its clock has not advanced: see `turn`


def test_starting_node_waits_a_bounded_time_for_authentication(rig: Rig) -> None:
    rig.reach_all()  # the peers accept the connection, and then hang
    rig.until(lambda: all(other._zap.poll(0) for other in rig.others))
    for _ in range(40):
        rig.turn()
        assert "has not authenticated" in rig.why_closed
    began_ms, rig.now_ms = rig.now_ms, rig.now_ms + HANDSHAKE_MS - 1
    rig.handshake_monitor.check(rig.now_ms)
    assert "has not authenticated" in rig.why_closed
    rig.handshake_monitor.check(began_ms + HANDSHAKE_MS)
    assert rig.cluster.closed is None
    assert rig.handshake_monitor.due_ms == began_ms + HANDSHAKE_MS + CHECK_MS
    assert HANDSHAKE_MS > CONNECT_MS


def test_node_stops_serving_when_it_learns_of_its_own_revocation(rig: Rig) -> None:
    rig.says(ACCEPTED, ACCEPTED, ACCEPTED)
    rig.reach_all()
    rig.until(lambda: rig.cluster.closed is None)
    rig.cluster.merge("k/n1", (2, (), ()))
    rig.until(lambda: rig.why_closed == "the key of n1 was revoked: use another node")


def test_accepted_node_stops_serving_if_rejected_on_reconnect(
    rig: Rig,
) -> None:
    """A node reconnects to unresponsive peers, and may not have heard of its revocation."""
    rig.says(ACCEPTED, ACCEPTED, ACCEPTED)
    rig.reach_all()
    rig.until(lambda: all(other.asked for other in rig.others))
    rig.until(lambda: rig.cluster.closed is None, pass_ms=HANDSHAKE_MS)
    rig.says(REFUSED, REFUSED, REFUSED)
    rig.reach_all()
    rig.until(lambda: "refuse the key of n1" in rig.why_closed)


def test_rejection_persists_across_reconnects_until_the_peer_is_dropped(rig: Rig) -> None:
    """A send queue is replaced every few seconds while its peer does not respond."""
    rig.says(REFUSED, None, None)
    first = rig.reach(rig.others[0].place)
    rig.until(lambda: "refuse the key" in rig.why_closed)
    rig.says(None, None, None)
    second = rig.reach(rig.others[0].place)
    first.close()
    for _ in range(10):
        rig.handshake_monitor.check(rig.now_ms)
        assert "refuse the key" in rig.why_closed
    second.close()  # a peer without a connection no longer counts
    rig.until(lambda: rig.cluster.closed is None, pass_ms=CONNECT_MS)


def test_number_of_monitored_connections_is_bounded(rig: Rig) -> None:
    sockets = [rig.context.socket(zmq.PUSH) for _ in range(2 * WATCHED_MAX)]
    for number, socket in enumerate(sockets):  # they need not connect
        rig.handshake_monitor.watch(socket, f"place {number}")
    assert len(rig.handshake_monitor._handshakes) == WATCHED_MAX
    for socket in sockets:
        socket.close()
    rig.handshake_monitor.check(rig.now_ms)
    assert not rig.handshake_monitor._handshakes


# --- Processes ------------------------------------------------------------------------------------


class Nodes:
    """A ring with authentication, whose commands run with the admin key."""

    def __init__(self, directory: Path, count: int) -> None:
        self.directory = directory
        self.client_port, peer_port = port_ranges(count + 1)
        self.run("config", "init", "ring", "--nodes", str(count), "--secure",
                 "--client-port", str(self.client_port), "--peer-port", str(peer_port))  # fmt: skip
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        for number in range(1, count + 1):
            self.start(f"n{number}")
        self.run("health", "--wait", "30s")

    def start(self, name: str) -> None:
        with open(self.directory / f"{name}.log", "ab") as log:
            self.processes[name] = subprocess.Popen(
                [sys.executable, "-m", "dynamo", "node", "start", "-c", f"ring/{name}.toml"],
                cwd=self.directory, stdout=subprocess.PIPE, stderr=log,
                env=os.environ | {"DYNAMO_TUNING_SUSPICION_MS": "2000"},
            )  # fmt: skip
        stdout = self.processes[name].stdout
        assert stdout is not None
        assert json.loads(stdout.readline())["ready"], self.log(name)

    def kill(self, *names: str) -> None:
        for name in names:
            process = self.processes.pop(name)
            process.kill()
            process.communicate()

    def run(self, *argv: str) -> str:
        where = {"DYNAMO_URL": f"dynamo://127.0.0.1:{self.client_port}"}
        where["DYNAMO_KEY"] = str(self.directory / "ring" / "admin.key")
        done = subprocess.run(
            [sys.executable, "-m", "dynamo", *argv], cwd=self.directory, env=os.environ | where,
            capture_output=True, text=True, timeout=90, check=False,
        )  # fmt: skip
        assert done.returncode == 0, f"{argv}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout

    def log(self, name: str) -> str:
        return (self.directory / f"{name}.log").read_text()

    def ask(self, name: str) -> str:
        """Read through this node only, and return the value or the error message."""
        url = f"dynamo://127.0.0.1:{self.client_port + int(name[1:]) - 1}"
        key = str(self.directory / "ring" / "admin.key")
        with dynamo.connect(url, key=key, via=name, r=1, w=1, timeout=2.0) as kv:
            try:
                return str(kv["greeting"])
            except dynamo.DynamoError as error:
                return str(error)

    def close(self) -> None:
        self.kill(*self.processes)


def _soon(done: Callable[[], object]) -> bool:
    until = time.monotonic() + 30
    while not (succeeded := done()) and time.monotonic() < until:
        time.sleep(0.1)
    return bool(succeeded)


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Nodes]:
    monkeypatch.setenv("DYNAMO_CLUSTER_PARTITIONS", "16")
    ring = Nodes(tmp_path, 4)
    yield ring
    ring.close()


@pytest.mark.heavy
@pytest.mark.timeout(180)
def test_rejected_node_does_not_serve_while_its_peers_are_reachable(nodes: Nodes) -> None:
    nodes.run("put", "greeting", "hello")
    assert all(_soon(lambda name=name: nodes.ask(name) == "hello") for name in ("n3", "n4"))

    # Removed and revoked while it was down, so its own store has no record of that.
    nodes.kill("n4")
    assert _soon(lambda: "peer is down" in nodes.log("n1"))
    nodes.run("cluster", "remove", "n4", "--yes")
    nodes.run("cluster", "commit", "--yes", "--wait")
    nodes.run("keys", "revoke", "n4")
    time.sleep(2 * PEER_HOLD_MS / 1000)  # frames that are still queued for n4 would inform it
    nodes.start("n4")
    until = time.monotonic() + 3
    while time.monotonic() < until:  # starting immediately
        assert "was refused by n4" in nodes.ask("n4")
    assert _soon(lambda: "the other nodes refuse the key of n4" in nodes.ask("n4"))

    # Revoked while it is running.
    nodes.run("keys", "revoke", "n3")
    assert _soon(lambda: "the key of n3 was revoked" in nodes.ask("n3")), nodes.ask("n3")

    # Joining before its key is known.
    nodes.run("config", "init", "--join", "ring/n1.toml")
    nodes.start("n5")
    assert _soon(lambda: "refuse the key of n5" in nodes.log("n5")), nodes.log("n5")
    nodes.run("keys", "admit", "ring/n5.key")
    assert _soon(lambda: "n5 does not belong to the ring yet" in nodes.log("n5")), nodes.log("n5")

    # With no peer reachable, a node cannot know that it was revoked, so it serves its data.
    nodes.kill("n1", "n2", "n3", "n4", "n5")
    nodes.start("n4")
    assert _soon(lambda: nodes.ask("n4") == "hello"), nodes.ask("n4")
