"""Hot keys and `always_available` with the nodes and clients of earlier releases."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import dynamo
from dynamo.embedded import processes
from dynamo.integrations.django.cache import DynamoCache
from tests.support import ROOT
from tests.support.builds.releases import BEFORE_0_5, RELEASES, code_of, environment
from tests.support.web_sessions import ADA, Request

pytestmark = [pytest.mark.net, pytest.mark.timeout(300), pytest.mark.heavy]

OLD_WORKER = """
import json, sys, dynamo
from dynamo.integrations.django.cache import DynamoCache
from dynamo.integrations.sessions import WebSession
with dynamo.connect(sys.argv[1], timeout=20) as kv:
    cache = DynamoCache(kv, {})
    cache.add("hits", 0)
    session = WebSession(kv.bucket("sessions"), sys.argv[2], json, lambda _: 100)
    data = session.run(session.load())
    data["old"] = cache.incr("hits")
    session.run(session.save(data) if session.live else session.create(data))
    print(session.key, json.dumps(data, sort_keys=True))
"""


def test_workers_of_0_4_0_and_of_this_release_share_sessions_and_counts() -> None:
    def old_worker(key: str) -> list[str]:
        command = [sys.executable, "-c", OLD_WORKER, ring.url, key]
        output = subprocess.check_output(command, env=environment(code), cwd=code, text=True)
        return output.strip().split(" ", 1)

    code = code_of(RELEASES["0.4.0"])
    with dynamo.local(nodes=3) as ring, ring.client(timeout=20) as kv:
        key, _ = old_worker("")
        cache = DynamoCache(kv, {})
        assert [cache.incr("hits"), cache.incr("hits")] == [2, 3]
        Request(kv, key).save(new=1)
        assert old_worker(key) == [key, '{"new": 1, "old": 4}']
        assert (cache.incr("hits"), Request(kv, key)) == (5, {"new": 1, "old": 4})


@pytest.mark.parametrize("release", BEFORE_0_5)
def test_old_nodes_fall_back_to_their_own_behaviour(
    release: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    code = code_of(RELEASES[release])
    monkeypatch.setattr(processes, "_environment", lambda: environment(code))
    with dynamo.local(nodes=4, partitions=16) as ring:
        monkeypatch.setattr(processes, "_environment", lambda: environment(ROOT))
        ring.stop("n1")
        ring.start("n1")
        ring.wait_converged(timeout=60)
        with (
            ring.client(via="n1", timeout=20, always_available=True) as new,
            ring.client(via="n2", timeout=20, always_available=True) as old,
        ):
            for number in range(8):  # keys that each node replicates, and that it forwards
                name = f"key{number}"
                DynamoCache(new, {}).set(name, 0)
                assert [DynamoCache(kv, {}).incr(name) for kv in (old, new, old)] == [1, 2, 3]
                with ThreadPoolExecutor(8) as pool:
                    list(pool.map(old.put, [name] * 8, range(8)))
                assert len(new.read(name).siblings) == 1
                if release != "0.1.0":  # its nodes cannot expire a session
                    key = Request(new).save(**ADA)
                    Request(old, key).save(a=1)
                    Request(new, key).save(b=2)
                    assert Request(old, key) == ADA | {"a": 1, "b": 2}

            # An old node would not pass on that the response is degraded.
            keys = (f"other{number}" for number in range(1000))
            key = next(k for k in keys if "n2" not in owners(new, k) and "n1" in owners(new, k))
            new.put(key, 1, w="all")
            ring.kill("n3")
            ring.kill("n4")
            assert new.read(key, timeout=2).degraded
            with pytest.raises((dynamo.QuorumUnavailable, dynamo.QuorumTimeout)):
                old.read(key, timeout=2)


def owners(kv: dynamo.Client, key: str) -> tuple[str, ...]:
    return kv.read(key, explain=True).trace.owners
