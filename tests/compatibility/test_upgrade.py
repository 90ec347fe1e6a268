"""The nodes and clients of the previous release work with those of this checkout."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import dynamo
from dynamo.admin.connection import AdminConnection
from dynamo.embedded import processes
from dynamo.operations.hosts.ring import Ring
from tests.support import ROOT
from tests.support.builds.releases import PREVIOUS, RELEASES, code_of, environment
from tests.support.rings.processes.modify_load import Load
from tests.support.waiting import until

pytestmark = [pytest.mark.net, pytest.mark.rocksdb, pytest.mark.timeout(300)]

KEYS = [f"key{number}" for number in range(20)]


@pytest.fixture
def old() -> Path:
    return code_of(RELEASES[PREVIOUS])


@pytest.mark.thorough
def test_a_rolling_upgrade_and_a_partial_downgrade_lose_nothing(
    old: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Upgrade five old nodes one at a time under load, and then downgrade two of them."""

    def run(code: Path) -> None:
        monkeypatch.setattr(processes, "_environment", lambda: environment(code))

    run(old)
    with dynamo.local(nodes=5) as ring, Load(ring, KEYS, clients=10) as load:
        run(ROOT)
        for count, name in enumerate(ring.nodes):
            ring.stop(name)
            ring.start(name)
            if count == 2:
                with ring.client(via=name, timeout=10) as kv:
                    kv.bucket("kept a day").set_properties(ttl=86_400)
        run(old)
        for name in ring.nodes[:2]:
            ring.stop(name)
            ring.start(name)
        load.stop()
        ring.wait_converged(timeout=60)
        load.check(ring, succeed=0.99)


# A client that runs commands from stdin, each as a separate request, and prints the results.
CLIENT = """
import json, sys, dynamo
kv = dynamo.connect(sys.argv[1], timeout=5)

def carry_out(call, key, value):
    if call == "put":
        return bool(kv.put(key, value))
    if call == "add":
        return kv.modify(key, lambda held: [*held, value], [])
    if call == "resolve":
        kv.read(key)
        return bool(kv.put(key, value))
    if call == "blind":
        return bool(kv.put(key, value, context=None))
    return kv.read(key).siblings

for line in sys.stdin:
    try:
        with dynamo.request():
            found = carry_out(*json.loads(line))
    except dynamo.DynamoError as error:
        found = type(error).__name__
    print(json.dumps(found), flush=True)
"""


class Client:
    """A client of the given version, in its own process."""

    def __init__(self, code: Path, url: str) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-c", CLIENT, url], env=environment(code), text=True,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        )  # fmt: skip

    def __call__(self, call: str, key: str, value: Any = None) -> Any:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(json.dumps([call, key, value]) + "\n")
        self._process.stdin.flush()
        return json.loads(self._process.stdout.readline())

    def close(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait(10)
        assert self._process.stdout is not None
        self._process.stdout.close()


@pytest.fixture
def sides(
    upgraded: str, old: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[tuple[Client, Client]]:
    """An old and a current client of a partly upgraded ring."""
    monkeypatch.setattr(processes, "_environment", lambda: environment(old))
    with dynamo.local(nodes=3, durability="memory") as ring:
        monkeypatch.setattr(processes, "_environment", lambda: environment(ROOT))
        for name in upgraded.split():
            ring.stop(name)
            ring.start(name)
        ring.wait_converged(timeout=60)
        clients = Client(old, ring.url), Client(ROOT, ring.url)
        yield clients
        for client in clients:
            client.close()


@pytest.mark.heavy
@pytest.mark.parametrize("upgraded", ["n2 n3", "n1"])
def test_old_and_current_clients_and_nodes_share_a_key(
    sides: tuple[Client, Client],
) -> None:
    old, new = sides
    for number in range(6):  # several keys, so that the primary replica varies
        key = f"turns{number}"
        assert old("put", key, 1) is True
        assert new("put", key, 2) is True
        assert new("read", key) == [2]
        assert new("put", key, 3) is True
        assert old("read", key) == [3]
        assert old("put", key, 4) is True
        assert new("put", key, 5) is True
        assert new("read", key) == old("read", key) == [5]

        key = f"lists{number}"
        for item in range(4):
            (new if item % 2 else old)("add", key, item)
        assert new("read", key) == old("read", key) == [[0, 1, 2, 3]]

        key = f"siblings{number}"
        old("blind", key, "L")
        new("blind", key, "R")
        for item in range(3):
            assert new("put", key, item) is True, "never refused because of siblings"
        reply = old("read", key)
        assert {"L", "R", 2} <= set(reply), "and nobody has read them"
        assert old("resolve", key, "both") is True
        assert new("read", key) == ["both"]


@pytest.mark.thorough
@pytest.mark.parametrize("engine", ["rocksdb", "sqlite"])
def test_a_touch_in_place_needs_every_member_and_then_prevents_a_downgrade(
    old: Path, engine: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def restart(name: str, code: Path) -> None:
        monkeypatch.setattr(processes, "_environment", lambda: environment(code))
        ring.stop(name)
        ring.start(name)

    def prevents_downgrade() -> bool:
        with closing(AdminConnection(ring.url, 10)) as connection:
            return any(x.prevents_downgrade for x in Ring(connection).view().members.values())

    def touch(ttl: int) -> bool:
        """Return whether the value has kept its dot, so that an earlier read still covers it."""
        kv.put("k", "old", w="all")
        entry = kv.read("k")
        assert kv.touch("k", ttl, w="all")
        assert ttl - 30 < kv.ttl("k") <= ttl
        is_in_place = not kv.put("k", "new", context=entry.context, w="all").siblings
        kv.put("k", "last", context=kv.read("k").context, w="all")
        return is_in_place

    with dynamo.local(nodes=3, engine=engine) as ring, ring.client(timeout=10) as kv:
        restart("n3", old)
        ring.wait_converged(timeout=60)
        assert not touch(600)
        restart("n2", old)  # the store still has the earlier format
        for name in ("n2", "n3"):
            restart(name, ROOT)
        ring.wait_converged(timeout=60)
        assert not prevents_downgrade()
        until(lambda: touch(900))
        assert prevents_downgrade()
        with pytest.raises(dynamo.DynamoError, match="format 4"):
            restart("n3", old)
        monkeypatch.setattr(processes, "_environment", lambda: environment(ROOT))
        ring.start("n3")
        assert kv.get("k", r="all") == "last"
