"""A ring with sites (storage format 3, frame version 3) and SQLite, from the previous release."""

from __future__ import annotations

import subprocess
import sys

import pytest

import dynamo
from dynamo.embedded import processes
from dynamo.storage.engines import SQLITE_FILE
from tests.support import ROOT
from tests.support.builds.releases import PREVIOUS, RELEASES, code_of, environment

pytestmark = [pytest.mark.net, pytest.mark.timeout(300), pytest.mark.heavy]

# Checks the previous step through every node, and then writes the next one in both sites.
CLIENT = """
import sys, dynamo
step, url, *nodes = int(sys.argv[1]), *sys.argv[2:]
for via in nodes:
    with dynamo.connect(url, via=via, timeout=30) as kv:
        if step:
            assert kv.get(via, sites=2) == step - 1
            assert kv.get(f"{via}:{step - 1}", sites=2) == "temporary"
            assert 0 < kv.ttl(f"{via}:{step - 1}") <= 3_600
            kv.delete(f"{via}:{step - 1}", sites=2)
        kv.put(via, step, sites=2)
        kv.put(f"{via}:{step}", "temporary", ttl=3_600, sites=2)
        kv.counter("writes").increment()
"""


def test_a_rolling_upgrade_and_a_downgrade_lose_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    old = code_of(RELEASES[PREVIOUS])
    # The nodes to restart, their new code, and the code of the client that follows.
    steps = [
        ((), old, old),
        (("n1",), ROOT, ROOT),
        (("n3",), ROOT, old),
        (("n2", "n4"), ROOT, old),
        (("n1",), old, ROOT),
    ]
    monkeypatch.setattr(processes, "_environment", lambda: environment(old))
    with dynamo.local(sites={"eu": 2, "us": 2}, n=2, partitions=8, engine="sqlite") as ring:
        assert (ring.path / "n1" / "data" / SQLITE_FILE).exists()
        for step, (names, code, client_code) in enumerate(steps):
            monkeypatch.setattr(processes, "_environment", lambda code=code: environment(code))
            for name in names:
                ring.kill(name)
                ring.start(name)
            command = [sys.executable, "-c", CLIENT, str(step), ring.url, *ring.nodes]
            subprocess.run(command, env=environment(client_code), check=True, timeout=120)
        ring.wait_converged(timeout=60)

        last = len(steps) - 1
        expected = {
            **dict.fromkeys(ring.nodes, last),
            **{f"{name}:{last}": "temporary" for name in ring.nodes},
            "writes": len(steps) * len(ring.nodes),
        }
        for site in ring.sites:
            with ring.client(site=site, timeout=30) as kv:
                assert {entry.key: entry.value for entry in kv.scan()} == expected
