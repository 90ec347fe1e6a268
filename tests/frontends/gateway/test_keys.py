"""Keys, values, contexts and conditions, against a real ring."""

import json
import re
from collections import OrderedDict
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from decimal import Decimal
from urllib.parse import quote

import pytest

from dynamo import PreconditionFailed
from dynamo.frontends.gateway.values import BYTES, JSON, STORED
from tests.frontends.gateway.unusual_keys import KEYS
from tests.support.servers.gateway import Api, base64url, cause, key_path
from tests.support.servers.http_client import fetch
from tests.support.waiting import until

pytestmark = [pytest.mark.net, pytest.mark.thorough]

DOCUMENT = {"name": "Zoë", "n": [1, 2.5, -0.0, 2**70, None, True], "b64": {"": {}}}


def nested(depth):
    return b"[" * depth + b"]" * depth


def test_any_key_round_trips_in_the_path_and_in_the_query(api, kv, direct_url):
    for number, key in enumerate(KEYS):
        is_refused = api.url != direct_url and "%00" in key_path(key)  # by nginx
        if is_refused:
            assert "path_encoding=base64url" in api.put(key_path(key), number).json()["message"]
        path = f"/keys/-?key={quote(key, safe='')}" if is_refused else key_path(key)
        assert api.put(path, number).status == 204
    for number, key in enumerate(KEYS):
        assert kv[key] == number
        for path in ("/keys", "/keys/", "/keys/-"):
            assert api.get(f"{path}?key={quote(key, safe='')}").json() == number
    assert api.get("/keys/a/b").json() == 0
    listed = [entry["key"] for page in api.pages("/keys?limit=5") for entry in page]
    outcomes = api.batch(*({"op": "get", "key": key} for key in listed))
    values = sorted(result["entry"]["siblings"][0]["value"] for result in outcomes)
    assert values == list(range(len(KEYS)))


def test_buckets_and_groups_can_be_named_in_the_query(url, kv):
    kv.bucket("..").group(".")[".."] = 1
    assert Api(url, "-").get("/groups/-/keys/-?bucket=..&group=.&key=..").json() == 1


def test_names_in_the_path_can_be_base64url(url, kv):
    api = Api(url, base64url(kv.name))
    for number, key in enumerate(KEYS):
        assert api.put(f"/keys/{base64url(key)}?path_encoding=base64url", number).status == 204
        assert kv[key] == number
    kv.group("..")[17] = "order"
    for key in ("MTc", "MTc=", "MTc%3D", "-"):
        query = "?path_encoding=base64url&key_type=integer" + ("&key=17" if key == "-" else "")
        assert api.get(f"/groups/Li4/keys/{key}{query}").json() == "order"
    for key in ("a", "a/bc", "a+bc", "YQ==YQ", "%FF", "YQ%0A"):
        assert cause(api.get(f"/keys/{key}?path_encoding=base64url")) == (400, "InvalidParameter")


@pytest.mark.parametrize("value", [DOCUMENT, "text", None, [], 1e300])
def test_json_is_a_python_value_and_the_reverse(api, kv, value):
    api.put("/keys/http", value)
    kv["python"] = value
    reply = api.get("/keys/python")
    assert (reply.status, reply.headers["Content-Type"]) == (200, JSON)
    assert repr(kv["http"]) == repr(reply.json()) == repr(value)


@pytest.mark.parametrize(
    ("sent", "value", "served"),
    [
        ("text/plain; charset=UTF-8", "<script>é", "text/plain; charset=utf-8"),
        ("text/html", "<script>é", "text/plain; charset=utf-8"),
        ("text/plain", "", "text/plain; charset=utf-8"),
        ("image/svg+xml", b"<svg onload='x()'/>", BYTES),
        ("", b"\xff\x00", BYTES),
        ("", b"", BYTES),
    ],
)
def test_text_and_bytes_are_never_served_as_active_content(api, kv, sent, value, served):
    body = value if isinstance(value, bytes) else value.encode()
    api.put("/keys/k", body, **({"content_type": sent} if sent else {}))
    reply = api.get("/keys/k", accept="text/html")
    assert (kv["k"], reply.body, reply.headers["Content-Type"]) == (value, body, served)
    assert reply.headers["X-Content-Type-Options"] == "nosniff"
    assert "sandbox" in reply.headers["Content-Security-Policy"]
    head = api.send("HEAD", "/keys/k")
    assert (head.headers["ETag"], head.body) == (reply.headers["ETag"], b"")


