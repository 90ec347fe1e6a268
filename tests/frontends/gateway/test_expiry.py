"""The gateway's writes set or keep an expiry as the client's do, in a bucket with a default TTL."""

import pytest

pytestmark = [pytest.mark.net, pytest.mark.thorough]
DEFAULT_S = 86_400


@pytest.mark.parametrize("ttl", [None, 3_600, DEFAULT_S])
def test_a_crdt_update_keeps_the_expiry(api, kv, ttl):
    kv.set_properties(ttl=DEFAULT_S)
    kv.counter("c", ttl=ttl).increment()
    kv.set("s", ttl=ttl).add("a")
    before = [kv.read(key).expires_at for key in "cs"]
    assert api.post("/counters/c", {"increment": 1}).status == 204
    assert api.post("/sets/s", {"add": ["b"], "remove": ["a"]}).status == 204
    assert (kv["c"], kv["s"]) == (2, {"b"})
    assert [kv.read(key).expires_at for key in "cs"] == before
    assert before.count(None) == (0 if ttl else 2)


@pytest.mark.parametrize("ttl", [None, 3_600, DEFAULT_S])
@pytest.mark.parametrize("header", ["dynamo_context", "if_match"])
@pytest.mark.parametrize("query", ["", "?keep_ttl=true", "?keep_ttl=true&ttl=600"])
def test_a_put_that_resolves_siblings_keeps_their_expiry_on_request(api, kv, ttl, header, query):
    kv.set_properties(ttl=DEFAULT_S)
    kv["k"] = 1
    kv.touch("k", ttl)
    kv.put("k", 2, context=None, ttl=60)
    conflict = api.get("/keys/k").json()
    version = conflict["context" if header == "dynamo_context" else "etag"]
    assert api.put(f"/keys/k{query}", 3, **{header: version}).status == 204
    expected = 600 if "600" in query else ttl if query else DEFAULT_S
    assert (kv["k"], kv.ttl("k")) == (3, expected and pytest.approx(expected, rel=0.2))
