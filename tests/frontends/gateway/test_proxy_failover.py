"""What the shipped nginx.conf does when gateways stop, fail or hang. The gateways are mocks."""

import re
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from select import select

import pytest

from dynamo.frontends.gateway import limits
from tests.support.servers import nginx
from tests.support.servers.gateway import Api, cause
from tests.support.waiting import until

pytestmark = [pytest.mark.net, pytest.mark.thorough]

SETTINGS = re.sub(r"proxy_read_timeout \w+", "proxy_read_timeout 1h", nginx.SHIPPED)
WRITES = [("PUT", "/keys/k"), ("DELETE", "/keys/k"), ("POST", "/counters/k"), ("POST", "/batch")]


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def respond(self):
        gateway = self.server
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        gateway.connection_headers.add(self.headers["Connection"])
        behavior = gateway.behavior
        if self.path == "/livez":
            if behavior == "stop after a probe":
                gateway.stop()
            behavior = 200
        else:
            gateway.requests.append((self.command, self.path, self.headers["Host"], body))
        if behavior == "hang":
            gateway.released.wait()
        if isinstance(behavior, int):
            self.send_response(behavior)
            self.send_header("Content-Length", "0")
            self.end_headers()
        else:
            self.close_connection = True

    do_GET = do_PUT = do_DELETE = do_POST = respond  # noqa: N815

    def log_message(self, *_):
        pass


class MockGateway(ThreadingHTTPServer):
    """`behavior` is a status, "refuse", "close", "hang" or "stop after a probe"."""

    request_queue_size = 64

    def __init__(self, behavior):
        super().__init__(("127.0.0.1", 0), Handler, bind_and_activate=False)
        self.server_bind()
        self.requests, self.released, self.is_running = [], threading.Event(), False
        self.connection_headers = set()
        if behavior != "refuse":
            self.start(behavior)

    def start(self, behavior):
        self.behavior, self.is_running = behavior, True
        self.server_activate()
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def stop(self):
        self.released.set()
        if self.is_running:
            self.shutdown()
        self.socket.close()


@contextmanager
def proxied(*behaviors, settings=SETTINGS):
    """Yield a client of nginx, and its gateways. It prefers them in the given order at first."""
    with ExitStack() as stack:
        gateways = [MockGateway(behavior) for behavior in behaviors]
        for gateway in gateways:
            stack.callback(gateway.stop)

        def lines(line):
            return " ".join(line[0].replace("8098", str(each.server_port)) for each in gateways)

        settings = re.sub(r"server 127\.0\.0\.1:8098[^;]*;", lines, settings)
        settings = settings.replace("worker_processes auto", "worker_processes 3")
        yield Api(stack.enter_context(nginx.proxy("", settings)), "b"), gateways


def with_short_timeout(location):
    pattern = rf"(?s)(location {location} {{.*?proxy_read_timeout) \w+"
    return re.sub(pattern, r"\1 200ms", SETTINGS, count=1)


def count(gateways):
    return sum(len(gateway.requests) for gateway in gateways)


@pytest.mark.parametrize("first", [(), ("refuse",)], ids=["directly", "rerouted"])
@pytest.mark.parametrize("failure", ["close", 500, 503, 504])
def test_a_write_that_was_sent_is_never_repeated(first, failure):
    with proxied(*first, failure, failure) as (api, gateways):
        for number, (method, path) in enumerate(2 * WRITES):
            reply = api.send(method, path, b"")
            assert count(gateways) == number + 1
            if failure == "close":
                assert (reply.status, reply.json()["maybe_applied"]) == (504, True)
            else:
                assert reply.status == failure


@pytest.mark.parametrize(("method", "path"), WRITES)
def test_a_write_is_not_repeated_after_a_timeout_or_on_a_reused_connection(method, path):
    with proxied("hang", 200, settings=with_short_timeout("/")) as (api, gateways):
        assert api.send(method, path, b"").json()["maybe_applied"]
        until(lambda: gateways[0].requests)
        assert count(gateways) == 1
    with proxied(200) as (api, (gateway,)):
        connection, statuses = HTTPConnection(api.url.removeprefix("http://"), timeout=60), []
        for behavior in 200, "close":
            gateway.behavior = behavior
            connection.request(method, api.root + path, b"")
            with connection.getresponse() as response:
                response.read()
                statuses.append(response.status)
        connection.close()
        assert (statuses, len(gateway.requests)) == ([200, 504], 2)


