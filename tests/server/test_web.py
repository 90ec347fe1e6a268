"""A node's metrics and health HTTP port: responses, exposure and resistance to slow clients.

The last section tests the request counters behind it directly.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

import dynamo
from dynamo.cli.main import main
from dynamo.core.base import messages as m
from dynamo.embedded import layout
from dynamo.embedded.pidfile import until
from dynamo.embedded.processes import NodeProcess, free_ports
from dynamo.net.addresses import Address
from dynamo.server.config import ConfigError, load
from dynamo.server.loop import Server
from dynamo.server.monitoring import http_process, web
from dynamo.server.monitoring.http_process import HttpProcess
from dynamo.server.monitoring.timing import SAMPLE_MASK, TRACKED_MAX, RequestStats
from dynamo.server.network.sockets import StartError
from dynamo.server.startup import permit
from tests.support.fakes.stub_node import StubNode, write_settings
from tests.support.waiting import is_running

pytestmark = pytest.mark.thorough

parser = pytest.importorskip("prometheus_client.parser", reason="needs the metrics extra")

HOST = "127.0.0.1"


class SingleNode:
    """A ring of one node with an HTTP port."""

    def __init__(self, tmp_path: Path) -> None:
        client, peer, self.port = free_ports(3)
        self.url = f"dynamo://{HOST}:{client}"
        self.sections = layout.sections("fsync", layout.with_defaults({}))
        self.sections["node"]["metrics"] = f"{HOST}:{self.port}"
        addresses = {"client": f"{HOST}:{client}", "peer": f"{HOST}:{peer}"}
        self.sections["members"] = {"n1": addresses}
        self.directory = tmp_path / "n1"
        self.process = NodeProcess("n1", self.directory, Address(HOST, client), Address(HOST, peer))
        self.directory.mkdir()
        permit.issue([self.directory / "node.toml"])
        self.start()

    def start(self) -> None:
        self.process.launch(self.sections)
        self.process.await_serving()

    def get(self, path: str, method: str = "GET") -> tuple[int, str]:
        return ask(self.port, path, method)

    def health(self) -> tuple[int, dict[str, Any]]:
        status, body = self.get("/healthz")
        assert body.endswith("}\n")
        report: dict[str, Any] = json.loads(body)
        return status, report

    def await_health(self, status: int) -> dict[str, Any]:
        deadline = time.monotonic() + 20
        while True:
            report = self.health()
            if report[0] == status:
                return report[1]
            assert time.monotonic() < deadline, report
            time.sleep(0.1)


def ask(port: int, path: str, method: str = "GET") -> tuple[int, str]:
    connection = HTTPConnection(HOST, port, timeout=20)
    try:
        connection.request(method, path)
        answer = connection.getresponse()
        return answer.status, answer.read().decode()
    finally:
        connection.close()


def samples(text: str) -> dict[tuple[str, tuple[str, ...]], float]:
    """Parse metrics as Prometheus does, into (name, label values) -> value."""
    return {
        (sample.name, tuple(sample.labels.values())): sample.value
        for family in parser.text_string_to_metric_families(text)
        for sample in family.samples
    }


@pytest.fixture(scope="module")
def lone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SingleNode]:
    made = SingleNode(tmp_path_factory.mktemp("web"))
    yield made
    made.process.kill()


@pytest.mark.net
def test_serving_node_is_healthy_and_counts_client_requests(lone: SingleNode) -> None:
    assert lone.await_health(200) == {"node": "n1", "ready": True, "why": ""}
    with dynamo.connect(lone.url, timeout=10) as kv:
        for number in range(40):
            kv[f"k{number}"] = number
            assert kv[f"k{number}"] == number
    time.sleep(web.CACHE_S)
    status, text = lone.get("/metrics")
    assert status == 200
    scraped = samples(text)
    assert scraped["dynamo_requests_total", ("put", "ok")] == 40
    assert scraped["dynamo_requests_total", ("get", "ok")] == 40
    timed = [scraped["dynamo_request_duration_seconds_count", (kind,)] for kind in ("put", "get")]
    assert 0 < sum(timed) <= 8
    assert scraped["dynamo_keys", ()] == 40
    assert scraped["dynamo_ready", ()] == 1
    assert scraped["process_resident_memory_bytes", ()] > 1 << 20


@pytest.mark.net
def test_other_paths_methods_and_garbage_are_refused(lone: SingleNode) -> None:
    assert lone.get("/")[0] == lone.get("/metrics/x")[0] == 404
    assert lone.get("/metrics", "POST")[0] == lone.get("/healthz", "DELETE")[0] == 405
    assert lone.get("/healthz?x=1", "HEAD") == (200, "")
    for garbage in (os.urandom(200) + b"\r\n\r\n", b"GET\r\n\r\n", b"GET /healthz SSH-2.0\r\n\r\n"):
        assert exchange(lone.port, garbage).startswith(b"HTTP/1.1 400 ")
    endless = b"GET /metrics HTTP/1.1\r\nX: " + b"x" * 3 * web.REQUEST_BYTES
    assert exchange(lone.port, endless).startswith(b"HTTP/1.1 400 ")


def exchange(port: int, sent: bytes) -> bytes:
    with socket.create_connection((HOST, port), timeout=20) as made:
        made.sendall(sent)
        return made.recv(1_000)


@pytest.mark.net
def test_idle_and_non_reading_connections_do_not_block_others(lone: SingleNode) -> None:
    began = time.monotonic()
    idle = [socket.create_connection((HOST, lone.port), timeout=20) for _ in range(50)]
    deaf = socket.socket()
    deaf.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
    deaf.connect((HOST, lone.port))
    deaf.sendall(b"GET /metrics HTTP/1.1\r\n\r\n")
    try:
        for _ in range(5):
            assert lone.health()[0] == 200
            assert lone.get("/metrics")[0] == 200
        # No request waited for them to time out.
        assert time.monotonic() - began < web.REQUEST_TIMEOUT_S
        for each in idle:  # they are closed eventually, or at once if evicted
            with suppress(ConnectionResetError):
                assert each.recv(1) == b""
    finally:
        for each in (*idle, deaf):
            each.close()


@pytest.mark.net
def test_paused_node_is_unhealthy_until_resumed(lone: SingleNode) -> None:
    lone.await_health(200)
    lone.process.pause()
    try:
        report = lone.await_health(503)
        assert report["ready"] is False
        assert "n1 is stalled" in report["why"]
        assert lone.get("/metrics")[0] == 503
    finally:
        lone.process.resume()
    lone.await_health(200)


@pytest.mark.net
def test_http_port_returns_after_its_process_or_the_node_is_killed(lone: SingleNode) -> None:
    lone.await_health(200)
    (answering,) = children(lone.process.pid)
    os.kill(answering, signal.SIGTERM)  # ignored, as it may be sent to the whole group
    assert lone.health()[0] == 200
    os.kill(answering, signal.SIGKILL)
    lone.await_health(200)
    (answering,) = children(lone.process.pid)
    lone.process.kill()
    lone.start()  # immediately: the port has been released by then
    lone.await_health(200)
    assert until(lambda: not is_running(answering), 20)


def children(pid: int) -> list[int]:
    pids = []
    for task in Path(f"/proc/{pid}/task").iterdir():
        pids += [int(child) for child in (task / "children").read_text().split()]
    return pids


@pytest.mark.net
def test_stalled_event_loop_is_reported_during_the_stall(tmp_path: Path) -> None:
    """Runs the real loop around a stub core that blocks."""

    awake = threading.Event()
    awake.set()

    class Sleeper(StubNode):
        def commit(self) -> list[tuple[Any, m.Message]]:
            assert awake.wait(60)
            return super().commit()

        def next_due_ms(self) -> int:
            return self.now_ms + 50

    *ports, port = free_ports(5)
    settings = write_settings(tmp_path, ports, False, "")
    node = Sleeper(settings)
    http = HttpProcess("n1", Address(HOST, port))
    report = {"node": "n1", "ready": True, "why": "", "metrics": []}
    answers: list[float] = []

    def answer() -> None:
        answers.append(time.monotonic())
        http.send_report(report)

    server = Server(settings, node, {http.descriptor: answer})
    http.open()
    running = threading.Thread(target=server.run)
    running.start()
    try:
        for _ in range(100):
            assert ask(port, "/healthz")[0] == 200
        # However many requests arrive, the loop is queried only once a second.
        assert all(later - one > 0.9 for one, later in pairwise(answers))
        awake.clear()  # the next step lasts until the stall has been reported
        assert until(lambda: ask(port, "/healthz")[0] != 200, 20)
        status, body = ask(port, "/healthz")
        awake.set()
        assert status == 503
        assert "n1 is stalled" in json.loads(body)["why"]
        deadline = time.monotonic() + 20
        while ask(port, "/healthz")[0] != 200:
            assert time.monotonic() < deadline
    finally:
        awake.set()
        server.stop()
        running.join()
        server.close()
        http.close()


@pytest.mark.net
@pytest.mark.parametrize("restarted", [False, True])
def test_a_report_larger_than_the_socket_buffer_arrives_whole(
    restarted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_process, "SEND_BUFFER_BYTES", 8 << 10)
    (port,) = free_ports(1)
    report = {"node": "n1", "ready": True, "why": "é\n" * 100_000, "metrics": []}
    with closing(HttpProcess("n1", Address(HOST, port))) as http, ThreadPoolExecutor() as pool:
        if restarted:  # an earlier process exited after reading the start of a report
            http._child_socket.send(b"?")
            http.send_report(report | {"why": "x" * 100_000})
            http._child_socket.recv(100)
        http.open()
        status = 0
        while status != 200:
            response = pool.submit(ask, port, "/healthz")
            while not response.done():
                if select.select([http.descriptor], [], [], 0.01)[0]:
                    http.send_report(report)
            status, body = response.result()
    assert json.loads(body)["why"] == report["why"]


# --- listening addresses --------------------------------------------------------------------------


def test_a_missing_package_is_named_with_the_command_that_installs_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("dynamo.server.monitoring.exposition.find_spec", lambda name: None)
    with pytest.raises(StartError, match=r"pip install 'dynamo-ring\[metrics\]'"):
        HttpProcess("n1", Address(HOST, 1))


@pytest.mark.net
def test_metrics_port_in_use_fails_at_startup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_process, "BIND_S", 0.1)
    with socket.create_server((HOST, 0)) as taken:
        http = HttpProcess("n1", Address(HOST, taken.getsockname()[1]))
        with pytest.raises(StartError, match=r"Choose another one for node\.metrics"):
            http.open()
        http.close()


@pytest.mark.net
def test_a_process_that_cannot_be_started_is_retried(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (port,) = free_ports(1)
    monkeypatch.setattr(http_process, "RESTART_S", 0.01)
    http = HttpProcess("n1", Address(HOST, port))
    try:
        with monkeypatch.context() as patch:
            patch.setattr("sys.executable", "/missing/python")
            http.open()
            while "cannot start the metrics HTTP process" not in caplog.text:
                assert http._supervisor.is_alive()
                time.sleep(0.01)
        assert ask(port, "/missing")[0] == 404
    finally:
        http.close()


def test_non_loopback_metrics_address_requires_an_explicit_opt_in(tmp_path: Path) -> None:
    file = tmp_path / "n1.toml"
    member = '[[members]]\nname="n1"\nclient="127.0.0.1:7001"\npeer="127.0.0.1:7101"\n'

    def settings(address: str, line: str = "", **more: Any) -> Any:
        file.write_text(f'[node]\nname="n1"\nmetrics="{address}"\n{line}\n{member}')
        return load(file, {}, **more)

    assert settings("127.0.0.1:9101").metrics == Address(HOST, 9101)
    assert settings("").metrics is None
    with pytest.raises(ConfigError, match=r"set open_metrics = true .* 127\.0\.0\.1:9101"):
        settings("10.0.0.1:9101")
    for said in (
        settings("10.0.0.1:9101", "open_metrics = true"),
        settings("10.0.0.1:9101", open_metrics=True),
        settings("10.0.0.1:9101", insecure=True),
    ):
        assert said.metrics == Address("10.0.0.1", 9101)
    with pytest.raises(ConfigError, match="choose another port"):
        settings("127.0.0.1:7001")


@pytest.mark.parametrize("flag", ["--insecure", "--open-metrics"])
def test_open_metrics_flag_does_not_imply_insecure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flag: str
):
    seen: list[Any] = []
    serve = "dynamo.server.main.serve_and_rebuild"
    monkeypatch.setattr(serve, lambda settings, *rest: seen.append(settings))
    monkeypatch.setattr("dynamo.server.main.catch_signals", lambda: -1)
    monkeypatch.setattr("dynamo.server.main.logs.setup", lambda *about: None)
    file = tmp_path / "n1.toml"
    mine = 'name="n1"\nclient="{0}:7001"\npeer="{0}:7101"\n'
    text = f'[node]\nmetrics="10.0.0.1:9101"\n{mine}[[members]]\n{mine}'
    for host in (HOST, "10.0.0.1"):
        file.write_text(text.replace("{0}", host))
        main(["node", "start", "-c", str(file), flag])
    assert [loaded.auth_mode for loaded in seen] == ["loopback", "open"][
        : 1 + (flag == "--insecure")
    ]


# --- request counters -----------------------------------------------------------------------------


def put(req: int) -> m.Message:
    return m.Put(req, 1_000, b"k", 0, 0, 0, b"", b"", 0, 0, 0, 0, 0, b"")


def get(req: int) -> m.Message:
    return m.Get(req, 1_000, b"k", 0, 0, 0, 0, 0)


def failed(req: int, code: int) -> m.Message:
    return m.Failed(req, code, "", 0, 0, [], [], 0, 0)


def test_outcomes_are_counted_by_request_kind() -> None:
    timing = RequestStats(10_000)
    timing.record_requests(
        b"c", [put(16), get(2), get(3), put(4), m.Status(5, 9, "status")], 100, 103
    )
    timing.record_requests(b"d", [put(2)], 100, 103)
    timing.record_responses(
        b"c",
        [
            failed(16, m.UNAVAILABLE), failed(2, m.TIMED_OUT), m.GetOk(3, b"", [], []),
            m.Conflict(4, b"", []), failed(5, m.DENIED),
        ],
        110,
    )  # fmt: skip
    assert {key: count for key, count in timing.outcomes().items() if count} == {
        ("put", "unavailable"): 1,
        ("put", "conflict"): 1,
        ("get", "timed_out"): 1,
        ("get", "ok"): 1,
    }
    assert timing.durations()["put"].total_ms == 10
    # The first one is now in the previous window.
    timing.record_requests(b"d", [put(3)], 11_000, 11_000)
    timing.record_responses(
        b"d", [failed(2, m.TIMED_OUT), m.PutOk(3, b"", [], [], [], b"")], 11_001
    )
    assert timing.outcomes()["put", "timed_out"] == timing.outcomes()["put", "ok"] == 1
    assert timing.tracked == 0


def test_one_request_in_16_is_timed_and_memory_is_bounded() -> None:
    timing = RequestStats(10_000)
    gets = [get(req) for req in range(160)]
    timing.record_requests(b"c", gets, 0, 0)
    timing.record_responses(b"c", [m.GetOk(req, b"", [], []) for req in range(160)], 30)
    assert sum(timing.durations()["get"].buckets) == 160 // (SAMPLE_MASK + 1)
    assert timing.outcomes()["get", "ok"] == 160
    for first in range(0, 5 * TRACKED_MAX, 1_000):  # never answered
        timing.record_requests(b"c", [put(req) for req in range(first, first + 1_000)], 0, 0)
    assert timing.tracked <= 2 * (TRACKED_MAX + 1_000)
    timing.record_requests(b"c", [put(16)], 0, 0)
    timing.record_responses(b"c", [m.PutOk(16, b"", [], [], [], b"")], 7)
    assert timing.durations()["put"].total_ms == 7
