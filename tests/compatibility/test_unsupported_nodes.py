"""Clients and nodes of this checkout meet real nodes of releases before 0.10.0."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import dynamo
from dynamo.client.protocol.discovery import REFRESH_MS
from dynamo.embedded import lifecycle
from tests.support import ROOT
from tests.support.builds.releases import PREVIOUS, RELEASES, code_of, environment, starting
from tests.support.rings.processes.secure import SecureProcessRing
from tests.support.rings.processes.secure import ring as secure_ring  # noqa: F401
from tests.support.waiting import until

pytestmark = [pytest.mark.net, pytest.mark.rocksdb, pytest.mark.timeout(300)]

LAST = pytest.param("0.9.0", marks=pytest.mark.thorough)
UNSUPPORTED = [
    LAST,
    *(pytest.param(x, marks=pytest.mark.heavy) for x in ("0.8.0", "0.6.0", "0.4.0", "0.1.0")),
]
TOO_OLD = r"runs a release before 0\.10\.0"


def run(release: str, url: str, program: str) -> str:
    """Run a program with the client `kv` of a release, and return its output."""
    connect = f"import dynamo\nkv = dynamo.connect({url!r}, timeout=20)\n"
    command = [sys.executable, "-c", connect + program]
    env = environment(code_of(RELEASES[release]))
    return subprocess.check_output(command, env=env, text=True, timeout=120).strip()


def restart(ring: Any, name: str, code: Path) -> None:
    ring.stop(name)
    with starting(code), pytest.MonkeyPatch.context() as patch:
        patch.setattr(lifecycle, "READY_S", 0)  # it may never become ready
        ring.start(name)


def has_locked_out(ring: Any, name: str, peer: str) -> bool:
    lines = (ring.path / name / "node.log").read_text().splitlines()
    return any("release before 0.10.0" in line and f"node={peer}" in line for line in lines)


def status_of(ring: Any, name: str) -> Any:
    return ring._query_status([name], 10)[name]


@pytest.fixture
def old_ring(release: str) -> Iterator[Any]:
    with starting(code_of(RELEASES[release])), dynamo.local(3, partitions=8, auth=False) as ring:
        run(release, ring.url, "kv.put('k', 1, ttl=3_600, w='all')")
        yield ring


@pytest.mark.parametrize("release", UNSUPPORTED)
def test_a_client_reads_an_old_ring_but_sends_it_no_write(old_ring: Any, release: str) -> None:
    writes = [
        lambda kv: kv.put("k", 2),
        lambda kv: kv.put("new", 2, context=None),
        lambda kv: kv.delete("k"),
        lambda kv: kv.touch("k", 10),
        lambda kv: kv.modify("k", lambda number: number + 1, must_exist=True),
        lambda kv: kv.counter("new").increment(),
        lambda kv: kv.group("new").put(1, 2),
    ]
    for via in None, "n2":
        for write in writes:
            with old_ring.client(timeout=20, via=via) as kv:
                with pytest.raises(dynamo.ConfigurationError, match=TOO_OLD) as raised:
                    write(kv)
                assert "upgrade-notes#older-rings" in str(raised.value)
                assert kv["k"] == 1
    with old_ring.client(timeout=20) as kv:
        failed = kv.put_many(
            {f"new{number}": 2 for number in range(50)}, raise_on_error=False
        ).failed
        assert [type(error) for error in failed.values()] == [dynamo.ConfigurationError] * 50
    stored = "print([(x.key, x.value) for x in kv.scan()])"
    assert run(release, old_ring.url, stored) == "[('k', 1)]"


@pytest.mark.parametrize("release", UNSUPPORTED)
def test_a_node_that_is_upgraded_alone_waits_and_loses_nothing(old_ring: Any, release: str) -> None:
    restart(old_ring, "n1", ROOT)
    until(lambda: has_locked_out(old_ring, "n1", "n2") and has_locked_out(old_ring, "n1", "n3"))
    with old_ring.client(timeout=2) as kv, pytest.raises(dynamo.DynamoError) as raised:
        kv["refused"] = 1
    assert "before 0.10.0" in str(raised.value)
    assert not getattr(raised.value, "maybe_applied", False)
    large = "kv.put('large', 'x' * 900_000, context=None)"
    run(release, f"{old_ring.url}?via=n2", large)

    for name in "n2", "n3":
        old_ring.stop(name)
    with starting(ROOT):
        for name in "n2", "n3":
            old_ring.start(name)
    old_ring.wait_converged(timeout=60)
    with old_ring.client(timeout=20, r="all") as kv:
        assert {entry.key: entry.value for entry in kv.scan()} == {"k": 1, "large": "x" * 900_000}


@pytest.mark.parametrize("release", [LAST, pytest.param("0.6.0", marks=pytest.mark.heavy)])
def test_one_old_node_counts_as_down_until_it_runs_the_previous_release(release: str) -> None:
    with dynamo.local(3, partitions=8, auth=False) as ring, ring.client(timeout=20) as kv:
        old = kv.put("k", 1, ttl=3_600, w="all", explain=True).trace.coordinator
        others = [name for name in ring.nodes if name != old]
        restart(ring, old, code_of(RELEASES[release]))
        until(lambda: all(has_locked_out(ring, name, old) for name in others))
        until(lambda: kv.get("k") and kv.metrics()["nodes"][old]["avoided"])
        kv["connected earlier"] = 1
        with dynamo.connect(ring.url_of(others[0]), timeout=20) as new:
            assert new.modify("k", lambda number: number + 1, must_exist=True) == 2
        with dynamo.connect(ring.url_of(old), timeout=20) as seeded:
            seeded["seeded"] = 1
        with ring.client(timeout=20, via=others[1]) as forwarding:
            forwarding["forwarded"] = 1
        with (
            ring.client(timeout=20, via=old) as pinned,
            pytest.raises(dynamo.ConfigurationError, match=f"{old} {TOO_OLD}"),
        ):
            pinned["pinned"] = 1
        assert status_of(ring, old)["keys"] == 1

        restart(ring, old, code_of(RELEASES[PREVIOUS]))
        ring.wait_converged(timeout=60)
        until(lambda: kv.put("k", 3, pw="all", explain=True).trace.coordinator == old)
        assert len(list(kv.scan(r="all"))) == 4


@pytest.mark.thorough
def test_a_connected_client_notices_that_its_node_now_runs_an_old_release() -> None:
    with dynamo.local(1, partitions=8, auth=False) as ring, ring.client(timeout=20) as kv:
        kv.put("k", 1, ttl=3_600)
        restart(ring, "n1", code_of(RELEASES["0.9.0"]))
        with pytest.raises(dynamo.ConfigurationError, match=TOO_OLD):
            kv.modify("k", lambda number: number + 1, must_exist=True)
        time.sleep(REFRESH_MS / 1000)
        assert kv["k"] == 1
        with pytest.raises(dynamo.ConfigurationError, match=TOO_OLD):
            kv["k"] = 2
        assert kv["k"] == 1
        restart(ring, "n1", code_of(RELEASES[PREVIOUS]))
        kv["k"] = 3
        assert kv["k"] == 3


@pytest.mark.heavy
@pytest.mark.parametrize("release", ["0.9.0", PREVIOUS])
def test_a_key_that_may_write_only_one_prefix_can_tell_the_releases_apart(
    secure_ring: SecureProcessRing,  # noqa: F811
    release: str,
) -> None:
    env = environment(code_of(RELEASES[release]))
    secure_ring.start("n1", "n2", "n3", env=env)
    for line in "health --wait 60s", "keys new app --allow write:default:cart: --out app.key":
        subprocess.run([sys.executable, "-m", "dynamo", *line.split()], env=env, check=True)
    with dynamo.connect(key="app.key", timeout=20) as kv:
        if release == PREVIOUS:
            kv.group("cart:1")[1] = kv["cart:1"] = "tea"
            assert (kv.group("cart:1")[1], kv["cart:1"]) == ("tea", "tea")
        else:
            with pytest.raises(dynamo.ConfigurationError, match=TOO_OLD):
                kv["cart:1"] = "tea"
