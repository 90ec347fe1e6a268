"""Earlier releases tolerate the mark on plain puts, and preserve it for this one."""

from __future__ import annotations

import subprocess
import sys

import pytest

import dynamo
from dynamo.embedded import processes
from tests.support import ROOT
from tests.support.builds.releases import BEFORE_0_4, RELEASES, code_of, environment

pytestmark = [pytest.mark.net, pytest.mark.timeout(300), pytest.mark.heavy]

OLD_CLIENT = """
import sys, dynamo
with dynamo.connect(sys.argv[1], timeout=20, via="n1", w="all") as kv:
    assert kv.bucket("default", merge=sum)["merged"] == 12
    assert kv.read("merged").siblings == [12]
    kv.bucket("default", merge=sum).put("absorbed", 1)
    assert kv["absorbed"] == 13
    for _ in range(2):
        kv.put("old client", 6, context=None)
"""


@pytest.mark.parametrize("release", BEFORE_0_4)
def test_plain_puts_in_a_mixed_ring(release: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def upgrade(name: str) -> None:
        ring.stop(name)
        ring.start(name)
        ring.wait_converged(timeout=60)

    code = code_of(RELEASES[release])
    monkeypatch.setattr(processes, "_environment", lambda: environment(code))
    with dynamo.local(nodes=3) as ring:
        monkeypatch.setattr(processes, "_environment", lambda: environment(ROOT))
        upgrade("n1")
        with (
            ring.client(via="n1", timeout=20, w="all") as new,
            ring.client(via="n2", timeout=20, w="all") as old,
        ):
            for _ in range(2):
                new.put_many({"marked": 6, "merged": 6, "absorbed": 6}, context=None).check()
                old.put("old node", 6, context=None)
            assert (new["marked"], old.read("marked").siblings) == (6, [6, 6])
            for number, kv in enumerate([new, old, new, old]):
                kv["turns"] = number
            assert new["turns"] == old["turns"] == 3
            command = [sys.executable, "-c", OLD_CLIENT, ring.url]
            subprocess.run(command, env=environment(code), check=True)
            assert new.read("old node").conflict
            assert new.read("old client").conflict
        upgrade("n2")
        ring.stop("n1")
        with ring.client(via="n2", timeout=20) as kv:
            assert kv["marked"] == 6  # from rows that old nodes stored
