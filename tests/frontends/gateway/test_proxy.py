"""Health checks, and what nginx does with its default and with the shipped settings."""

import re
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

import pytest

import dynamo
from dynamo.cli.gateway import KEEP_ALIVE_S
from dynamo.frontends.gateway import limits
from tests.frontends.gateway.unusual_keys import KEYS
from tests.support.servers import nginx
from tests.support.servers.gateway import Api, base64url, cause, gateway_for, running
from tests.support.servers.http_client import fetch
from tests.support.waiting import until

pytestmark = [pytest.mark.net, pytest.mark.thorough]


@pytest.mark.parametrize("path", ["/livez", "/readyz"])
def test_health_checks_accept_any_host_and_only_reads(url, path):
    assert fetch(url, path, headers={"Host": "10.1.2.3:8098"}).json() == {"status": "ok"}
    assert fetch(url, path, "HEAD").status == 200
    assert cause(fetch(url, path, "POST")) == (405, "MethodNotAllowed")
    assert fetch(url, "/openapi.json").json()["paths"][path]["get"]["security"] == []


@pytest.mark.heavy
def test_a_gateway_is_ready_while_it_can_reach_a_quorum():
    with dynamo.local(nodes=3, partitions=4, durability="memory", auth=False) as ring:
        via = ring.url_of("n1").removeprefix("dynamo://").partition("?")[0]
        with (
            running(gateway_for(ring.url)) as usual,
            running(gateway_for(f"dynamo://{via}?via={via}")) as relayed,
            running(gateway_for(ring.url, always_available=True)) as degrading,
            ThreadPoolExecutor(3) as pool,
        ):

            def statuses(path="/readyz"):
                return [*pool.map(lambda url: fetch(url, path).status, (usual, relayed, degrading))]

            ring.kill("n3")
            until(lambda: statuses() == [200, 200, 200])
            ring.kill("n2")
            until(lambda: statuses() == [503, 503, 200])
            ring.kill("n1")
            until(lambda: statuses() == [503, 503, 503])
            assert statuses("/livez") == [200, 200, 200]
            ring.start("n1")
            ring.start("n2")
            until(lambda: statuses()[2] == 200)
            with ring.client() as kv, pytest.raises(dynamo.OperationError):
                kv.get("k")  # both have lost their data, and cannot sync without n3
            assert statuses() == [503, 503, 200]
            ring.start("n3")
            until(lambda: statuses() == [200, 200, 200])


def test_the_shipped_settings_cover_the_limits_of_the_gateway():
    def setting(name):
        return int(re.search(rf"{name} (\d+)", nginx.SHIPPED)[1])

    work_s = limits.WORK_S_MAX
    needed_s = {
        "/": 3 * work_s,  # authorize, read and write
        "@reroute_write": 3 * work_s,
        "@read": work_s,
        "@slow_read": 2 * work_s,
        "@short_wait": 30 + 2 * work_s,
        "@long_wait": limits.WAIT_S_MAX + 2 * work_s,
    }
    for location, seconds in needed_s.items():
        assert setting(f"(?s)location {location} {{.*?proxy_read_timeout") > seconds
    assert setting("client_max_body_size") << 20 == limits.BODY_BYTES_MAX
    assert setting("keepalive_timeout") < KEEP_ALIVE_S


def test_the_shipped_settings_keep_paths_etags_and_origins_despite_global_gzip(direct_url, kv):
    settings = nginx.SHIPPED.replace("http {", "http { gzip on; gzip_types *;")
    with nginx.proxy(direct_url, settings) as url:
        api = Api(url, kv.name)
        for key in ("a%2Fb", "a%2F%2Fb"):
            api.put(f"/keys/{key}", key * 10)
        assert (kv["a/b"], kv["a//b"]) == ("a%2Fb" * 10, "a%2F%2Fb" * 10)
        etag = api.get("/keys/a%2Fb", accept_encoding="gzip").headers["ETag"]
        assert api.put("/keys/a%2Fb", 1, if_match=etag, origin=url).status == 204
        too_large = api.put("/keys/k.html", b"", content_length=str(limits.BODY_BYTES_MAX + 1))
        assert cause(too_large) == (413, "BodyTooLarge")
        assert too_large.headers["Content-Type"] == "application/json"


def test_behind_default_settings_both_safe_url_forms_work_and_a_weak_etag_is_explained(
    direct_url, kv
):
    with nginx.proxy(direct_url, nginx.DEFAULTS_WITH_GZIP) as url:
        encoded, queried = Api(url, base64url(kv.name)), Api(url, "-")
        for number, key in enumerate(KEYS):
            path = f"/groups/{base64url('a//..')}/keys/{base64url(key)}?path_encoding=base64url"
            assert encoded.put(path, [number] * 20).status == 204
        for number, key in enumerate(KEYS):
            query = f"?bucket={kv.name}&group=a//..&key={quote(key, safe='')}"
            assert queried.get(f"/groups/-/keys/-{query}").json() == [number] * 20
        listed = encoded.pages(f"/groups/{base64url('a//..')}/keys?path_encoding=base64url&limit=5")
        assert sum(map(len, listed)) == len(KEYS)

        etag = encoded.get(path, accept_encoding="gzip").headers["ETag"]
        assert encoded.get(path, if_none_match=etag).status == 304
        refused = encoded.put(path, 1, if_match=etag)
        assert (refused.status, "W/" in refused.json()["message"]) == (412, True)
        assert encoded.put(path, 1, if_match=etag.removeprefix("W/")).status == 204
