"""Keys that are purged and written again, across an upgrade and a downgrade."""

import pytest

import dynamo
from dynamo.core.values.context import peek
from dynamo.embedded import processes
from tests.support import ROOT
from tests.support.builds.releases import RELEASES, code_of, environment
from tests.support.waiting import until

pytestmark = [pytest.mark.net, pytest.mark.timeout(300), pytest.mark.heavy]
SETTINGS = {"partitions": 1, "timeout_ms_max": 600, "background_timeout_ms": 300}


def test_a_context_that_grew_shrinks_after_an_upgrade(monkeypatch):
    def restart(code):
        monkeypatch.setattr(processes, "_environment", lambda: environment(code))
        ring.stop("n1")
        ring.start("n1")

    def cycle(context):
        """Write the key, wait for its purge, and return the context of the write."""
        context = kv.put("k", 1, context=context, ttl=0.1).context
        until(lambda: not peek(bytes(kv.read("k").context)))
        return context

    old = code_of(RELEASES["0.4.0"])
    monkeypatch.setattr(processes, "_environment", lambda: environment(old))
    with dynamo.local(1, durability="interval", **SETTINGS) as ring, ring.client(timeout=20) as kv:
        grown = cycle(cycle(cycle(None)))
        assert len(peek(bytes(grown))) == 3
        restart(ROOT)
        latest = cycle(cycle(grown))
        assert list(peek(bytes(latest)).values()) == [2]
        restart(old)
        kv.put("k", "new", context=None)
        kv.put("k", "late", context=latest)
        assert sorted(kv.read("k").siblings) == ["late", "new"]


def test_via_names_an_old_node_that_cannot_relay_a_status_request(monkeypatch):
    old = code_of(RELEASES["0.4.0"])
    with dynamo.local(2, durability="memory", partitions=4) as ring:
        monkeypatch.setattr(processes, "_environment", lambda: environment(old))
        ring.stop("n2")
        ring.start("n2")
        for via in ring.nodes:
            with ring.client(via=via, timeout=20) as kv:
                kv.set_properties(ttl=60)
                with pytest.raises(dynamo.ConfigurationError, match=r"0\.5\.0 or later on n2"):
                    kv.wait_converged(timeout=30)