@pytest.mark.parametrize(
    "value",
    [
        *({1, 2}, (1, 2), {1: "a"}, [b"x"], float("inf"), Decimal("1.50"), OrderedDict(a=1)),
        *({"at": datetime(2026, 1, 1, tzinfo=UTC)}, {(1, 2): 3}, {None: 1}),
    ],
    ids=repr,
)
def test_a_value_that_json_cannot_hold_survives_a_read_and_a_write(api, kv, value):
    kv["k"] = value
    reply = api.get("/keys/k")
    assert reply.headers["Content-Type"] == STORED
    api.put("/keys/copy", reply.body, content_type=STORED)
    (sibling,) = api.get("/keys/k?format=entry").json()["siblings"]
    assert "preview" in sibling
    api.batch({"op": "put", "key": "batch", "stored": sibling["stored"]})
    assert repr(kv["copy"]) == repr(kv["batch"]) == repr(value)


class Recorded:
    """Counts how often it is unpickled."""

    loads = 0

    def __reduce__(self):
        return setattr, (Recorded, "loads", Recorded.loads + 1)


def test_a_pickle_is_neither_loaded_nor_accepted(api, kv):
    pickles, Recorded.loads = kv.bucket(kv.name, codec="pickle"), 0
    pickles["k"] = Recorded()
    reply = api.get("/keys/k")
    assert (reply.headers["Content-Type"], reply.body[0]) == (STORED, 6)
    assert "preview" not in api.get("/keys").json()["entries"][0]["siblings"][0]
    assert cause(api.put("/keys/k", reply.body, content_type=STORED)) == (400, "InvalidBody")
    assert Recorded.loads == 0
    pickles.get("k")
    assert Recorded.loads == 1


def test_equal_siblings_name_last_write_wins(api):
    context = api.get("/keys/page").headers["Dynamo-Context"]
    for _ in range(2):
        api.put("/keys/page", "equal", dynamo_context=context)
    conflict = api.get("/keys/page")
    assert cause(conflict) == (409, "ConflictError")
    assert "--conflicts newest" in conflict.json()["message"]


def test_concurrent_writes_are_siblings_until_a_write_has_their_context(api, kv):
    missing = api.get("/keys/cart")
    assert cause(missing) == (404, "KeyMissing")
    assert missing.headers["Cache-Control"] == "no-store"
    context = missing.headers["Dynamo-Context"]
    api.put("/keys/cart", ["tea"], dynamo_context=context)
    second = api.put("/keys/cart", b"jam", dynamo_context=context, content_type="text/plain")
    assert (second.headers["Dynamo-Siblings"], second.headers["Dynamo-Context"]) == ("2", None)
    assert "ETag" not in second.headers

    conflict = api.get("/keys/cart")
    assert cause(conflict) == (409, "ConflictError")
    shown = [(x.get("value"), x.get("text")) for x in conflict.json()["siblings"]]
    assert sorted(shown, key=repr) == [(None, "jam"), (["tea"], None)]
    assert conflict.json()["context"] == kv.read("cart").context.to_token()

    # That read belongs to its own request: a plain write by another caller replaces nothing.
    assert api.put("/keys/cart", ["milk"]).headers["Dynamo-Siblings"] == "3"
    api.put("/keys/cart", ["tea", "jam"], dynamo_context=conflict.headers["Dynamo-Context"])
    assert sorted(kv.read("cart").siblings) == [["milk"], ["tea", "jam"]]


def test_a_plain_put_overwrites_and_a_delete_spares_what_it_has_not_read(api, kv):
    first = api.put("/keys/k", 1).headers["Dynamo-Context"]
    kv["k"] = 2
    api.put("/keys/k", 3)
    assert api.delete("/keys/k", dynamo_context=first).status == 204
    assert api.get("/keys/k").json() == 3
    assert cause(api.put("/keys/other", 1, dynamo_context=first)) == (400, "BadContext")
    assert [api.delete("/keys/k").status, api.get("/keys/k").status] == [204, 404]


