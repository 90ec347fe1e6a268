"""Write ETags, listings and readiness on earlier nodes, which do not report a put's timestamp."""

import pytest

import dynamo
from dynamo.embedded import processes
from tests.support.builds.releases import BEFORE_0_5, RELEASES, code_of, environment
from tests.support.servers.gateway import Api, gateway_for, running
from tests.support.servers.http_client import fetch

pytestmark = [pytest.mark.net, pytest.mark.heavy]


@pytest.mark.parametrize("release", BEFORE_0_5)
def test_the_gateway_serves_an_earlier_node(release, monkeypatch):
    code = code_of(RELEASES[release])
    monkeypatch.setattr(processes, "_environment", lambda: environment(code))
    with (
        dynamo.local(nodes=1) as ring,
        ring.client(timeout=20) as kv,
        running(gateway_for(ring.url)) as url,
    ):
        first = kv.put("k", 1)
        second = kv.put("k", 1, if_match=first, ttl=3600)
        with pytest.raises(dynamo.PreconditionFailed):
            kv.put("k", 2, if_match=first)
        api = Api(url, "default")
        etag = api.put("/keys/k", 3, if_match=second.etag).headers["ETag"]
        assert [api.delete("/keys/k", if_match=etag).status for _ in range(2)] == [204, 412]
        assert api.get("/groups").json() == {"groups": [], "next": None}
        kv["k"] = 4
        assert fetch(url, "/v1/buckets").json() == {"buckets": ["default"], "next": None}
        assert fetch(url, "/readyz").status == 200
