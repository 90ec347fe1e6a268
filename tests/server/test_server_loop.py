"""The server loop on real sockets: receiving, sending, and surviving bad input.

Most tests step a `Server` manually around a stub node, which records its input and sends what the
test queues, so nothing runs in the background. The last section starts real node processes.
"""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import zmq

import dynamo
from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.cluster.items import IN, REMOVED
from dynamo.core.cluster.speed import LONG_STEPS_MIN, StepTimes
from dynamo.core.coordinator import admission
from dynamo.embedded.processes import free_ports
from dynamo.server import loop
from dynamo.server.loop import Server
from dynamo.server.monitoring.log_events import EVENT_MESSAGES
from dynamo.server.network import outbound, send_queues
from dynamo.server.network import peers as peers_module
from dynamo.server.network.send_queues import batches
from dynamo.server.network.sockets import CLIENT_FRAME_SPARE_BYTES, StartError
from dynamo.server.security.keyring import make_ring_secret
from dynamo.server.startup import permit
from tests.support.fakes.stub_node import STATUS, StubNode, direct_get, from_client, write_settings

pytestmark = [pytest.mark.net, pytest.mark.thorough]

PING = m.Ping(1)
PATIENCE_S = 30.0


class Rig:
    """A server named n1 around a stub node. The test acts as its peer n2 and as the clients."""

    def __init__(self, tmp_path: Path, faults: bool = False, tuning: str = "") -> None:
        self.ports = free_ports(4)
        self.settings = write_settings(tmp_path, self.ports, faults, tuning)
        self.tag = self.settings.cluster.tag
        self.node = StubNode(self.settings)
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

    def client(self, **options: int) -> zmq.Socket[bytes]:
        socket = self.socket(zmq.DEALER)
        for name, value in options.items():
            socket.setsockopt(getattr(zmq, name), value)
        socket.connect(f"tcp://127.0.0.1:{self.ports[0]}")
        return socket

    def peer_out(self) -> zmq.Socket[bytes]:
        socket = self.socket(zmq.PUSH)
        socket.connect(f"tcp://127.0.0.1:{self.ports[1]}")
        return socket

    def peer_in(self) -> zmq.Socket[bytes]:
        socket = self.socket(zmq.PULL)
        socket.bind(f"tcp://127.0.0.1:{self.ports[3]}")
        return socket

    def turn_until(self, done: Callable[[], object]) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while not done():
            assert time.monotonic() < deadline, "nothing happened"
            self.server.turn(10)

    def receive(self, source: zmq.Socket[bytes]) -> frames.Frame:
        """Return the next frame received by one of the test's sockets."""
        self.turn_until(lambda: source.poll(0))
        return frames.decode_frame(source.recv(), self.tag, frozenset(m.KINDS.values()))

    def answers(self) -> bool:
        """Return whether the server responds to a client's STATUS."""
        client = self.client()
        client.send(from_client(STATUS))
        return self.receive(client)[3] == [m.StatusIs(7, b"{}")]

    def connected(self) -> zmq.Socket[bytes]:
        """Return the receiving socket of n2, once n1 has connected to it."""
        pull = self.peer_in()
        self.turn_until(lambda: self.send_peer(PING) or pull.poll(10))
        last = m.Ping(1 << 30)  # frames arrive in order, so no earlier ping can follow this one
        self.send_peer(last)
        while last not in self.receive(pull)[3]:
            pass
        self.node.gone.clear()
        return pull

    def send_peer(self, *messages: m.Message) -> None:
        self.node.outbox += [("n2", message) for message in messages]
        self.server.turn(0)


# Runs in its own process, because the failure is an abort. The node's loop is busy, and a client
# resets its connection with more frames in flight than the node has read.
BUSY_NODE = """
import socket, struct, sys, time
from pathlib import Path
from tests.server.test_server_loop import STATUS, Rig, from_client

rig = Rig(Path(sys.argv[1]))
frame = from_client(STATUS)
client = socket.create_connection(("127.0.0.1", rig.ports[0]))
client.sendall(b"\\xff" + bytes(8) + b"\\x7f\\x03\\x00NULL" + bytes(48))
client.sendall(b"\\x04\\x1c\\x05READY\\x0bSocket-Type\\0\\0\\0\\x06DEALER")
heard = b""
while b"READY" not in heard:  # frames that come before it are a mistake, and end the connection
    heard += client.recv(200)
client.settimeout(0.3)
try:
    while True:
        client.sendall(bytes([0, len(frame)]) + frame)
except TimeoutError:
    pass
client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
client.close()
time.sleep(1.2)
print(rig.answers())
"""