@pytest.mark.parametrize("way", ["plain", "any match", "batch"])
def test_a_delete_ignores_the_reads_of_earlier_requests(api, kv, way):
    kv["k"] = "old"
    assert api.get("/keys/k").json() == "old"
    assert api.batch({"op": "get", "key": "k"})[0]["status"] == 200
    kv["k"] = "new"
    if way == "batch":
        assert api.batch({"op": "delete", "key": "k"})[0]["status"] == 204
    else:
        headers = {} if way == "plain" else {"if_match": "*"}
        assert api.delete("/keys/k", **headers).status == 204
    assert "k" not in kv


def test_a_ttl_is_reported_and_expires_the_value(api, kv):
    api.put("/keys/k?ttl=1h&w=quorum&pw=1&durable=false&sloppy=false&timeout=9s", 1)
    reply = api.get("/keys/k?r=all&pr=2")
    assert float(reply.headers["Dynamo-Expires-At"]) == kv.read("k").expires_at
    assert 3500 < kv.ttl("k") <= 3600
    api.put("/keys/k?ttl=1ms", 2)
    until(lambda: api.get("/keys/k").status == 404)


def test_conditions(api, kv):
    assert api.put("/keys/k", 0, if_match="*").status == 412
    assert api.put("/keys/k", 1, if_none_match="*").status == 204
    assert cause(api.put("/keys/k", 0, if_none_match="*")) == (412, "PreconditionFailed")
    etag = api.get("/keys/k").headers["ETag"]
    assert etag == f'"{kv.read("k").etag}"'
    for header in (etag, f"W/{etag}", f'"a,b",, {etag}', "*"):
        assert api.get("/keys/k", if_none_match=header).status == 304
        assert api.put("/keys/k", 0, if_none_match=header).status == 412
    for header in ('"other"', f"W/{etag}", '""'):
        assert api.get("/keys/k", if_match=header).status == 412
        refused = api.put("/keys/k", 0, if_match=header)
        assert (refused.status, "weak" in refused.json()["message"]) == (412, "W/" in header)
    assert api.put("/keys/k", 2, if_match=f'"other", {etag}').status == 204
    assert api.delete("/keys/k", if_match=etag).status == 412
    assert api.get("/keys/k", if_none_match=etag).json() == 2
    assert api.delete("/keys/k", if_match=kv.read("k").etag).status == 204
    assert api.put("/keys/k", 3, if_none_match="*").status == 204


@pytest.mark.parametrize("conflicts", ["siblings", "newest"])
@pytest.mark.parametrize("below", ["", "/groups/g"])
def test_a_write_returns_the_etag_of_the_next_read(api, kv, conflicts, below):
    kv.set_properties(conflicts=conflicts)
    path = f"{below}/keys/k"
    etag = api.put(path, 0).headers["ETag"]
    for method, query in (("PUT", "ttl=1h"), ("PUT", "keep_ttl=true"), ("DELETE", ""), ("PUT", "")):
        etag = api.send(method, f"{path}?{query}", 1, if_match=etag).headers["ETag"]
        assert etag == api.get(path).headers["ETag"]
    (result,) = api.batch({"op": "put", "key": "k", "value": 2, "if_match": etag}, below=below)
    assert api.get(path, if_none_match=result["etag"]).status == 304
    assert api.put(path, 3, if_match=etag).status == 412


def test_of_200_racing_puts_only_the_etag_of_the_stored_one_matches(api, kv):
    puts = [{"op": "put", "key": "k", "value": number} for number in range(200)]
    with ThreadPoolExecutor(50) as pool:
        etags = [result["etag"] for (result,) in pool.map(api.batch, puts)]
    stored = kv["k"]
    for etag in etags[:stored] + etags[stored + 1 :]:
        with pytest.raises(PreconditionFailed):
            kv.put("k", "unseen", if_match=etag.strip('"'))
    assert api.put("/keys/k", "seen", if_match=etags[stored]).status == 204


def test_one_of_many_racing_conditional_writes_wins(api, kv):
    def race(**headers):
        with ThreadPoolExecutor(8) as pool:
            return sorted(pool.map(lambda n: api.put("/keys/k", n, **headers).status, range(8)))

    assert race(if_none_match="*") == [204] + [412] * 7
    assert race(if_match=kv.read("k").etag) == [204] + [412] * 7
    assert race(if_match="*") == [204] * 8
    assert len(kv.read("k").siblings) == 1


