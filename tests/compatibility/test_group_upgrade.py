"""The groups of every release open, and a ring with groups upgrades from the previous one."""

from __future__ import annotations

import json
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest

import dynamo
from dynamo.embedded import processes
from tests.support import ROOT
from tests.support.builds.releases import PREVIOUS, RELEASES, code_of, environment
from tests.support.rings.processes.modify_load import Load

pytestmark = [pytest.mark.net, pytest.mark.timeout(300), pytest.mark.heavy]

# Leaves a stopped ring with hints for a replica of the group, and prints a context and a session.
WRITE = """
import json, sys, time, dynamo
from datetime import UTC, datetime

with dynamo.local(nodes=4, path=sys.argv[1], partitions=8) as ring, ring.client(timeout=20) as kv:
    kv.bucket("orders").set_properties(ttl=86_400)
    group = kv.bucket("orders").group("ada")
    group.put_many({1: "default ttl", 2: "permanent", "deleted": 0}).check()
    group.touch(2, None)
    group.put(datetime(2026, 1, 1, tzinfo=UTC), "own ttl", ttl=3_600)
    group.counter("hits").increment(40)
    group.set("tags").add("tea")
    for value in ("left", "right"):
        group.put("siblings", value, context=None)
    ring.wait_converged()
    ring.stop(group.put(3, "before", explain=True).trace.coordinator)
    group[3] = "hinted"
    del group["deleted"]
    group.counter("hits").increment(2)
    session = dynamo.Session()
    context = kv.with_session(session).bucket("orders").group("ada").read("siblings").context
    while not ring.status()["hints"]:
        time.sleep(0.1)
    print(json.dumps([context.to_token(), session.to_token()]))
"""

# For each line of stdin, writes to a group, waits for its watch to deliver that, and lists it.
CLIENT = """
import json, sys, dynamo
with dynamo.connect(sys.argv[1], timeout=20) as kv:
    group = kv.with_session(dynamo.Session()).group("steps")
    watch = kv.group("steps").watch(retry_for=60)
    for step, _ in enumerate(sys.stdin):
        group.put(step, "done", ttl=3_600)
        kv.group("totals").counter("steps").increment()
        next(entry for entry in watch if entry.key == step)
        print(json.dumps([entry.key for entry in group.range()]), flush=True)
"""


@pytest.mark.parametrize("release", [*RELEASES][2:])  # 0.4.0 added groups
def test_groups_hints_and_tokens_of_an_earlier_release_are_intact(
    release: str, tmp_path: Path
) -> None:
    old = code_of(RELEASES[release])
    command = [sys.executable, "-c", WRITE, str(tmp_path / "ring")]
    context, session = json.loads(subprocess.check_output(command, env=environment(old)))
    with dynamo.local(nodes=4, path=tmp_path / "ring", partitions=8) as ring:
        ring.wait_converged(timeout=60)
        assert ring.status()["hints"] == 0
        with ring.client(timeout=20, r="all") as kv:
            group = (
                kv.with_session(dynamo.Session.from_token(session)).bucket("orders").group("ada")
            )
            day = datetime(2026, 1, 1, tzinfo=UTC)
            keys = [entry.key for entry in group.range()]
            assert keys == [1, 2, 3, day, "hits", "siblings", "tags"]
            assert (group[3], group[day]) == ("hinted", "own ttl")
            assert group.ttl(2) is None
            assert 0 < group.ttl(day) <= 3_600 < group.ttl(1) <= 86_400
            assert (group.counter("hits").value, group.set("tags").value) == (42, {"tea"})
            assert sorted(group.read("siblings").siblings) == ["left", "right"]
            group.put("siblings", "one", context=dynamo.Context.from_token(context))
            assert group.read("siblings").siblings == ["one"]


def test_a_rolling_upgrade_and_downgrade_of_a_ring_with_groups_lose_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    old = code_of(RELEASES[PREVIOUS])
    monkeypatch.setattr(processes, "_environment", lambda: environment(old))
    with (
        dynamo.local(nodes=3, partitions=8) as ring,
        Load(ring, ["a", "b", "c", "d"], clients=4, group="load") as load,
        subprocess.Popen(
            [sys.executable, "-c", CLIENT, ring.url], env=environment(old), text=True,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        ) as client,
    ):  # fmt: skip
        assert client.stdin is not None
        assert client.stdout is not None
        restarts = [*((name, ROOT) for name in ring.nodes), ("n1", old)]
        for step, (name, code) in enumerate(restarts):
            print(file=client.stdin, flush=True)
            assert json.loads(client.stdout.readline()) == list(range(step + 1))
            monkeypatch.setattr(processes, "_environment", lambda code=code: environment(code))
            ring.stop(name)
            ring.start(name)
        load.stop()
        ring.wait_converged(timeout=60)
        load.check(ring, succeed=0.99)
        for via in ring.nodes:
            with ring.client(via=via, timeout=20, r="all") as kv:
                assert len(list(kv.group("steps").range())) == len(restarts)
                assert kv.group("totals").counter("steps").value == len(restarts)