@pytest.fixture(autouse=True)
def _patient_backlogs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Frames must not expire while a slow machine establishes a connection."""
    monkeypatch.setattr(peers_module, "PEER_HOLD_MS", int(PATIENCE_S * 1000))


@pytest.fixture
def rig(tmp_path: Path) -> Iterator[Rig]:
    made = Rig(tmp_path)
    yield made
    made.close()


@pytest.fixture
def faulty(tmp_path: Path) -> Iterator[Rig]:
    made = Rig(tmp_path, faults=True)
    yield made
    made.close()


# --- Receiving --------------------------------------------------------------------------------


def garbage(tag: bytes, port: str) -> dict[str, bytes]:
    misshapen: Any = (41, "one") if port == "peer" else (4, "one", 1, "")
    whole = frames.encode_frame(tag, "n2", 1, 0, [PING])
    return {
        "empty": b"",
        "short": b"dy",
        "foreign": b"GET / HTTP/1.1\r\n\r\n",
        "version": whole[:2] + b"\x09" + whole[3:],
        "checksum": whole[:-1] + bytes([whole[-1] ^ 1]),
        "cluster": frames.encode_frame(b"notours!", "n2", 1, 0, [PING]),
        "kind": frames.encode_frame(tag, "n2", 1, 0, [m.GetOk(1, b"", [], [])]),
        "shape": frames.encode_frame(tag, "n2", 1, 0, [misshapen]),
        "noise": os.urandom(500),
    }


@pytest.mark.parametrize("port", ["client", "peer"])
def test_malformed_frames_are_counted_by_reason_and_the_node_keeps_serving(
    rig: Rig, port: str
) -> None:
    sender = rig.client() if port == "client" else rig.peer_out()
    wrong = garbage(rig.tag, port)
    for frame in wrong.values():
        sender.send(frame)
    sender.send_multipart([b"a", b"b", b"c"])

    def refused() -> int:
        return sum(n for name, n in rig.node.stats.items() if name.startswith("refused_"))

    rig.turn_until(lambda: refused() == len(wrong) + 1)
    for reason in ("short", "foreign", "version", "checksum", "cluster", "kind", "shape", "parts"):
        assert rig.node.stats[f"refused_{reason}"] >= 1, reason
    assert rig.node.seen == []
    assert rig.answers()


def test_node_keeps_serving_after_non_zeromq_traffic(rig: Rig) -> None:
    for port in rig.ports[:2]:
        with socket.create_connection(("127.0.0.1", port)) as raw:
            raw.sendall(b"\x16\x03\x01" + bytes(4000))
    assert rig.answers()


def test_oversized_frame_affects_only_its_own_connection(tmp_path: Path) -> None:
    rig = Rig(tmp_path, tuning="value_bytes_max = 1024")
    try:
        bad = rig.client()
        bad.send(bytes(1024 + CLIENT_FRAME_SPARE_BYTES + 1))
        assert rig.answers()
        assert not rig.node.stats
    finally:
        rig.close()


def test_node_survives_a_client_reset_with_frames_still_queued(
    tmp_path: Path,
) -> None:
    """libzmq#4364: with ZeroMQ's heartbeats enabled, the process aborts."""
    command = [sys.executable, "-c", BUSY_NODE, str(tmp_path)]
    ended = subprocess.run(
        command, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=30
    )
    assert (ended.returncode, ended.stdout.strip()) == (0, "True"), ended.stderr


@pytest.mark.invariant("PC3")
@pytest.mark.quick
def test_connected_but_unresponsive_peer_is_reconnected(
    rig: Rig,
) -> None:
    """PC3: a proxy or NAT may have lost the far end."""
    rig.connected()
    peers, mute_ms = rig.server._peers, loop.monotonic_ms() + 60_000
    first = peers.queue("n2", mute_ms)
    peers.maintain(mute_ms)
    rig.node.mute_ms = mute_ms
    peers.maintain(mute_ms + peers_module.RECONNECT_MS - 1)
    assert peers.queue("n2", mute_ms) is first
    peers.maintain(mute_ms + peers_module.RECONNECT_MS + peers_module.CHECK_MS)
    assert peers.queue("n2", mute_ms) is not first


def test_peer_frames_with_an_invalid_sender_are_dropped(rig: Rig) -> None:
    push = rig.peer_out()
    for sender in ("n1", "", "n 9", "@127.0.0.1:1", "n2"):
        push.send(frames.encode_frame(rig.tag, sender, 1, 0, [PING, m.Pong(2, 0)]))
    rig.turn_until(lambda: rig.node.seen)
    assert [(s, message) for s, message, _ in rig.node.seen] == [
        ("n2", PING),
        ("n2", m.Pong(2, 0)),
    ]
    assert rig.node.stats["refused_stranger"] == 4


def test_client_may_send_no_cluster_tag_but_not_a_foreign_one(rig: Rig) -> None:
    client = rig.client()
    client.send(from_client(STATUS, tag=b"notours!"))
    client.send(from_client(m.Ring(8, 1000, 0), tag=bytes(8)))
    client.send(from_client(m.Get(9, 1000, b"\1bk", 1, 0, 0, 0, 0), tag=rig.tag))
    rig.turn_until(lambda: len(rig.node.seen) == 2)
    assert [message.req for _, message, _ in rig.node.seen] == [8, 9]
    assert rig.node.stats["refused_cluster"] == 1
    rig.turn_until(lambda: client.poll(0))
    notice, failure = frames.decode_frame(client.recv(), b"notours!", m.TO_CLIENT)[3]
    assert (type(notice), notice.tag) == (m.OtherRing, rig.tag)
    assert (failure.req, failure.code) == (STATUS.req, m.NOT_A_MEMBER)


