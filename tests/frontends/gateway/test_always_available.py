"""`always_available` over HTTP, on one running node of three and on a node that is no replica."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import dynamo
from tests.support.rings.processes.lone_node import kill_all_but
from tests.support.servers.gateway import Api, cause, gateway_for, running
from tests.support.servers.http_client import fetch
from tests.support.servers.serving import served
from tests.support.waiting import until

pytestmark = [pytest.mark.net, pytest.mark.thorough]

HEADER = "Dynamo-Degraded"


@pytest.fixture(scope="module")
def lone():
    with dynamo.local(nodes=3, partitions=4, auth=False) as ring:
        with ring.client(timeout=10, w="all") as kv:
            kv["cart"] = ["tea"]
            kv.put("expiring", 1, ttl=3600)
            kv.group("g")["k"] = 1
            for value in (1, 2):
                kv.put("both", value, context=dynamo.Context(b""))
        ring.wait_converged()
        kill_all_but(ring, "n1")
        yield ring


@pytest.fixture(scope="module")
def api(lone):
    with running(gateway_for(lone.url, always_available=True)) as url:
        yield Api(url, "default")


def outcome(reply):
    return reply.status, reply.headers.get(HEADER)


def test_every_degraded_read_has_the_header(api):
    etag = api.get("/keys/cart").headers["ETag"]
    assert outcome(api.get("/keys/cart", if_none_match=etag)) == (304, "true")
    for path, status in {
        "/keys/cart": 200,
        "/keys/cart?format=entry": 200,
        "/groups/g/keys/k": 200,
        "/keys/missing": 404,
        "/keys/both": 409,
        "/counters/missing": 200,
        "/sets/missing": 200,
        "/counters/cart": 409,
    }.items():
        assert outcome(api.get(path)) == (status, "true"), path


def test_every_degraded_write_has_the_header(api):
    for reply in (
        api.put("/keys/new", 1),
        api.put("/keys/expiring?keep_ttl=true", 2),
        api.delete("/keys/new"),
        api.post("/counters/visits", {"increment": 2}),
        api.post("/sets/tags", {"add": ["a", "b"]}),
        api.post("/sets/tags", {"remove": ["a"]}),
        api.post("/sets/tags", {"remove": ["absent"]}),
    ):
        assert outcome(reply) == (204, "true")
    assert "Dynamo-Expires-At" in api.get("/keys/expiring").headers
    assert api.get("/counters/visits").json() == {"value": 2}
    assert api.get("/sets/tags").json() == {"value": ["b"]}


def test_a_batch_marks_each_degraded_result(api):
    operations = [
        {"op": "get", "key": "cart"},
        {"op": "get", "key": "missing"},
        {"op": "put", "key": "batched", "value": 1},
        {"op": "put", "key": "added", "value": 1, "if_none_match": "*"},
    ]
    reply = api.post("/batch", {"operations": operations})
    assert outcome(reply) == (200, "true")
    results = [(result["status"], result.get("degraded")) for result in reply.json()["results"]]
    assert results == [(200, True), (404, True), (204, True), (503, None)]


def test_conditions_listings_and_explicit_levels_do_not_degrade(api):
    etag = api.get("/keys/cart").headers["ETag"]
    for reply in (
        api.get("/keys/cart", if_match=etag),
        api.put("/keys/cart", 1, if_match=etag),
        api.put("/keys/cart?keep_ttl=true", 1, if_match=etag),
        api.put("/keys/cart", 1, if_none_match="*"),
        api.put("/keys/cart", 1, if_none_match=etag),
        api.delete("/keys/missing", if_match="*"),
        api.get("/keys?timeout=1"),
        api.get("/groups/g/keys?timeout=1"),
        api.get("/keys/cart?r=2"),
        api.put("/keys/cart?w=2", 1),
        api.put("/keys/cart?durable=true", 1),
        api.get("/keys/cart?always_available=false"),
    ):
        assert outcome(reply) == (503, None)
    assert api.get("/keys/cart").json() == ["tea"]


def test_a_degraded_long_poll_delivers_a_change(lone):
    gateway = gateway_for(lone.url, always_available=True)
    with running(gateway) as url, ThreadPoolExecutor(1) as pool:
        api = Api(url, "default")
        etag = api.get("/keys/polled").headers["ETag"]
        waiting = pool.submit(api.get, "/keys/polled?wait=50s", if_none_match=etag)
        until(lambda: gateway.worker.waits.used)
        api.put("/keys/polled", 1)
        assert outcome(waiting.result()) == (200, "true")


def test_a_request_can_enable_the_option_that_an_error_suggests(lone):
    with running(gateway_for(lone.url)) as url:
        api = Api(url, "default")
        reply = api.get("/keys/cart")
        assert cause(reply) == (503, "QuorumUnavailable")
        assert "?always_available=true" in reply.json()["message"]
        assert outcome(api.get("/keys/cart?always_available=true")) == (200, "true")
        assert cause(api.get("/keys/cart?always_available=yes")) == (400, "InvalidParameter")


@pytest.mark.parametrize(
    ("query", "flags"), [("", ["--always-available"]), ("?always_available=true", [])]
)
def test_the_command_enables_the_option(lone, query, flags):
    with served("gateway", "--port", "0", "--url", lone.url + query, *flags) as url:
        assert outcome(Api(url, "default").get("/keys/cart")) == (200, "true")


def test_the_header_needs_a_missing_quorum_and_a_404_needs_a_replica():
    with (
        dynamo.local(nodes=4, partitions=4, durability="memory") as ring,
        ring.client(timeout=10) as kv,
        running(gateway_for(ring.url, always_available=True)) as url,
    ):
        api = Api(url, "default")
        keys = map(str, range(100))
        key = next(key for key in keys if "n1" not in kv.read(key, explain=True).trace.owners)
        assert outcome(api.put(f"/keys/{key}", 1)) == (204, None)
        assert outcome(api.get(f"/keys/{key}")) == (200, None)
        ring.wait_converged()
        kill_all_but(ring, "n1")
        for route in ("keys", "counters", "sets"):
            assert cause(api.get(f"/{route}/{key}")) == (503, "QuorumUnavailable")
        assert api.batch({"op": "get", "key": key})[0]["status"] == 503


def test_openapi_describes_the_header_wherever_the_parameter_applies(api):
    paths = fetch(api.url, "/openapi.json").json()["paths"]
    for path, operations in paths.items():
        for operation in operations.values():
            names = [parameter["name"] for parameter in operation["parameters"]]
            success = operation["responses"][min(operation["responses"])]
            applies = path.endswith(("/{key}", "/batch"))
            assert ("always_available" in names) == applies
            assert (HEADER in success.get("headers", {})) == applies
    responses = paths["/v1/buckets/{bucket}/keys/{key}"]["get"]["responses"]
    assert all(HEADER in responses[status]["headers"] for status in ("304", "404", "409"))
