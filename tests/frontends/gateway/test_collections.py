"""Batches, listings, ranges, counters and sets, against a real ring."""

from datetime import UTC, datetime

import pytest

from dynamo.frontends.gateway import limits
from dynamo.frontends.gateway.values import JSON, STORED
from tests.support.servers.gateway import cause

pytestmark = [pytest.mark.net, pytest.mark.thorough]

NOON = datetime(2026, 12, 1, 12, tzinfo=UTC)


def keys(pages):
    return [entry["key"] for page in pages for entry in page]


def test_a_batch_has_an_outcome_for_each_operation(api, kv):
    kv.put_many({"old": 1, "taken": 2, "matched": 3, "both": 4, "raced": 5})
    stale = kv.read("raced").context.to_token()
    kv.put("both", 6, context=None)
    kv["raced"] = 7
    operations = [
        {"op": "put", "key": "null", "value": None, "ttl": 60},
        {"op": "put", "key": "text", "text": "é"},
        {"op": "put", "key": {"b64": "/w=="}, "b64": "AAE="},
        {"op": "put", "key": "matched", "value": 8, "if_match": kv.read("matched").etag},
        {"op": "put", "key": "raced", "value": 9, "context": stale},
        {"op": "delete", "key": "old"},
        {"op": "put", "key": "taken", "value": 0, "if_none_match": "*"},
        {"op": "get", "key": "k" * 2000},
        {"op": "get", "key": "missing"},
        {"op": "get", "key": "both"},
    ]
    body = api.post("/batch", {"operations": operations}).json()
    results = body["results"]
    assert [result["status"] for result in results] == [204] * 6 + [412, 400, 404, 409]
    assert (body["failed"], results[4]["siblings"], results[7]["error"]) == (2, 2, "KeyTooLong")
    assert sorted(x["value"] for x in results[9]["entry"]["siblings"]) == [4, 6]
    stored = kv.get_many(["null", "text", b"\xff", "matched", "old", "taken"]).found
    assert stored == {"null": None, "text": "é", b"\xff": b"\0\1", "matched": 8, "taken": 2}
    assert kv.ttl("null") <= 60
    assert api.batch() == []


@pytest.mark.parametrize(
    "invalid",
    [
        {"op": "get", "key": {"b64": "YQ=="}},  # the first key again
        {"op": "get", "key": 1},
        {"op": "get", "key": {}},
        {"op": "get", "key": "b", "value": 1},
        {"op": "get", "key": "b", "if_match": "x"},
        {"op": "delete", "key": "b", "ttl": 1},
        {"op": "put", "key": "b"},
        {"op": "put", "key": "b", "value": 1, "text": "1"},
        {"op": "put", "key": "b", "value": 1, "tll": 1},
        {"op": "put", "key": "b", "value": 1, "ttl": 1e308},
        {"op": "put", "key": "b", "value": 1, "context": "x"},
        {"op": "post", "key": "b"},
    ],
    ids=str,
)
def test_an_invalid_batch_writes_nothing(api, kv, invalid):
    reply = api.post("/batch", {"operations": [{"op": "put", "key": "a", "value": 1}, invalid]})
    assert cause(reply) == (400, "InvalidBody")
    assert "operations[1]" in reply.json()["message"]
    assert "a" not in kv


def test_the_largest_batch_can_be_listed_in_pages(api, kv):
    puts = [{"op": "put", "key": f"k{n}", "value": n} for n in range(limits.BATCH_OPERATIONS_MAX)]
    too_many = [*puts, {"op": "get", "key": "a"}]
    assert cause(api.post("/batch", {"operations": too_many})) == (400, "InvalidBody")
    assert {result["status"] for result in api.batch(*puts)} == {204}
    kv.group("k9 group")[NOON] = 1
    pages = api.pages("/keys?prefix=k9&limit=50&values=false")
    assert [len(page) for page in pages] == [50, 50, 12]
    entries = [entry for page in pages for entry in page]
    assert {x["key"] for x in entries if "group" not in x} == {
        put["key"] for put in puts if put["key"].startswith("k9")
    }
    assert [x["key"] for x in entries if "group" in x] == [{"datetime": NOON.isoformat()}]
    assert not any("siblings" in entry for entry in entries)


def test_responses_stop_at_the_size_limit(api, kv, monkeypatch):
    monkeypatch.setattr(limits, "RESPONSE_BYTES_MAX", 250)
    kv.group("g").put_many(dict.fromkeys(range(7), "x" * 100))
    for path in ("/keys?limit=9", "/groups/g/keys?limit=9"):
        assert [len(page) for page in api.pages(path)] == [3, 3, 1]
    results = api.batch(*({"op": "get", "key": n} for n in range(7)), below="/groups/g")
    assert sorted(result["status"] for result in results) == [200] * 3 + [413] * 4