def test_frames_of_an_earlier_boot_are_dropped_until_the_later_goes_silent(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = [1_000_000]
    monkeypatch.setattr(loop, "monotonic_ms", lambda: clock[0])
    push = rig.peer_out()
    for boot, seq in ((5, 1), (4, 2), (5, 3), (6, 4), (5, 5)):
        life = boot << frames.IDENT_BITS | 77
        push.send(frames.encode_frame(rig.tag, "n2", life, 0, [m.Ping(seq)]))
    rig.turn_until(lambda: rig.node.stats["frames_of_ghosts"] == 2)
    assert [message.seq for _, message, _ in rig.node.seen] == [1, 3, 4]
    # n2 lost its disk and counts boots from 1 again. Once boot 6 is silent, boot 1 is accepted.
    clock[0] += rig.settings.config.suspicion_ms
    push.send(frames.encode_frame(rig.tag, "n2", 1, 0, [m.Ping(6)]))
    rig.turn_until(lambda: len(rig.node.seen) == 4)


def test_frames_of_a_boot_known_to_have_ended_are_always_dropped(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: after both nodes had restarted, an old put from n2 was accepted as new.

    The age of the first frame of a boot cannot be determined.
    """
    clock = [1_000_000]
    monkeypatch.setattr(loop, "monotonic_ms", lambda: clock[0])
    rig.node.cluster.merge("l/n2", (6, 77))
    push = rig.peer_out()
    # (5, 77) is the same process as (6, 77), before its boot number was raised.
    for seq, (number, ident) in enumerate(((6, 77), (5, 77), (5, 78), (7, 79))):
        clock[0] += rig.settings.config.suspicion_ms
        life = number << frames.IDENT_BITS | ident
        push.send(frames.encode_frame(rig.tag, "n2", life, 0, [m.Ping(seq)]))
        rig.turn_until(
            lambda seq=seq: len(rig.node.seen) + rig.node.stats["frames_of_ghosts"] > seq
        )
    assert [message.seq for _, message, _ in rig.node.seen] == [0, 1, 3]


def test_delayed_frame_is_dated_by_its_send_time(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = [1_000_000]
    monkeypatch.setattr(loop, "monotonic_ms", lambda: clock[0])
    push = rig.peer_out()
    push.send(frames.encode_frame(rig.tag, "n2", 1, 500, [PING]))
    rig.turn_until(lambda: rig.node.seen)
    clock[0] += 7_000  # this node was paused
    push.send(frames.encode_frame(rig.tag, "n2", 1, 600, [PING]))
    rig.turn_until(lambda: len(rig.node.seen) == 2)
    assert [born for _, _, born in rig.node.seen] == [1_000_000, 1_000_100]


def test_requests_beyond_one_step_are_queued_in_order(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "TURN_MS_MAX", 0.5)  # ten messages at the assumed cost
    monkeypatch.setattr(admission, "BYPASS_MAX", 0)
    monkeypatch.setattr(loop, "monotonic_ms", lambda: 1_000_000)  # no request waits too long
    rig.server._admission = admission.Admission()
    client = rig.client()
    client.send(from_client(*[m.Status(number, 1000, "status") for number in range(25)]))
    client.send(from_client(m.Status(25, 1000, "status")))
    rig.turn_until(lambda: len(rig.node.seen) == 26)
    assert [message.req for _, message, _ in rig.node.seen] == list(range(26))
    assert max(rig.node.steps) == 10


def read_once(rig: Rig, client: zmq.Socket[bytes]) -> bool:
    """Send a direct read, and return whether it was served without a step."""
    rig.node.seen.clear()
    client.send(from_client(direct_get(b"\1bk")))
    rig.turn_until(lambda: rig.node.seen or client.poll(0))
    return not rig.node.seen and type(rig.receive(client)[3][0]) is m.GetOk


def test_a_read_between_steps_is_counted_and_timed(rig: Rig) -> None:
    client, timing = rig.client(), rig.server._timing
    while not read_once(rig, client):
        pass  # it arrived together with the connection
    assert timing.outcomes()["get", "ok"] == 1
    assert sum(timing.durations()["get"].buckets) == 1


@pytest.mark.parametrize("obstacle", ["rate limit", "due timer"])
def test_reads_do_not_bypass_admission_or_timers(rig: Rig, obstacle: str) -> None:
    if obstacle == "rate limit":
        rig.server._admission = admission.Admission(1_000, loop.monotonic_ms())
    else:
        rig.node.next_due_ms = lambda: 0
    client = rig.client()
    assert not any(read_once(rig, client) for _ in range(10))


def test_a_read_that_is_already_waiting_needs_no_step(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loop, "monotonic_ms", lambda: 1_000_000)  # no timer becomes due
    client, router = rig.client(), rig.server._router
    rig.server.turn(0)
    client.send(from_client(direct_get(b"\1bk")))
    assert router.poll(int(PATIENCE_S * 1000))
    rig.server._poller.mark_used(router)
    assert type(rig.receive(client)[3][0]) is m.GetOk
    assert not rig.node.seen


def test_upkeep_follows_every_turn_except_a_routine_one(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, node, server = [1_000_000], rig.node, rig.server
    monkeypatch.setattr(loop, "monotonic_ms", lambda: clock[0])
    node.next_due_ms = lambda: 0
    node.cluster.closed = None
    node.step_times.messages = 1  # the step has only handled requests
    assert [server.turn(), server.turn(), server.turn(0)] == [True, False, True]
    clock[0] += loop.UPKEEP_MS
    assert [server.turn(), server.turn()] == [True, False]
    node.step_times.messages = 0
    assert server.turn()
    node.step_times.messages, node.cluster.closed = 1, (m.NOT_READY, "draining")
    assert server.turn()


def test_the_parts_of_a_multipart_frame_are_not_read_as_requests(rig: Rig) -> None:
    client = rig.client()
    while not read_once(rig, client):
        pass
    client.send_multipart([from_client(direct_get(b"\1bk", 1))] * 3)
    client.send(from_client(STATUS))
    assert rig.receive(client)[3] == [m.StatusIs(7, b"{}")]
    assert rig.node.stats["refused_parts"] == 1


# --- Sending ----------------------------------------------------------------------------------


def test_a_step_sends_one_frame_per_receiver(rig: Rig) -> None:
    pull = rig.connected()
    client = rig.client()
    client.send(from_client(*[m.Status(number, 1000, "status") for number in range(9)]))
    rig.turn_until(lambda: len(rig.node.seen) == 9)
    sender, boot, _, messages = rig.receive(client)
    assert (sender, boot, len(messages)) == ("n1", 3, 9)
    rig.send_peer(*[m.Ping(number) for number in range(20)])
    assert [message.seq for message in rig.receive(pull)[3]] == list(range(20))
    assert not pull.poll(50)


@pytest.mark.parametrize(("count", "shared"), [(1, False), (loop.SHARED_FRAMES_MIN, True)])
def test_after_a_large_batch_early_messages_share_the_frame_of_the_acknowledgements(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, count: int, shared: bool
) -> None:
    def prepare(now_ms: int, inbox: list[Any], wall_ms: int) -> list[tuple[str, m.Message]]:
        rig.node.outbox += [("n2", m.Ping(2))] if inbox else []
        return [("n2", m.Ping(1))] if inbox else []

    pull = rig.connected()
    monkeypatch.setattr(rig.node, "prepare", prepare)
    fields = {"ver": 1, "phase": 0, "home": "", "needed": 1, "durable": 0, "actor": b"", "dead": []}
    write = m.Replicate(req=1, timeout_ms=1_000, key=b"k", obj=b"", **fields)
    rig.peer_out().send(frames.encode_frame(rig.tag, "n2", 1, 0, [write] * count))
    assert [message.seq for message in rig.receive(pull)[3]] == ([1, 2] if shared else [1])


def test_after_a_large_batch_a_client_gets_its_early_and_late_responses_in_one_frame(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    def prepare(now_ms: int, inbox: list[Any], wall_ms: int) -> list[tuple[Any, m.Message]]:
        responses = [(client, m.StatusIs(request.req, b"")) for client, request, _ in inbox]
        rig.node.outbox += responses[1:]
        return responses[:1]

    monkeypatch.setattr(rig.node, "prepare", prepare)
    client, numbers = rig.client(), range(loop.SHARED_FRAMES_MIN)
    client.send(from_client(*[m.Status(number, 1000, "status") for number in numbers]))
    assert [message.req for message in rig.receive(client)[3]] == list(numbers)


@pytest.mark.parametrize(
    ("long_steps", "is_stopping", "shared"),
    [(0, False, False), (LONG_STEPS_MIN, False, True), (LONG_STEPS_MIN, True, False)],
)
def test_a_busy_node_sends_synced_messages_with_those_of_the_turn(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, long_steps: int, is_stopping: bool, shared: bool
) -> None:
    pull, now_ms = rig.connected(), loop.monotonic_ms()
    monkeypatch.setattr(loop, "monotonic_ms", lambda: now_ms)
    monkeypatch.setattr(rig.node, "finish_sync", lambda *_: [("n2", m.Ping(1))], raising=False)
    rig.node.step_times = StepTimes()
    for _ in range(long_steps):
        rig.node.step_times.record_long_step(90, now_ms)
    rig.server.finish_sync(wait=is_stopping)
    rig.send_peer(m.Ping(2))
    assert [message.seq for message in rig.receive(pull)[3]] == ([1, 2] if shared else [1])


def test_node_clock_includes_time_spent_suspended(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clocks = {time.CLOCK_MONOTONIC: 3_000_000, time.CLOCK_BOOTTIME: 7_000_000}
    monkeypatch.setattr(time, "clock_gettime_ns", clocks.__getitem__)
    assert loop.monotonic_ms() == 7


def test_large_batches_are_split_so_that_probes_are_not_delayed() -> None:
    big = m.Replicate(1, 9, b"k", 1, 0, "", 0, 0, b"", [], bytes(400_000))
    answer = m.GetOk(1, b"", [[1, bytes(700_000)]], [])
    assert [len(batch) for batch in batches([big] * 5 + [PING] * 3)] == [2, 2, 4]
    assert [len(batch) for batch in batches([answer, answer, PING])] == [1, 2]
    assert [len(batch) for batch in batches([PING] * 1000)] == [1000]
    assert [len(batch) for batch in batches([m.Forwarded(1, frames.pack(answer))] * 2)] == [1, 1]
    keys = m.KeysAre(1, [b"k"], [[b"k", bytes(900_000)]], b"", 0)
    passed_on = m.Forward(1, frames.pack(big), 1, 0)
    assert [len(batch) for batch in batches([keys, passed_on, PING])] == [1, 2]
    chunk = m.Chunk(1, 9, number=1, age_ms=0, is_write=True, size=2, offset=0, data=b"x")
    assert [len(batch) for batch in batches([PING, PING, chunk, chunk])] == [2, 1, 1]


def test_a_large_response_is_announced_in_a_frame_of_its_own(rig: Rig) -> None:
    client = rig.socket(zmq.DEALER)
    client.routing_id = b"reader"
    client.connect(f"tcp://127.0.0.1:{rig.ports[0]}")
    client.send(from_client(STATUS))
    rig.receive(client)
    response = m.GetOk(1, b"", [[1, bytes(700_000)]], [])
    rig.server._outbound.flush([(b"reader", response)], 0)
    assert [rig.receive(client)[3] for _ in range(2)] == [[m.InProgress(1, 700)], [response]]


@pytest.mark.invariant("SQ1", "SQ2")
@pytest.mark.quick
def test_backlog_for_a_down_peer_is_bounded_and_the_core_is_notified_once(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = rig.server._peers._queues["n2"]
    queue.backlog.bytes_max = 3 << 20
    big = m.Replicate(1, 9, b"k", 1, 0, "", 0, 0, b"", [], bytes(900_000))
    for _ in range(10):
        rig.send_peer(big)
    assert queue.backlog.bytes_held <= 3 << 20
    assert rig.node.stats["frames_dropped_full"] == 7
    assert rig.node.gone == ["n2"]
    assert rig.answers()
    # The backlog is also bounded in time, so that a returning peer gets no stale frames.
    monkeypatch.setattr(queue.backlog, "hold_ms", 0)
    rig.turn_until(lambda: queue.backlog.bytes_held == 0)
    assert rig.node.stats["frames_dropped_late"] == 3


@pytest.mark.invariant("SQ3")
@pytest.mark.quick
def test_late_peer_gets_its_backlog_in_order_and_a_new_loss_is_reported(rig: Rig) -> None:
    for seq in range(3):
        rig.send_peer(m.Ping(seq))
    pull = rig.peer_in()
    assert [rig.receive(pull)[3][0].seq for _ in range(3)] == [0, 1, 2]
    assert rig.node.gone == ["n2"]
    pull.close(linger=0)
    rig.turn_until(lambda: rig.send_peer(PING) or len(rig.node.gone) == 2)


def test_client_that_does_not_read_has_a_bounded_backlog_and_blocks_no_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outbound, "CLIENT_BACKLOG_BYTES", 1 << 20)
    rig = Rig(tmp_path, tuning="pending_bytes_max = 1")
    try:
        deaf = rig.client(RCVHWM=1, RCVBUF=65_536)
        deaf.send(from_client(STATUS))
        rig.turn_until(lambda: rig.node.seen)
        token = rig.node.seen[0][0]
        answer = m.StatusIs(7, bytes(200_000))
        while not rig.node.stats["frames_dropped_full"]:
            assert len(rig.node.steps) < 1_000, "never bounded"
            rig.node.outbox.append((token, answer))
            rig.server.turn(0)
        assert rig.server._clients.bytes_held <= 1 << 20
        assert rig.node.budget.bytes_held > rig.server._clients.bytes_held
        assert rig.answers()
        deaf.close(linger=0)
        rig.turn_until(lambda: not rig.server._clients.slow and not rig.node.budget.bytes_held)
    finally:
        rig.close()


def test_responses_count_toward_the_budget_until_the_client_has_read_them(tmp_path: Path) -> None:
    rig = Rig(tmp_path, tuning=f"pending_bytes_max = {16 << 20}")
    try:
        slow, budget = rig.client(RCVHWM=1, RCVBUF=65_536), rig.node.budget
        slow.send(from_client(STATUS))
        rig.receive(slow)
        token = rig.node.seen[0][0]
        rig.node.outbox += [(token, m.StatusIs(7, bytes(2 << 20)))] * 12
        rig.server.turn(0)
        rig.server.turn(0)
        assert not rig.server._clients.slow, "ZeroMQ has accepted all frames"
        assert not budget.has_room(token)
        assert rig.answers()
        for _ in range(12):
            rig.receive(slow)
        rig.turn_until(lambda: budget.bytes_held == 0)
    finally:
        rig.close()


def test_requests_that_wait_for_a_step_count_toward_the_budget(rig: Rig) -> None:
    rig.server._admission = admission.Admission(1, loop.monotonic_ms())
    put = m.Put(1, 1000, b"\1bk", 1, 0, m.AUTO, b"", bytes(16), 0, 0, 0, 0, 0, bytes(5_000))
    rig.server._admission._admitted_per_ms = 1.0  # so that it waits instead of being rejected
    rig.client().send(from_client(put))
    rig.turn_until(lambda: rig.server._admission)
    assert rig.node.budget.bytes_held == 5_000


def test_response_to_a_disconnected_client_is_dropped(rig: Rig) -> None:
    rig.node.outbox.append((b"\0gone", m.StatusIs(1, b"{}")))
    rig.server.turn(0)
    assert rig.node.stats["clients_gone"] == 1


def test_all_slow_clients_together_are_bounded() -> None:
    class Full:
        def send(self, part: bytes, flags: int) -> None:
            raise zmq.Again

    stats: Counter[str] = Counter()
    slow = send_queues.ClientQueues(
        Full(),  # type: ignore[arg-type]
        stats,
        bytes_max=100,
        total_bytes_max=250,
        hold_ms=1_000,
    )
    for number in range(5):
        slow.send(b"%d" % number, bytes(90), 0)
    assert slow.bytes_held == 180
    assert stats["frames_dropped_full"] == 3
    slow.retry(5_000)
    assert (slow.bytes_held, slow.slow) == (0, {})


# --- Faults -----------------------------------------------------------------------------------


def test_faults_are_refused_unless_the_configuration_allows_them(rig: Rig) -> None:
    client = rig.client()
    client.send(from_client(m.Faults(5, 1000, ["n2"])))
    (refusal,) = rig.receive(client)[3]
    assert (type(refusal), refusal.req, refusal.code) == (m.Failed, 5, m.INVALID)
    assert "[node] faults = true" in refusal.text


def test_injected_fault_blocks_both_directions_until_cleared(faulty: Rig) -> None:
    rig = faulty
    pull, push, client = rig.connected(), rig.peer_out(), rig.client()

    def faults(*names: object) -> None:
        client.send(from_client(m.Faults(5, 1000, list(names))))
        assert rig.receive(client)[3] == [m.StatusIs(5, b"{}")]

    faults("n2", 7, None)
    push.send(frames.encode_frame(rig.tag, "n2", 1, 0, [PING]))
    rig.send_peer(PING)
    rig.turn_until(lambda: rig.node.stats["frames_blocked"] == 2)
    assert rig.node.seen == []
    assert rig.node.gone == [], "silence, as on a cut wire"
    assert not pull.poll(50)
    faults()
    push.send(frames.encode_frame(rig.tag, "n2", 1, 0, [m.Ping(2)]))
    rig.send_peer(m.Ping(3))
    rig.turn_until(lambda: rig.node.seen)
    assert rig.receive(pull)[3] == [m.Ping(3)]


# --- Membership changes -----------------------------------------------------------------------

GOSSIP = m.Gossip([3, 2, 2, 8], 5, 77, 1)


def record(port: int, incarnation: int = 1) -> tuple[Any, ...]:
    return (incarnation, "127.0.0.1", port + 1, port, "")


class PeerListener:
    """The listening socket of another node."""

    def __init__(self, rig: Rig) -> None:
        self.rig = rig
        self.port = free_ports(1)[0]
        self.socket = rig.socket(zmq.PULL)
        self.socket.bind(f"tcp://127.0.0.1:{self.port}")

    def hears(self, addressee: str, message: m.Message) -> bool:
        """Return whether a message sent to `addressee` arrives at this socket."""
        self.rig.node.outbox.append((addressee, message))
        deadline = time.monotonic() + PATIENCE_S
        while not self.socket.poll(10):
            if time.monotonic() > deadline:
                return False
            self.rig.server.turn(10)
        received = frames.decode_frame(self.socket.recv(), self.rig.tag, m.FROM_PEER | m.TO_CLIENT)
        return received[3] == [message]


def test_peer_gets_a_send_queue_when_discovered_and_a_new_one_when_it_moves(rig: Rig) -> None:
    cluster, peers = rig.node.cluster, rig.server._peers
    old, new = PeerListener(rig), PeerListener(rig)
    rig.node.outbox.append(("n3", PING))
    rig.server.turn(0)
    assert rig.node.stats["frames_blocked"] == 1, "nobody knows n3"
    cluster.merge("n/n3", record(old.port))
    assert old.hears("n3", m.Ping(2))
    first = peers._queues["n3"].socket
    cluster.merge("n/n3", record(new.port, 2))
    assert new.hears("n3", m.Ping(3))
    assert first.closed
    assert sorted(peers._queues) == ["n2", "n3"]


def test_backlog_follows_a_peer_to_its_new_address(rig: Rig) -> None:
    cluster, new = rig.node.cluster, PeerListener(rig)
    cluster.merge("n/n3", record(free_ports(1)[0]))
    for seq in range(3):
        rig.node.outbox.append(("n3", m.Ping(seq)))
        rig.server.turn(0)
    cluster.merge("n/n3", record(new.port, 2))
    assert [rig.receive(new.socket)[3] for _ in range(3)] == [[m.Ping(seq)] for seq in range(3)]


def test_removed_node_gets_replies_over_a_temporary_connection(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = [1_000_000]
    monkeypatch.setattr(loop, "monotonic_ms", lambda: clock[0])
    cluster, peers, listener = rig.node.cluster, rig.server._peers, PeerListener(rig)
    cluster.merge("n/n3", record(listener.port))
    assert listener.hears("n3", m.Ping(1))
    rig.send_peer(PING)  # n2 is not listening, so the frame is queued
    assert len(peers.polled) == 1
    cluster.merge("w/n3", (1, REMOVED, 1, 0))
    cluster.merge("w/n2", (2, REMOVED, 1, 0))
    rig.server.turn(0)
    assert (peers._queues, peers.polled) == ({}, [])
    assert listener.hears("n3", m.Ping(2))
    assert list(peers._temporary) == ["n3"]
    clock[0] += peers_module.IDLE_MS
    rig.server.turn(0)
    assert not peers._temporary


def test_a_seed_is_reached_by_its_address_until_its_name_is_known(rig: Rig) -> None:
    peers, listener = rig.server._peers, PeerListener(rig)
    seed = f"@127.0.0.1:{listener.port}"
    assert listener.hears(seed, GOSSIP)
    assert (list(peers._temporary), sorted(peers._queues)) == ([seed], ["n2"])
    rig.node.cluster.merge("n/n3", record(listener.port))
    assert listener.hears(seed, GOSSIP)
    assert (list(peers._temporary), sorted(peers._queues)) == ([], ["n2", "n3"])


@pytest.mark.parametrize("host", ["", "not a host", "a:b:c", "*"])
def test_invalid_peer_address_does_not_stop_the_node(rig: Rig, host: str) -> None:
    rig.node.cluster.merge("n/n3", (1, host, 7001, 7101, ""))
    rig.node.outbox += [("n3", PING), (f"@{host}:7101", GOSSIP)]
    rig.server.turn(0)
    assert rig.answers()


@pytest.mark.invariant("PC1")
@pytest.mark.quick
def test_connections_to_non_members_are_bounded(rig: Rig) -> None:
    """PC1."""
    for port in free_ports(3 * peers_module.TEMPORARY_QUEUES_MAX):
        rig.node.outbox.append((f"@127.0.0.1:{port}", GOSSIP))
    rig.server.turn(0)
    peers = rig.server._peers
    assert len(peers._temporary) == peers_module.TEMPORARY_QUEUES_MAX
    assert len(peers.polled) <= peers_module.TEMPORARY_QUEUES_MAX + 1
    assert rig.answers()


def test_non_member_frames_are_accepted_only_with_the_cluster_tag(rig: Rig) -> None:
    """The loop checks only that the sender can be a node. The core decides what it may send."""
    push = rig.peer_out()
    push.send(frames.encode_frame(b"notours!", "n3", 1, 0, [GOSSIP]))
    push.send(frames.encode_frame(rig.tag, "n3", 1, 0, [GOSSIP, PING]))
    rig.turn_until(lambda: len(rig.node.seen) == 2)
    assert [(sender, message) for sender, message, _ in rig.node.seen] == [
        ("n3", GOSSIP),
        ("n3", PING),
    ]
    assert rig.node.stats["refused_cluster"] == 1


def test_stale_boots_are_detected_across_join_and_removal(rig: Rig) -> None:
    """PC1. A boot seen while the node was a non-member still counts after it joins."""
    push, cluster = rig.peer_out(), rig.node.cluster

    def say(boot: int, seq: int, sender: str = "n3") -> None:
        life = boot << frames.IDENT_BITS
        push.send(frames.encode_frame(rig.tag, sender, life, 0, [m.Ping(seq)]))

    def ghosts(count: int) -> None:
        rig.turn_until(lambda: rig.node.stats["frames_of_ghosts"] == count)

    say(5, 1)
    say(4, 2)
    ghosts(1)
    cluster.merge("n/n3", record(free_ports(1)[0]))
    cluster.merge("w/n3", (1, IN, 1, 0))
    rig.server.turn(0)
    say(4, 3)
    ghosts(2)
    cluster.merge("w/n3", (2, REMOVED, 1, 0))
    rig.server.turn(0)
    say(4, 4)
    ghosts(3)
    for number in range(peers_module.NON_MEMBERS_MAX + 50):
        say(1, number, f"x{number}")
    rig.turn_until(lambda: len(rig.node.seen) == peers_module.NON_MEMBERS_MAX + 51)
    assert len(rig.server._peers._non_member_boots) == peers_module.NON_MEMBERS_MAX


@pytest.mark.invariant("PC2")
@pytest.mark.quick
def test_injected_fault_blocks_a_node_before_and_after_it_is_discovered(faulty: Rig) -> None:
    """PC2."""
    rig, listener, push = faulty, PeerListener(faulty), faulty.peer_out()
    client = rig.client()
    client.send(from_client(m.Faults(5, 1000, ["n3"])))
    rig.receive(client)
    push.send(frames.encode_frame(rig.tag, "n3", 1, 0, [PING]))
    rig.turn_until(lambda: rig.node.stats["frames_blocked"] == 1)
    rig.node.cluster.merge("n/n3", record(listener.port))
    rig.node.outbox += [("n3", PING), (f"@127.0.0.1:{listener.port}", GOSSIP)]
    rig.server.turn(0)
    rig.server.turn(0)
    assert rig.node.stats["frames_blocked"] == 3
    assert (rig.node.seen, rig.node.gone) == ([], [])


def test_membership_and_serving_changes_are_each_logged_once(
    rig: Rig, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "dynamo.server")
    cluster = rig.node.cluster

    def said(*items: tuple[str, tuple[Any, ...]]) -> list[str]:
        caplog.clear()
        for key, item in items:
            cluster.merge(key, item)
        rig.server.turn(0)
        rig.server.turn(0)
        return [record.getMessage() for record in caplog.records]

    assert said() == ["not serving client requests: n1 has not heard from another node of "
                      "its ring yet"]  # fmt: skip
    cluster.confirm()
    assert said() == ["serving client requests"]
    assert said(("n/n3", record(7101))) == ["discovered a node that is not a ring member"]
    assert said(("w/n3", (1, IN, 1, 0))) == ["a node has joined the ring"]
    assert said(("n/n3", record(7201, 2))) == ["a node has changed its address"]
    assert said(("n/n3", record(7201, 3))) == []
    assert said(("w/n3", (2, REMOVED, 1, 0))) == ["a node was removed from the ring"]
    assert said(("w/n1", (2, REMOVED, 1, 0))) == [
        "not serving client requests: n1 was removed from the ring: ask another node",
        "a node was removed from the ring",
    ]


def test_every_core_event_has_a_log_message() -> None:
    core = Path(loop.__file__).parent.parent / "core"
    noted = set()
    for file in core.rglob("*.py"):
        noted |= set(re.findall(r'events\.append\(\s*\(\s*"([^"]+)"', file.read_text("utf-8")))
    assert "up" in noted
    assert noted - {"malformed"} <= EVENT_MESSAGES.keys()


# --- Startup and shutdown ---------------------------------------------------------------------


def test_port_in_use_error_names_the_port(rig: Rig) -> None:
    second = Server(rig.settings, StubNode(rig.settings))
    try:
        with pytest.raises(StartError, match=r"client port 127\.0\.0\.1:\d+ is in use"):
            second.open()
    finally:
        second.close()


def test_a_watched_descriptor_wakes_the_loop(rig: Rig) -> None:
    reader, writer = os.pipe()
    server = Server(rig.settings, rig.node, {reader: lambda: server.stop()})
    try:
        os.write(writer, b"x")
        server.run()  # would otherwise never return
    finally:
        server.close()
        os.close(reader)
        os.close(writer)


COMMAND = [sys.executable, "-m", "dynamo", "node", "start"]


class Process:
    """`node start` with its configuration in a directory."""

    def __init__(self, tmp_path: Path, *arguments: str, command: list[str] | None = None) -> None:
        self.popen = subprocess.Popen(
            [*(command or COMMAND), "-c", str(tmp_path / "n1.toml"), *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def ready(self) -> dict[str, Any]:
        assert self.popen.stdout is not None
        line = self.popen.stdout.readline()
        assert line, self.end()
        announcement: dict[str, Any] = json.loads(line)
        return announcement

    def end(self) -> tuple[int, str, str]:
        """Return the exit code, and the remaining stdout and stderr."""
        out, err = self.popen.communicate(timeout=PATIENCE_S)
        return self.popen.returncode, out, err

    def stop(self) -> None:
        if self.popen.poll() is None:
            self.popen.kill()
            self.popen.communicate()


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., Process]]:
    """Write a configuration, which the test may change, and return a function that starts nodes."""
    made: list[Process] = []
    ports = free_ports(2)
    text = (
        f'[node]\nname="n1"\nclient="127.0.0.1:{ports[0]}"\npeer="127.0.0.1:{ports[1]}"\n'
        f'[cluster]\npartitions=8\n[[members]]\nname="n1"\nclient="127.0.0.1:{ports[0]}"\n'
        f'peer="127.0.0.1:{ports[1]}"\n'
    )
    (tmp_path / "n1.toml").write_text(text)
    permit.issue([tmp_path / "n1.toml"])

    def start_one(*arguments: str, command: list[str] | None = None) -> Process:
        made.append(Process(tmp_path, *arguments, command=command))
        return made[-1]

    yield start_one
    for process in made:
        process.stop()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_node_prints_one_ready_line_and_stops_cleanly_on_a_signal(
    start: Callable[..., Process], number: signal.Signals
) -> None:
    process = start()
    line = process.ready()
    assert (line["ready"], line["node"], line["pid"]) == (True, "n1", process.popen.pid)
    host, port = line["client"].split(":")
    socket.create_connection((host, int(port))).close()
    process.popen.send_signal(number)
    code, out, err = process.end()
    assert (code, out) == (0, "")
    assert "serving" in err
    assert "stopping" in err


HANDLING = """
import signal
signal.signal(signal.SIGUSR1, lambda number, frame: None)
from dynamo.cli.main import main
main()
"""


def test_node_keeps_running_after_a_signal_handled_by_a_profiler(
    start: Callable[..., Process],
) -> None:
    process = start(command=[sys.executable, "-c", HANDLING, "node", "start"])
    line = process.ready()
    process.popen.send_signal(signal.SIGUSR1)
    with dynamo.connect(f"dynamo://{line['client']}/b", timeout=10) as store:
        for number in range(3):  # each takes at least one turn of the loop
            store.put(f"key {number}", b"value")
    process.popen.send_signal(signal.SIGTERM)
    assert process.end()[0] == 0


def test_exit_with_stdin_stops_the_node_at_end_of_input(start: Callable[..., Process]) -> None:
    process = start("--exit-with-stdin")
    process.ready()
    assert process.popen.stdin is not None
    process.popen.stdin.write("text is ignored\n")
    process.popen.stdin.flush()
    assert process.end()[0] == 0  # communicate() closes stdin


def test_a_second_process_on_the_directory_or_the_port_is_refused(
    start: Callable[..., Process], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The exit code allows a service manager to retry (see `test_startup_failures`)."""
    start().ready()
    code, out, err = start().end()
    assert (code, out) == (1, "")
    assert "is in use by another node (process" in err
    monkeypatch.setenv("DYNAMO_NODE_DURABILITY", "memory")
    code, out, err = start("--exit-with-stdin").end()
    assert (code, out) == (1, "")
    assert "is in use by another process: stop that process, or choose another port" in err
    assert "Traceback" not in err


def test_the_directory_of_another_cluster_is_refused(
    start: Callable[..., Process], tmp_path: Path
) -> None:
    first = start()
    first.ready()
    first.popen.terminate()
    assert first.end()[0] == 0
    secret = tmp_path / "cluster.secret"
    secret.unlink()
    assert start().end()[0] == 2
    assert not secret.exists()  # a new one would not match the data
    make_ring_secret(secret)
    code, _, err = start().end()
    assert code == 2
    assert "belongs to cluster 'dynamo/" in err
    assert "Traceback" not in err


def test_configuration_error_exits_2_with_one_line(
    start: Callable[..., Process], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DYNAMO_NODE_DURABILITY", "sync")
    code, out, err = start().end()
    assert (code, out) == (2, "")
    assert err == "dynamo: node.durability must be one of fsync, interval, memory, not 'sync'\n"


def test_node_refuses_to_run_under_python_o(start: Callable[..., Process]) -> None:
    code, _, err = start(command=[sys.executable, "-O", *COMMAND[1:]]).end()
    assert code == 2
    assert "cannot run under python -O" in err


FAILING = """
import sys
from dynamo.server import main as server
from dynamo.server import parts
from dynamo.storage import MemoryStore

store = MemoryStore()

def failing(*arguments, **options):
    return store

announce = server._announce
def then_fail(settings, engine):
    announce(settings, engine)
    store.disk_fails = True

parts.open_store, server._announce = failing, then_fail
from dynamo.__main__ import main
sys.exit(main(["node", "start", *sys.argv[1:]]))
"""


def test_failed_commit_exits_without_acknowledging_the_write(start: Callable[..., Process]) -> None:
    process = start(command=[sys.executable, "-c", FAILING])
    line = process.ready()
    with zmq.Context() as context, context.socket(zmq.DEALER) as client:
        client.linger = 0
        client.connect(f"tcp://{line['client']}")
        put = m.Put(1, 1000, b"\1bk", 1, 0, m.BLIND, b"", bytes(16), 0, 1, 0, 0, 0, b"\0v")
        client.send(from_client(put))
        code, _, err = process.end()
        assert code == 1
        assert "the store failed; the uncommitted writes were not acknowledged" in err
        assert not client.poll(50)


def test_json_log_format(start: Callable[..., Process], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DYNAMO_NODE_LOG", "json")
    process = start()
    process.ready()
    process.popen.terminate()
    _, _, err = process.end()
    lines = [json.loads(line) for line in err.splitlines()]
    assert lines[0]["node"] == "n1"
    assert {line["message"] for line in lines} >= {"serving", "stopping"}
