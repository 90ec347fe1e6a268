"""Failures of the ring, injected with a fake client, and the gateway's own limits."""

import socket
from contextlib import contextmanager
from http.client import HTTPResponse
from urllib.parse import urlsplit

import pytest

import dynamo
from dynamo.frontends.gateway import limits
from dynamo.frontends.gateway.app import Gateway
from dynamo.testing import FakeAsyncClient
from tests.support.servers.gateway import Api, cause, running
from tests.support.servers.http_client import Reply, fetch
from tests.support.waiting import until

pytestmark = [pytest.mark.net, pytest.mark.thorough]


@pytest.fixture
def fake():
    return FakeAsyncClient()


@pytest.fixture
def gateway(fake, monkeypatch):
    monkeypatch.setattr(limits, "REQUESTS_MAX", 2)
    monkeypatch.setattr(limits, "BUFFERED_BYTES_MAX", 1000)
    return Gateway(lambda key: fake)


@pytest.fixture
def api(gateway):
    with running(gateway) as url:
        yield Api(url, "default")


@contextmanager
def unfinished_put(api, header, sent=b""):
    """Send the start of a request, and yield a function that waits for the response."""
    address = urlsplit(api.url)
    with socket.create_connection((address.hostname, address.port), 60) as connection:
        head = f"PUT {api.root}/keys/k HTTP/1.1\r\nHost: localhost\r\n{header}\r\n\r\n"
        connection.sendall(head.encode() + sent)

        def reply():
            with HTTPResponse(connection) as response:
                response.begin()
                return Reply(response.status, response.headers, response.read())

        yield reply


def test_each_failure_has_its_status_and_cause(api, fake):
    for error, status in {
        dynamo.QuorumUnavailable: 503,
        dynamo.ConnectionFailed: 503,
        dynamo.DiskFull: 503,
        dynamo.Overloaded: 429,
        dynamo.AccessDenied: 403,
        dynamo.TooManySiblings: 409,
    }.items():
        fake.fail("k", error, times=2)
        reply = api.put("/keys/k", 1)
        assert cause(reply) == (status, error.__name__)
        assert ("Retry-After" in reply.headers) == (status in (429, 503))
        assert api.batch({"op": "put", "key": "k", "value": 1})[0]["status"] == status


def test_a_timeout_is_a_504_only_if_a_write_may_have_been_applied(api, fake):
    fake.time_out("k", times=4, applied=False)
    assert cause(api.get("/keys/k")) == (503, "QuorumTimeout")
    for reply in (api.put("/keys/k", 1), api.post("/counters/k", {"increment": 1})):
        assert (reply.status, reply.json()["maybe_applied"]) == (504, True)
    (unknown,) = api.batch({"op": "put", "key": "k", "value": 1})
    assert (unknown["status"], unknown["maybe_applied"]) == (504, True)


def test_a_write_that_was_repeated_elsewhere_is_not_replaced_by_an_unrelated_one(api, fake):
    """The gateway cannot tell this from a write that another worker has acknowledged since."""
    context = api.get("/keys/k").headers["Dynamo-Context"]
    fake.time_out("k", applied=True)
    assert api.put("/keys/k", "ada", dynamo_context=context).status == 504
    api.put("/keys/k", "bob", dynamo_context=context)
    assert sorted(x["value"] for x in api.get("/keys/k").json()["siblings"]) == ["ada", "bob"]


def test_a_large_body_is_refused_before_it_is_complete(api, monkeypatch):
    with unfinished_put(api, f"Content-Length: {limits.BODY_BYTES_MAX + 1}") as reply:
        assert cause(reply()) == (413, "BodyTooLarge")
    monkeypatch.setattr(limits, "BODY_BYTES_MAX", 4)
    with unfinished_put(api, "Transfer-Encoding: chunked", b"4\r\nabcd\r\n1\r\ne\r\n") as reply:
        assert cause(reply()) == (413, "BodyTooLarge")
    assert api.put("/keys/k", b"abcd").status == 204


def test_a_stalled_body_times_out(api, monkeypatch):
    monkeypatch.setattr(limits, "BODY_S_MAX", 0.05)
    with unfinished_put(api, "Content-Length: 2", b"a") as reply:
        assert cause(reply()) == (408, "RequestTimeout")


def test_requests_and_buffers_are_bounded_and_a_partial_body_is_not_stored(api, gateway):
    worker = gateway.worker
    with unfinished_put(api, "Content-Length: 1000", bytes(999)):
        until(lambda: worker.buffered.used == 999)
        assert cause(api.put("/keys/other", b"ab")) == (429, "Overloaded")
        with unfinished_put(api, "Content-Length: 1"):
            until(lambda: worker.requests.used == 2)
            assert cause(api.get("/keys/k")) == (429, "Overloaded")
            assert [fetch(api.url, path).status for path in ("/livez", "/readyz")] == [200, 429]
    until(lambda: worker.requests.used == worker.buffered.used == 0)
    assert api.get("/keys/k").status == 404


def test_the_values_of_a_batch_count_against_the_memory_budget(api, gateway):
    for key in "ab":
        assert api.batch({"op": "put", "key": key, "text": "x" * 600})[0]["status"] == 204
    results = api.batch({"op": "get", "key": "a"}, {"op": "get", "key": "b"})
    assert sorted(result["status"] for result in results) == [200, 429]
    assert gateway.worker.buffered.used == 0
