"""`touch(key, None)` does not report success when an older node kept an expiry."""

import pytest

import dynamo
from dynamo.cli.main import main
from dynamo.embedded import processes
from tests.support.builds.releases import BEFORE_0_4, RELEASES, code_of, environment

pytestmark = [pytest.mark.net, pytest.mark.heavy]


@pytest.mark.parametrize("release", BEFORE_0_4)
def test_removing_an_expiry_through_an_old_node(release, monkeypatch):
    code = code_of(RELEASES[release])
    monkeypatch.setattr(processes, "_environment", lambda: environment(code))
    with dynamo.local(nodes=1) as ring, ring.client(timeout=20) as kv:
        kv.put("k", 1, ttl=600)
        assert kv.touch("k", None)
        assert kv.ttl("k") is None
        assert main(["bucket", "set", "default", "--ttl", "1h", "--url", ring.url]) == 0
        with pytest.raises(dynamo.ConfigurationError):
            kv.touch("k", None)
        assert kv["k"] == 1
