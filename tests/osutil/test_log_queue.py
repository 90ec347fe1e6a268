"""A log that is not read, or cannot be written, blocks neither a node nor the gateway."""

from __future__ import annotations

import json
import os
import select
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

import dynamo
from dynamo.admin.progress import wait_until
from dynamo.admin.transport import AdminTransport
from dynamo.embedded.processes import free_ports
from dynamo.net.addresses import Address
from dynamo.osutil import log_queue
from dynamo.osutil.log_queue import DROPPED, LogQueue
from dynamo.server.startup import permit
from tests.support.commands import Out, run_text

PATIENCE_S = 60


class FullPipe:
    """A pipe that has no room until it is read."""

    def __init__(self) -> None:
        self.reader, self.writer = os.pipe()
        os.set_blocking(self.writer, False)
        for size in (4096, 1):
            with suppress(BlockingIOError):
                while True:
                    os.write(self.writer, b"\n" * size)
        os.set_blocking(self.writer, True)

    def lines_until(self, text: str) -> list[str]:
        """Read until a line that contains `text` is complete."""
        data = b""
        while text.encode() not in data or not data.endswith(b"\n"):
            assert select.select([self.reader], [], [], PATIENCE_S)[0], data.strip()
            data += os.read(self.reader, 1 << 16)
        return data.decode().strip().splitlines()


@pytest.fixture
def pipe() -> Iterator[FullPipe]:
    full = FullPipe()
    yield full
    os.close(full.reader)
    os.close(full.writer)


@pytest.mark.parametrize("is_blocking", [True, False])
def test_full_queue_drops_its_oldest_lines_and_reports_their_number(
    pipe: FullPipe, monkeypatch: pytest.MonkeyPatch, is_blocking: bool
) -> None:
    monkeypatch.setattr(log_queue, "QUEUE_BYTES_MAX", len("line 00\n") * 2)
    os.set_blocking(pipe.writer, is_blocking)
    queue = LogQueue(pipe.writer)
    queue.write(b"first\n")
    assert wait_until(lambda: queue.blocked_s > 0, PATIENCE_S, 0.01)
    for number in range(50):
        queue.write(b"line %02d\n" % number)
    assert queue.dropped_lines == 48
    assert pipe.lines_until("line 49") == ["first", f"{DROPPED} count=48", "line 48", "line 49"]
    assert wait_until(lambda: not queue.blocked_s, PATIENCE_S, 0.01)


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full")
def test_lines_that_a_full_disk_rejects_are_reported_once_it_has_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_queue, "RETRY_S", 0.01)
    with open("/dev/full", "wb") as log, open(tmp_path / "log", "wb") as with_room:
        queue = LogQueue(log.fileno())
        queue.write(b"one\n")
        queue.write(b"two\nthree\n")
        assert wait_until(lambda: queue.dropped_lines == 3, PATIENCE_S, 0.01)
        assert queue.blocked_s > 0
        os.dup2(with_room.fileno(), log.fileno())
        assert wait_until(lambda: not queue.blocked_s, PATIENCE_S, 0.01), "without a further line"
        queue.write(b"four\n")
        queue.drain()
    assert (tmp_path / "log").read_text() == f"{DROPPED} count=3\nfour\n"


ENDS = """
import sys
import threading
from dynamo.osutil import log_queue
from dynamo.server.monitoring import logs
log_queue.EXIT_STALL_S = log_queue.EXIT_WAIT_S = 60
log_queue.install()
logs.setup("n1", "json", "info")
for _ in range(2_000):
    print("x" * 1_000, file=sys.stderr)
print("queued", flush=True)
"""