@pytest.mark.parametrize("stopped", [1, 4])
def test_requests_reach_the_only_running_gateway_unchanged(stopped):
    with proxied(*stopped * ["refuse"], 200) as (api, gateways), ThreadPoolExecutor(8) as pool:
        sent = [("PUT", "/keys/a%2F%2Fb?w=1", bytes(limits.BODY_BYTES_MAX))]
        sent += 8 * [(*request, b"1") for request in WRITES] + 8 * [("GET", "/keys/k", b"")]
        assert api.send(*sent[0]).status == 200
        assert {*pool.map(lambda request: api.send(*request).status, sent[1:])} == {200}
    host = api.url.removeprefix("http://")
    expected = [(method, api.root + path, host, body) for method, path, body in sent]
    assert sorted(gateways[-1].requests) == sorted(expected)
    # After "close", nginx could reuse a connection that the gateway is about to close.
    assert gateways[-1].connection_headers == {None}


def test_a_write_is_rerouted_again_if_the_probed_gateway_stops():
    with proxied("refuse", "stop after a probe", 200) as (api, gateways):
        assert (api.put("/keys/k", 1).status, count(gateways)) == (200, 1)


@pytest.mark.parametrize("stopped", [1, 2, 3])
def test_without_a_gateway_nothing_is_applied_and_the_first_to_return_is_used_at_once(stopped):
    with proxied(*stopped * ["refuse"]) as (api, gateways):
        requests = [*WRITES, ("GET", "/keys/k"), ("GET", "/keys/k?wait=1s")]
        for method, path in requests:
            assert cause(api.send(method, path, b"")) == (503, "GatewayUnavailable")
        gateways[-1].start(200)
        assert {api.send(method, path, b"").status for method, path in requests} == {200}


@pytest.mark.parametrize("failure", ["close", 503])
def test_a_read_tries_each_gateway_once(failure):
    with proxied(failure, failure, failure) as (api, gateways):
        assert api.get("/keys/k").status == 503
        assert [len(gateway.requests) for gateway in gateways] == [1, 1, 1]
        gateways[1].behavior = 200
        assert api.get("/keys/k").status == 200


@pytest.mark.parametrize("method", ["GET", "PUT"])
def test_requests_avoid_a_hung_gateway_even_if_its_client_has_left(method):
    with proxied("hang", 200) as (api, (hung, _)):
        port = int(api.url.rpartition(":")[2])

        for _ in range(40):
            stalled = len(hung.requests)
            with socket.create_connection(("127.0.0.1", port)) as client:
                client.sendall(f"{method} {api.root}/keys/k HTTP/1.0\r\n\r\n".encode())
                until(lambda n=stalled: len(hung.requests) > n or select([client], [], [], 0)[0])
        # Each of nginx's three workers may count a request for a moment after its response.
        assert 1 <= len(hung.requests) <= 4


@pytest.mark.parametrize(
    ("location", "paths"),
    [
        ("@read", ["/keys/k", "/groups/g/sets/k?r=1", "/keys/-?key=wait%3D1", "/keys/a&wait=1"]),
        (
            "@slow_read",
            ["/keys", "/groups?prefix=/keys/", "/groups/keys/keys", "/keys/k?timeout=9"],
        ),
        ("@short_wait", ["/keys/k?wait=30s", "/groups/g/keys?r=1&wait=500ms&timeout=1"]),
        ("@long_wait", ["/keys/k?wait=31", "/keys/k?wait=5m", "/keys/k?r=1&w%61it=300s"]),
    ],
)
def test_each_kind_of_read_has_its_own_timeout(location, paths):
    with proxied("hang", settings=with_short_timeout(location)) as (api, _):
        for path in paths:
            assert cause(api.get(path)) == (503, "GatewayUnavailable")