def test_ranges_select_and_order_keys_of_every_type(api, kv):
    for key in ("10?key_type=integer", "-9?key_type=integer", "10", "9", "%FF"):
        api.put(f"/groups/a%2Fb/keys/{key}", 1)
    api.put("/groups/a%2Fb/keys/2026-12-01T13:00+01:00?key_type=datetime", 1)
    assert [entry.key for entry in kv.group("a/b").range()] == [-9, 10, NOON, "10", "9", b"\xff"]
    ordered = [-9, 10, {"datetime": NOON.isoformat()}, "10", "9", {"b64": "/w=="}]
    for query, expected in {
        "limit=1": ordered,
        "limit=4&reverse=true": ordered[::-1],
        "prefix=1": ["10"],
        "start=2&stop=a": ["9"],
        "key_type=integer&start=-9&stop=10": [-9],
        "key_type=datetime&start=2026-12-01T12:00Z&stop=2027-01-01T00:00Z": ordered[2:3],
    }.items():
        assert keys(api.pages(f"/groups/a%2Fb/keys?{query}")) == expected
    results = api.batch(*({"op": "get", "key": key} for key in ordered), below="/groups/a%2Fb")
    assert [result["status"] for result in results] == [200] * 6


@pytest.mark.parametrize("query", ["limit=0", "limit=1001", "after=x", "after=%FF", "r=9"])
@pytest.mark.parametrize("path", ["/keys", "/groups", "/groups/g/keys"])
def test_an_invalid_listing_is_rejected(api, path, query):
    assert cause(api.get(f"{path}?{query}"))[0] == 400


@pytest.mark.parametrize("below", ["", "/groups/g"])
def test_counters_and_sets_are_shared_with_python(api, kv, below):
    view = kv.group("g") if below else kv
    assert api.get(f"{below}/counters/c").json() == {"value": 0}
    assert api.get(f"{below}/sets/s").json() == {"value": []}
    view.counter("c").increment(5)
    view.set("s").add("tea", 1)
    assert api.post(f"{below}/counters/c?ttl=60", {"increment": -2}).status == 204
    assert api.post(f"{below}/sets/s", {"add": ["jam", 1], "remove": ["tea", 1]}).status == 204
    assert (view.counter("c").value, view.set("s").value) == (3, {"jam", 1})
    assert view.ttl("c") <= 60
    assert api.get(f"{below}/counters/c").json() == {"value": 3}
    assert api.get(f"{below}/sets/s").json() == {"value": ["jam", 1]}
    assert api.get(f"{below}/keys/c?format=entry").json()["siblings"][0]["preview"] == 3
    api.delete(f"{below}/keys/c")
    assert view.counter("c").value == 0


def test_crdt_types_and_arguments_are_checked(api, kv):
    kv["plain"] = 1
    kv.set("s").add(1)
    for key in ("plain", "s"):
        assert cause(api.get(f"/counters/{key}")) == (409, "WrongType")
        assert cause(api.post(f"/counters/{key}", {"increment": 1})) == (409, "WrongType")
    for body in ({}, {"increment": 1.5}, {"increment": True}, {"increment": 2**62}):
        assert cause(api.post("/counters/c", body)) == (400, "InvalidBody")
    for body in ({"add": [[1]]}, {"add": [0] * (limits.SET_ELEMENTS_MAX + 1)}):
        assert cause(api.post("/sets/s", body)) == (400, "InvalidBody")
    assert cause(api.post("/counters/c", b'{"increment": 1}'))[0] == 415
    # A condition that would be ignored must not look as if it had been checked.
    for header in ("if_match", "if_none_match", "dynamo_context"):
        assert cause(api.post("/counters/c", {"increment": 1}, **{header: "*"}))[0] == 400
    assert "c" not in kv


@pytest.mark.parametrize(
    ("accept", "is_json"),
    [
        ("application/json", True),
        ("Application/JSON; charset=utf-8", True),
        ("application/json, text/plain", True),
        ("*/*;q=0.5, application/json", True),
        (f"application/*, {STORED};q=0", True),
        ("*/*", False),
        ("application/json, text/plain, */*", False),
        ("application/json;q=0", False),
        (f"application/json;Q=0.4, {STORED};q=.5", False),
        ('text/html;x="a, application/json"', False),
        ("", False),
    ],
)
def test_a_crdt_is_json_if_the_request_prefers_that(api, kv, accept, is_json):
    kv.counter("c").increment(3)
    reply = api.get("/keys/c", accept=accept)
    assert reply.headers["Content-Type"] == (JSON if is_json else STORED)
    assert (reply.body == b"3", reply.headers["Vary"]) == (is_json, "Accept")


def test_every_crdt_type_has_a_json_form_and_other_values_are_unchanged(api, kv):
    with kv.map("map") as fields:
        fields.counter("logins").increment()
        fields.set("tags").add("a", b"\xff")
        fields.map("address").register("city").set("Oslo")
    kv.set("set").add(2, 1)
    kv.flag("flag").enable()
    kv.register("register").set({"a": [1]})
    for key, value in {
        "map": {"logins": 1, "tags": ["a", {"b64": "/w=="}], "address": {"city": "Oslo"}},
        "set": [1, 2],
        "flag": True,
        "register": {"a": [1]},
    }.items():
        reply = api.get(f"/keys/{key}", accept=JSON)
        assert (reply.json(), reply.headers["ETag"]) == (value, f'"{kv.read(key).etag}"')
        assert cause(api.put(f"/keys/{key}", value)) == (409, "WrongType")
    kv["plain"] = {1, 2}
    assert api.get("/keys/plain", accept=JSON).headers["Content-Type"] == STORED
