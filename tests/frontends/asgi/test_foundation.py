"""The ASGI foundation, on a real uvicorn server."""

import signal
import subprocess
import sys

import pytest
from starlette.routing import Route

from dynamo.frontends import asgi
from dynamo.frontends.asgi.application import application, bearer_token
from dynamo.frontends.asgi.guard import ANY_HOST
from dynamo.frontends.asgi.responses import HttpError, json_response
from dynamo.frontends.asgi.serving import LOOPBACK, ServerError, listen, serve_in_thread
from tests.support.servers.http_client import fetch

pytestmark = pytest.mark.net


async def token(request):
    return json_response(bearer_token(request).decode())


async def timeout(request):
    raise HttpError(504, "no quorum", error="Timeout", maybe_applied=True, details={"acks": 1})


async def bug(request):
    raise RuntimeError("private detail")


ROUTES = [Route("/", token), Route("/timeout", timeout), Route("/bug", bug, methods=["GET", "PUT"])]


@pytest.fixture(scope="module")
def url():
    with serve_in_thread(application(ROUTES, hosts=["KV.test"]), listen(LOOPBACK, 0)) as base:
        yield base


@pytest.mark.parametrize(
    "host", ["localhost:9", "localhost:", "127.0.0.2", "[::1]:80", "kv.TEST:443"]
)
def test_loopback_and_listed_hosts_are_allowed_on_any_port(url, host):
    assert fetch(url, headers={"Host": host, "Origin": f"http://{host}"}).status == 200


@pytest.mark.parametrize("host", ["other.test", "127.0.0.1.other.test", "a~b.test:", ""])
def test_other_hosts_are_rejected(url, host):
    reply = fetch(url, headers={"Host": host})
    assert (reply.status, reply.json()["error"]) == (403, "HostNotAllowed")


@pytest.mark.parametrize(
    "host", ["localhost:1@a.test", "localhost/x", "a b", "localhost:x", "[::1"]
)
def test_a_malformed_host_is_a_bad_request(url, host):
    reply = fetch(url, headers={"Host": host})
    assert (reply.status, reply.json()["error"]) == (400, "InvalidHeader")


@pytest.mark.parametrize("origin", ["http://other.test", "null", "http://127.0.0.1:1"])
def test_other_origins_are_rejected(url, origin):
    reply = fetch(url, headers={"Origin": origin})
    assert (reply.status, reply.json()["error"]) == (403, "OriginNotAllowed")


def test_allowing_any_host_still_checks_the_origin():
    with serve_in_thread(application(ROUTES, hosts=[ANY_HOST]), listen(LOOPBACK, 0)) as url:
        assert fetch(url, headers={"Host": "a.test"}).status == 200
        assert fetch(url, headers={"Host": "a.test", "Origin": "http://b.test"}).status == 403


@pytest.mark.parametrize(
    ("method", "path", "status", "error", "maybe_applied"),
    [
        ("GET", "/missing%FF", 404, "NotFound", False),
        ("POST", "/", 405, "MethodNotAllowed", False),
        ("GET", "/timeout", 504, "Timeout", True),
        ("GET", "/bug", 500, "InternalServerError", False),
        ("PUT", "/bug", 500, "InternalServerError", True),
    ],
)
def test_errors_are_json_with_security_headers(url, method, path, status, error, maybe_applied):
    reply = fetch(url, path, method)
    body = reply.json()
    assert (reply.status, body["error"], body["maybe_applied"]) == (status, error, maybe_applied)
    assert "private" not in body["message"]
    assert "default-src 'none'" in reply.headers["Content-Security-Policy"]
    assert reply.headers["X-Content-Type-Options"] == "nosniff"
    assert reply.headers["Cache-Control"] == "no-store"


@pytest.mark.parametrize(("header", "expected"), [("bearer abc", "abc"), ("Basic abc", "")])
def test_bearer_token(url, header, expected):
    assert fetch(url, headers={"Authorization": header}).json() == expected


def test_an_offer_to_upgrade_keeps_the_body_and_logs_nothing(monkeypatch, caplog):
    async def echo(request):
        return json_response((await request.body()).decode())

    # The automatic choice depends on whether httptools is installed, so it must not be used.
    monkeypatch.setattr("uvicorn.protocols.http.auto.AutoHTTPProtocol", None)
    app = application([Route("/", echo, methods=["PUT"])])
    with serve_in_thread(app, listen(LOOPBACK, 0)) as url:
        offer = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": ""}
        assert fetch(url, "/", "PUT", offer, b"tea").json() == "tea"
    assert not [record for record in caplog.records if record.name == "uvicorn.error"]


def test_a_port_in_use_is_reported_with_a_fix():
    with listen(LOOPBACK, 0) as taken, pytest.raises(ServerError, match=r"in use.*--port 0"):
        listen(LOOPBACK, taken.getsockname()[1])


def test_a_missing_extra_is_reported_with_the_install_command(monkeypatch):
    asgi.require("dynamo console")
    monkeypatch.setitem(sys.modules, "uvicorn", None)
    with pytest.raises(asgi.MissingExtra, match=r"requires uvicorn.*install 'dynamo-ring\[web\]'"):
        asgi.require("dynamo console")


SERVER = """
from dynamo.frontends.asgi.application import application
from dynamo.frontends.asgi.serving import *
listener = listen(LOOPBACK, 0)
print(url_of(listener), flush=True)
serve(application([]), listener)
print("cleaned up")
"""


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_serve_returns_after_a_signal(number):
    with subprocess.Popen([sys.executable, "-c", SERVER], stdout=subprocess.PIPE, text=True) as run:
        try:
            assert fetch(run.stdout.readline().strip()).status == 404
        finally:
            run.send_signal(number)
        assert (run.stdout.read(), run.wait()) == ("cleaned up\n", 0)