@pytest.mark.parametrize(
    ("ending", "code"),
    [
        ("sys.exit('last line')", 1),
        ("raise RuntimeError('last' + ' line')", 1),
        ("print('last line', file=sys.stderr); log_queue.exit_now(2)", 2),
    ],
    ids=["exit", "crash", "immediate exit"],
)
def test_queued_lines_are_written_before_the_process_ends(
    pipe: FullPipe, ending: str, code: int
) -> None:
    with running([sys.executable, "-c", ENDS + ending], subprocess.PIPE, pipe.writer) as process:
        assert process.stdout.readline() == b"queued\n"
        lines = pipe.lines_until("last line")
        assert process.wait(PATIENCE_S) == code
    notices = [json.loads(line) for line in lines if DROPPED in line]
    assert {(x["node"], x["level"]) for x in notices} == {("n1", "warning")}
    assert sum(x["count"] for x in notices) + lines.count("x" * 1_000) == 2_000


@contextmanager
def running(command: list[str], stdout: int, stderr: int) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, stdout=stdout, stderr=stderr) as process:
        try:
            yield process
        finally:
            process.kill()


def send_invalid_http(port: int) -> bytes:
    """Return the start of the response to a request that the gateway logs."""
    with (
        suppress(ConnectionRefusedError),
        socket.create_connection(("127.0.0.1", port), PATIENCE_S) as connection,
    ):
        connection.sendall(b"not HTTP\r\n\r\n")
        return connection.recv(12)
    return b""


@pytest.mark.net
@pytest.mark.thorough
def test_node_serves_reports_and_stops_while_its_output_is_blocked(
    pipe: FullPipe, tmp_path: Path, capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, peer = free_ports(2)
    member = f'name="n1"\nclient="127.0.0.1:{client}"\npeer="127.0.0.1:{peer}"\n'
    (tmp_path / "n1.toml").write_text(
        f"[node]\n{member}[cluster]\npartitions=8\n[[members]]\n{member}"
    )
    permit.issue([tmp_path / "n1.toml"])
    command = [sys.executable, "-m", "dynamo", "node", "start", "-c", str(tmp_path / "n1.toml")]
    url, nodes = f"dynamo://127.0.0.1:{client}", {"n1": Address("127.0.0.1", client)}
    monkeypatch.setattr("dynamo.admin.health.checks.LOG_BLOCKED_S", 0)
    with running(command, pipe.writer, pipe.writer) as node:
        assert wait_until(lambda: AdminTransport().status(nodes, "status", 1), PATIENCE_S, 0.01)
        with dynamo.connect(url, timeout=PATIENCE_S) as kv:
            kv["greeting"] = "hello"
            assert kv["greeting"] == "hello"
        assert "n1 cannot write its log" in "".join(
            run_text(capsys, "health", "--wait", "60s", "--url", url)
        )
        node.terminate()
        assert node.wait(PATIENCE_S) == 0


@pytest.mark.net
@pytest.mark.thorough
@pytest.mark.parametrize("workers", ["1", pytest.param("2", marks=pytest.mark.slow)])
def test_gateway_serves_and_stops_while_its_output_is_blocked(pipe: FullPipe, workers: str) -> None:
    pytest.importorskip("uvicorn", reason="needs the web extra")
    port, absent = free_ports(2)
    command = [sys.executable, "-m", "dynamo", "gateway", "--port", str(port), "--workers", workers]
    command += ["--url", f"dynamo://127.0.0.1:{absent}?timeout=100ms"]
    with running(command, pipe.writer, pipe.writer) as gateway:
        assert wait_until(lambda: send_invalid_http(port), PATIENCE_S, 0.05)
        assert {send_invalid_http(port) for _ in range(5)} == {b"HTTP/1.1 400"}
        gateway.terminate()
        assert gateway.wait(PATIENCE_S) == 0


def test_caller_does_not_wait_for_a_finalizer_that_logs_in_the_writer_thread() -> None:
    handler_lock = threading.Lock()

    class CollectingQueue(LogQueue):
        def _take(self) -> bytes:
            with handler_lock:  # as if the garbage collector ran such a finalizer here
                return super()._take()

    reader, writer = os.pipe()
    queue = CollectingQueue(writer)
    caller = threading.Thread(target=queue.write, args=(b"line\n",), daemon=True)
    with handler_lock:
        caller.start()
        caller.join(5)
        assert not caller.is_alive()
    assert os.read(reader, 100) == b"line\n"
    os.close(reader)
    os.close(writer)