@pytest.mark.parametrize(
    ("path", "error"),
    [
        *((f"/keys/k?{query}", "InvalidParameter") for query in (
            "ttl=0", "ttl=-1", "ttl=nan", "ttl=", "ttl=%FF", "w=0", "w=many", "w=1&w=2", "tll=5",
            "w=" + "9" * 5000, "timeout=11s", "sloppy=1", "wait=1s", "key=other", "key_type=text",
            "w=" + "9" * 30, "ttl=" + "9" * 307, "ttl=" + "9" * 400,
        )),
        ("/keys/k?path_encoding=hex", "InvalidParameter"),
        ("/keys/k?w=4", "ConfigurationError"),
        ("/keys/", "KeyInvalid"),
        ("/keys/" + "k" * 1025, "KeyTooLong"),
        ("/groups//keys/k", "KeyInvalid"),
        ("/groups/g/keys/k?key_type=integer", "InvalidParameter"),
        ("/groups/g/keys/2026-01-01?key_type=datetime", "KeyInvalid"),
        (f"/groups/g/keys/{2**64}?key_type=integer", "KeyInvalid"),
    ],
    ids=lambda text: text[:40],
)  # fmt: skip
def test_an_invalid_url_is_rejected(api, kv, path, error):
    assert cause(api.put(path, 1)) == (400, error)
    assert "k" not in kv


@pytest.mark.parametrize(
    ("body", "headers", "status"),
    [
        *((body, {}, 400) for body in (b"", b"{", b"NaN", b"1e999", b'"\\ud800"', b'"\xff"')),
        (b"9" * 5000, {}, 400),
        (nested(65), {}, 400),
        (nested(100_000), {}, 400),
        (b"\xff", {"content_type": "text/plain"}, 400),
        *((body, {"content_type": STORED}, 400) for body in (b"", b"\x01\xc1", b"\x05x", b"\x07")),
        (b"1", {"dynamo_context": ""}, 400),
        (b"1", {"if_match": '"a'}, 400),
        (b"1", {"content_range": "bytes 1-1/2"}, 400),
        (b"1", {"content_type": "application/x-www-form-urlencoded"}, 415),
        (b"1", {"content_type": "text/plain; charset=latin-1"}, 415),
        (b"1", {"content_encoding": "gzip"}, 415),
        (b"x" * (4 << 20), {"content_type": BYTES}, 413),
    ],
    ids=lambda given: repr(given)[:30],
)
def test_an_invalid_body_or_header_is_rejected(api, kv, body, headers, status):
    assert cause(api.put("/keys/k", body, **{"content_type": JSON} | headers))[0] == status
    assert "k" not in kv


def test_the_largest_and_deepest_values_are_accepted(api, kv):
    large = bytes((4 << 20) - 1)
    api.put("/keys/large", large)
    assert api.get("/keys/large").body == large
    api.put("/keys/deep", nested(64), content_type=JSON)
    assert kv.modify("deep", lambda value: value) == json.loads(nested(64))


@pytest.mark.parametrize("text", ["0", "0s", ".0", "0.00m", "1.", ".5", "0.05s", "10ms", "1.0"])
def test_openapi_accepts_the_same_durations_as_the_server(api, url, text):
    paths = fetch(url, "/openapi.json").json()["paths"]
    parameters = paths["/v1/buckets/{bucket}/keys/{key}"]["get"]["parameters"]
    (wait,) = (each for each in parameters if each["name"] == "wait")
    is_accepted = api.get(f"/keys/k?wait={text}").status != 400
    assert bool(re.search(wait["schema"]["pattern"], text)) == is_accepted
    assert "maximum is 300 seconds" in wait["description"]


def test_unknown_routes_methods_and_origins_are_json_errors(api, url):
    assert cause(fetch(url)) == cause(api.get("/key/k")) == (404, "NotFound")
    assert cause(fetch(url, "/v1/buckets/%FF/keys/k")) == (400, "ConfigurationError")
    reply = api.put("/counters/k", 1)
    assert (cause(reply)[0], reply.headers["Allow"]) == (405, "GET, POST, HEAD")
    assert cause(api.put("/keys/k", 1, origin="http://a.test")) == (403, "OriginNotAllowed")
    refused = api.get("/keys/k", host="a.test")
    assert cause(refused) == (403, "HostNotAllowed")
    assert all(word in refused.json()["message"] for word in ("a.test", "--allow-host"))
