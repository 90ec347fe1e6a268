"""Request syntax and preconditions, as RFC 9110 and RFC 9112 define them."""

import socket
from contextlib import contextmanager
from http.client import HTTPResponse
from urllib.parse import urlsplit

import pytest

from tests.support.servers.gateway import Api, cause
from tests.support.servers.http_client import Reply, fetch

pytestmark = pytest.mark.net


@pytest.fixture
def api(direct_url, kv):
    """Without nginx, which would answer or rewrite several of these requests."""
    return Api(direct_url, kv.name)


@contextmanager
def exchange(api, request_line, *fields, body=b""):
    """Send a request as it is written, and yield the response and the connection."""
    address = urlsplit(api.url)
    with socket.create_connection((address.hostname, address.port), 60) as connection:
        connection.sendall("\r\n".join([request_line, *fields, "", ""]).encode() + body)
        with HTTPResponse(connection) as response:
            response.begin()
            yield Reply(response.status, response.headers, response.read()), connection


def put(api, *fields, body=b"1"):
    line, length = f"PUT {api.root}/keys/k HTTP/1.1", f"Content-Length: {len(body)}"
    with exchange(api, line, "Host: localhost", length, *fields, body=body) as (reply, _):
        return reply


def test_the_host_of_an_absolute_target_replaces_the_host_header(api, kv):
    kv["a//b"] = 1

    def get(base, **headers):
        return fetch(api.url, f"{base}{api.root}/keys/a%2F%2Fb?r=1", headers=headers)

    assert get("HTTP://LocalHost:1", Host="other.test").json() == 1
    assert get("https://[::1]", Host="localhost").json() == 1
    assert cause(get("http://other.test", Host="localhost")) == (403, "HostNotAllowed")
    assert cause(get("http://user@localhost", Host="localhost")) == (400, "InvalidHeader")
    refused = get("http://localhost", Host="other.test", Origin="http://other.test")
    assert cause(refused) == (403, "OriginNotAllowed")
    assert fetch(api.url, "http://localhost/openapi.json").status == 200
    assert cause(fetch(api.url, "http://localhost")) == (404, "NotFound")


def test_options_for_the_server_succeeds_and_a_route_names_its_methods(api):
    assert fetch(api.url, "*", "OPTIONS").status == 204
    assert cause(fetch(api.url, "*")) == (404, "NotFound")
    reply = api.send("OPTIONS", "/keys/k")
    assert (reply.status, reply.headers["Allow"]) == (405, "GET, PUT, DELETE, HEAD")


def test_an_encoded_letter_is_that_letter_but_an_encoded_slash_is_no_separator(api, kv):
    kv.group("g")["k"] = 1
    path = api.root.replace("/v1/b", "/%761/%62") + "/%67roups/g/%6beys/%6B"
    assert fetch(api.url, path).json() == 1
    for path in ("/keys%2Fk", "/keys%2F{key}", "/groups%2Fg/keys/k"):
        assert cause(api.get(path)) == (404, "NotFound")


@pytest.mark.parametrize(
    ("version", "fields"), [("1.1", ["Content-Length: 3"]), ("1.0", [])], ids=["length", "1.0"]
)
def test_ambiguous_framing_is_rejected_and_closes_the_connection(api, kv, version, fields):
    head = f"PUT {api.root}/keys/k HTTP/{version}", "Host: localhost", "Transfer-Encoding: chunked"
    with exchange(api, *head, *fields, body=b"1\r\nx\r\n0\r\n\r\n") as (reply, connection):
        assert (cause(reply), connection.recv(1)) == ((400, "InvalidHeader"), b"")
    assert "k" not in kv


def test_declining_an_expected_body_closes_the_connection(api):
    head = f"PUT {api.root}/keys/k?w=0 HTTP/1.1", "Host: localhost", "Content-Length: 5"
    with exchange(api, *head, "Expect: 100-continue") as (reply, connection):
        assert (reply.status, reply.headers["Connection"], connection.recv(1)) == (
            400,
            "close",
            b"",
        )
    accepted = put(api, "Expect: 100-Continue")
    assert (accepted.status, accepted.headers["Connection"]) == (204, None)


