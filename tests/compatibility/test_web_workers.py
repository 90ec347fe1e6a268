"""Web workers of the previous release and of this one use the same ring."""

from __future__ import annotations

import subprocess
import sys

import pytest

import dynamo
from dynamo.integrations.django.cache import DynamoCache
from tests.support.builds.releases import PREVIOUS, RELEASES, code_of, environment
from tests.support.web_sessions import Request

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


def test_workers_of_both_releases_share_sessions_and_counts() -> None:
    def old_worker(key: str) -> list[str]:
        command = [sys.executable, "-c", OLD_WORKER, ring.url, key]
        output = subprocess.check_output(command, env=environment(code), cwd=code, text=True)
        return output.strip().split(" ", 1)

    code = code_of(RELEASES[PREVIOUS])
    with dynamo.local(nodes=3) as ring, ring.client(timeout=20) as kv:
        key, _ = old_worker("")
        cache = DynamoCache(kv, {})
        assert [cache.incr("hits"), cache.incr("hits")] == [2, 3]
        Request(kv, key).save(new=1)
        assert old_worker(key) == [key, '{"new": 1, "old": 4}']
        assert (cache.incr("hits"), Request(kv, key)) == (5, {"new": 1, "old": 4})
