"""Groups are unavailable until all nodes are upgraded, and then lock earlier releases out."""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

import dynamo
from dynamo.core.base import groups, spaces
from dynamo.embedded import processes
from dynamo.storage import offline
from tests.support import ROOT
from tests.support.builds.releases import BEFORE_0_4, RELEASES, code_of, environment

pytestmark = [pytest.mark.net, pytest.mark.timeout(300), pytest.mark.heavy]


def run_old(code: Path, *argv: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "dynamo", *argv]
    return subprocess.run(command, env=environment(code), capture_output=True, text=True)


@pytest.mark.parametrize("release", BEFORE_0_4)
def test_groups_across_an_upgrade_and_a_downgrade(release, tmp_path, monkeypatch):
    def restart(name: str, code: Path) -> None:
        monkeypatch.setattr(processes, "_environment", lambda: environment(code))
        ring.stop(name)
        ring.start(name)

    def store_of(name: str) -> Path:
        return next(x.parent for x in (tmp_path / "ring").rglob("CURRENT") if name in x.parts)

    old = code_of(RELEASES[release])
    monkeypatch.setattr(processes, "_environment", lambda: environment(old))
    with dynamo.local(3, path=tmp_path / "ring", partitions=8) as ring, ExitStack() as stack:
        kv = stack.enter_context(ring.client(via="n1", timeout=20))
        kv["plain"] = 1
        restart("n1", ROOT)
        restart("n2", ROOT)
        for via in ("n1", "n3"):
            group = stack.enter_context(ring.client(via=via, timeout=3)).group("ada")
            with pytest.raises(dynamo.ConfigurationError, match="n3 runs an older version"):
                group[1] = 1
            with pytest.raises(dynamo.ConfigurationError, match="n3 runs an older version"):
                list(group.range())
        ring.stop("n1")
        assert offline.read_space(store_of("n1"), spaces.META)[1].get(groups.IN_USE) is None
        ring.start("n1")
        restart("n3", ROOT)
        ring.wait_converged(timeout=60)
        group = kv.bucket("orders").group("ada")
        group.put_many(dict.fromkeys(range(50), 1), w="all").check()

        assert run_old(old, "scan", "--url", ring.url).stdout == "plain\n"
        assert run_old(old, "scan", "-b", "orders", "--url", ring.url).returncode != 0

        with pytest.raises(dynamo.DynamoError, match="format 2"):
            restart("n3", old)
        store = store_of("n3")
        shutil.rmtree(store)  # as that error suggests
        (config,) = (x for x in (tmp_path / "ring").rglob("*.toml") if "n3" in (x.stem, *x.parts))
        command = [sys.executable, "-m", "dynamo", "node", "start", "-c", str(config)]
        with subprocess.Popen(command, env=environment(old)) as node:
            try:
                while not any(b"has key groups" in x.read_bytes() for x in tmp_path.rglob("*.log")):
                    assert node.poll() is None
                    time.sleep(0.1)
                group[50] = 1
                assert len(list(group.range())) == 51
            finally:
                node.kill()
        assert offline.read_space(store, spaces.OBJECTS)[1] == {}
        restart("n3", ROOT)
        ring.wait_converged(timeout=60)
        assert [entry.key for entry in group.range(r="all", reverse=True, limit=2)] == [50, 49]