@pytest.mark.parametrize(
    ("fields", "value"),
    [
        (["Content-Type: Application/JSON ; Charset=UTF-8"], 1),
        (["Content-Type: application/json"] * 2, 1),
        (["Content-Type: application/json, application/json"], 1),
        (['Content-Type: text/plain;;charset="utf\\-8"'], "1"),
        (['Content-Type: text/plain; title="a,b;charset=latin-1"'], "1"),
        (["Content-Encoding: Identity", "Content-Encoding: identity, "], b"1"),
        (["Content-Encoding:"], b"1"),
        (["If-None-Match:"], b"1"),
        (["If-Unmodified-Since: Sat, 01 Jan 2000 00:00:00 GMT"], b"1"),
    ],
    ids=repr,
)
def test_equivalent_fields_are_accepted(api, kv, fields, value):
    assert (put(api, *fields).status, kv["k"]) == (204, value)


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        (["Content-Type: application/json", "Content-Type: text/plain"], 400),
        (["Content-Type: application/json, text/plain"], 400),
        (["Authorization: Bearer a", "Authorization: Bearer b"], 400),
        (["Host: localhost"], 400),
        (["If-Match:"], 412),
        (['If-Match: *, "a"'], 400),
        (["Content-Encoding: identity", "Content-Encoding: GZIP"], 415),
    ],
    ids=repr,
)
def test_conflicting_fields_are_rejected(api, kv, fields, status):
    reply = put(api, *fields)
    assert (reply.status, "k" in kv) == (status, False)
    assert reply.headers["Accept-Encoding"] == ("identity" if status == 415 else None)


def test_a_list_of_entity_tags_can_be_repeated_and_have_empty_members(api, kv):
    kv["k"] = 0
    assert put(api, 'If-Match: , "a" , ,', f'If-Match: "{kv.read("k").etag}" ,').status == 204
    unchanged = api.get("/keys/k", if_none_match=f'"a", ,\t"{kv.read("k").etag}"')
    assert (unchanged.status, unchanged.headers["Vary"]) == (304, "Accept")
    assert api.get("/keys/k", if_none_match="").status == 200


def test_if_match_is_evaluated_first_and_an_error_precedes_both_conditions(api, kv):
    kv["k"] = 1
    assert api.get("/keys/k", if_match='"other"', if_none_match="*").status == 412
    kv.put("k", 2, context=None)
    for key, status in (("missing", 404), ("k", 409)):
        path, etag = f"/keys/{key}", f'"{kv.read(key).etag}"'
        assert api.get(path, if_match='"other"').status == status
        assert api.get(path, if_none_match=etag).status == status
        assert api.get(f"{path}?format=entry", if_match='"other"').status == 412
        assert api.get(f"{path}?format=entry", if_none_match=etag).status == 304
        assert api.get(f"{path}?wait=1ms", if_none_match=etag).status == 304
    assert cause(api.get("/counters/k", if_match='"other"')) == (409, "WrongType")


@pytest.mark.parametrize("path", ["/keys", "/groups"])
def test_only_a_wildcard_matches_a_listing_without_an_etag(api, path):
    assert [api.get(path, if_match=tag).status for tag in ("*", '"a"')] == [200, 412]
    assert [api.get(path, if_none_match=tag).status for tag in ("*", '"a"')] == [304, 200]


@pytest.mark.parametrize("path", ["/keys/k", "/keys/missing", "/counters/c", "/groups/g/keys"])
def test_head_has_the_headers_of_get(api, kv, path):
    kv["k"] = [1]
    replies = api.get(path), api.send("HEAD", path)
    get, head = ({**reply.headers, "date": "", "status": reply.status} for reply in replies)
    assert get == head
