"""Real nodes form batches, also beside nodes of the previous release."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

import dynamo
import dynamo.admin
from dynamo.admin.survey import collect_survey
from dynamo.embedded import processes
from tests.support import ROOT
from tests.support.builds.releases import PREVIOUS, RELEASES, code_of, environment
from tests.support.rings.processes.secure import SecureProcessRing
from tests.support.rings.processes.secure import ring as ring

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(300)]

KEYS = [f"key{number}" for number in range(100)]
POLL_S, WAIT_S = 0.25, 60


def stats(url: str | None, stat: str) -> dict[str, int]:
    with dynamo.admin.connect(url) as admin:
        statuses = collect_survey(admin._connection).replies
    return {name: status["stats"].get(stat, 0) for name, status in statuses.items()}


def total(url: str | None, stat: str) -> int:
    return sum(stats(url, stat).values())


def overwrite(kv: Any) -> None:
    """Give all keys a new value, on every replica."""
    values = dict.fromkeys(KEYS, time.monotonic_ns())
    kv.put_many(values).check()
    assert kv.get_many(KEYS).found == values


def overwrite_until_batched(kv: Any, url: str | None) -> None:
    """A node forms no batches in its first seconds."""
    before, deadline_s = total(url, "puts_batched"), time.monotonic() + WAIT_S
    while total(url, "puts_batched") - before < 2 * len(KEYS):
        assert time.monotonic() < deadline_s, "too few puts were batched"
        overwrite(kv)
        time.sleep(POLL_S)


def test_an_authenticated_ring_batches_puts(ring: SecureProcessRing) -> None:
    ring.start("n1", "n2", "n3")
    ring.await_health()
    with dynamo.connect(timeout=20, w="all") as kv:
        overwrite_until_batched(kv, None)
    assert total(None, "malformed") == 0


def test_batches_during_an_upgrade_and_a_downgrade(monkeypatch: pytest.MonkeyPatch) -> None:
    def restart(name: str, code: Path) -> None:
        monkeypatch.setattr(processes, "_environment", lambda: environment(code))
        cluster.stop(name)
        cluster.start(name)

    old = code_of(RELEASES[PREVIOUS])
    monkeypatch.setattr(processes, "_environment", lambda: environment(old))
    with dynamo.local(nodes=3) as cluster, cluster.client(timeout=20, w="all") as kv:
        for name in cluster.nodes:
            restart(name, ROOT)
            overwrite(kv)
        overwrite_until_batched(kv, cluster.url)
        counts = stats(cluster.url, "puts_batched")
        # Downgrade the two nodes that are not the primary.
        for name in sorted(counts, key=counts.get)[:2]:
            restart(name, old)
            overwrite(kv)
            overwrite_until_batched(kv, cluster.url)
            cluster.wait_converged(timeout=60)
