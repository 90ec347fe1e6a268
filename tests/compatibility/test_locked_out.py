"""A node that groups have locked out counts as down, and the other two replicas serve all keys."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import dynamo
from dynamo.cli.common import exits
from dynamo.cli.main import main
from dynamo.embedded import lifecycle, processes
from tests.support import ROOT
from tests.support.builds.releases import BEFORE_0_4, RELEASES, code_of, environment

pytestmark = [pytest.mark.net, pytest.mark.timeout(300), pytest.mark.heavy]

# With one attempt, a request fails if it goes to the locked-out node.
CLIENT = """
import sys, dynamo
with dynamo.connect(sys.argv[1], timeout=20, tries=1) as kv:
    kv["plain"] = 2
    assert kv["plain"] == 2
    assert len(list(kv.scan("plain"))) == 1
    if hasattr(kv, "group"):
        kv.group("g")[0] = "again"
        assert [entry.value for entry in kv.group("g").range()] == ["again"]
"""


class Downgraded(NamedTuple):
    """A ring whose primary, `old`, runs `code`. `other` runs this checkout."""

    ring: Any
    old: str
    other: str
    code: Path


@pytest.fixture(scope="module", params=BEFORE_0_4)
def downgraded(request) -> Iterator[Downgraded]:
    code = code_of(RELEASES[request.param])
    with dynamo.local(3, partitions=8) as ring:
        with ring.client(timeout=20) as kv:
            old = kv.put("plain", 1, explain=True).trace.coordinator
            ring.wait_converged(timeout=60)
            ring.stop(old)
            kv.group("g").put(0, "first")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(processes, "_environment", lambda: environment(code))
            patch.setattr(lifecycle, "READY_S", 0)  # it never becomes ready
            ring.start(old)
        others = [name for name in ring.nodes if name != old]
        for name in others:
            with dynamo.connect(ring.url_of(name), timeout=20) as kv:
                while kv.get("plain") and old in kv.metrics()["nodes"]:
                    time.sleep(0.1)
        yield Downgraded(ring, old, others[0], code)


def check_groups(kv: dynamo.Client, name: str) -> None:
    group = kv.group(name)
    group[1] = "one"
    group.counter(2).increment()
    assert (group[1], group.counter(2).value) == ("one", 1)
    assert [entry.key for entry in group.range()] == [1, 2]
    assert sorted(entry.key for entry in group.scan()) == [1, 2]
    watch = group.watch()
    assert [next(watch).key, next(watch).key] == [1, 2]
    group[1] = "changed"
    assert next(watch).value == "changed"


def test_the_other_replicas_serve_groups(downgraded):
    ring, _, other, _ = downgraded
    with dynamo.connect(ring.url_of(other), timeout=20, tries=1) as kv:
        check_groups(kv, "routed")
    with ring.client(via=other, timeout=20) as kv:
        check_groups(kv, "via")


def test_a_client_whose_seed_is_the_node_uses_the_other_replicas(downgraded):
    ring, old, _, _ = downgraded
    with dynamo.connect(ring.url_of(old), timeout=20, tries=1) as kv:
        assert kv.group("seeded").get(1) is None
    with dynamo.connect(ring.url_of(old), timeout=3) as kv:
        check_groups(kv, "seeded")


def test_status_health_and_doctor_say_to_upgrade_the_node(downgraded, capsys):
    ring, old, other, _ = downgraded
    for seed in (old, other):
        url = ["--url", ring.url_of(seed)]
        assert main(["health", "--json", *url]) == exits.UNHEALTHY
        nodes = json.loads(capsys.readouterr().out)["nodes"]
        assert [node["name"] for node in nodes if node["state"] == "down"] == [old]
        for command in ("status", "health", "doctor"):
            main([command, *url])
            output = " ".join("".join(capsys.readouterr()).split())
            assert f"upgrade and restart {old}" in output
            assert "network partition" not in output


def test_clients_of_earlier_releases_avoid_the_node(downgraded):
    ring, _, other, code = downgraded
    for release in (code, code_of(RELEASES["0.4.0"]), ROOT):
        command = [sys.executable, "-c", CLIENT, ring.url_of(other)]
        subprocess.run(command, env=environment(release), check=True)


def test_a_client_that_is_pinned_to_the_node_is_told_to_upgrade_it(downgraded):
    ring, old, other, _ = downgraded
    for seed in (old, other):
        with (
            dynamo.connect(ring.url_of(seed), via=old, timeout=20) as kv,
            pytest.raises(dynamo.ConfigurationError, match="upgrade"),
        ):
            kv.group("g").get(0)
