"""Data, clients and nodes of every supported release work with this checkout.

To run a rolling upgrade from any commit and print its results:

    python -m tests.compatibility.test_upgrade REVISION
"""

from __future__ import annotations

import json
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import dynamo
from dynamo.admin.transport import AdminTransport
from dynamo.core.cluster.ring import full_key
from dynamo.embedded import processes
from dynamo.net.addresses import Address
from tests.support import ROOT
from tests.support.builds import release1
from tests.support.builds.release1 import FIRST_RELEASE
from tests.support.builds.releases import RELEASES, code_of, environment
from tests.support.repetitions import each_value_once
from tests.support.rings.processes.modify_load import Load

pytestmark = [pytest.mark.net, pytest.mark.rocksdb, pytest.mark.timeout(300)]

BEFORE_PROPERTIES = "2d142c2"  # the last commit without bucket properties
*OLDER, LATEST = RELEASES
KEYS = [f"key{number}" for number in range(20)]


def holds_what_was_written(kv: Any) -> None:
    """See `release1`."""
    for bucket, keys in release1.WRITTEN.items():
        siblings_by_key = {
            key: sorted(kv.bucket(bucket).read(key).siblings, key=str) for key in keys
        }
        assert siblings_by_key == keys
    assert {key: kv.counter(key).value for key in release1.COUNTERS} == release1.COUNTERS
    assert kv.set("tags").value == release1.TAGS
    properties = kv.bucket("last").properties()
    assert {x: getattr(properties, x) for x in release1.PROPERTIES} == release1.PROPERTIES


def ends_ms(ring: Any, key: str) -> int:
    """Return a value's expiry time, as stored on one of its replicas."""
    nodes = {
        name: Address("127.0.0.1", int(ring.url_of(name).rpartition(":")[2])) for name in ring.nodes
    }
    answers = AdminTransport().status(nodes, f"key {full_key(b'default', key.encode()).hex()}", 5)
    row = next(answer["row"] for answer in answers.values() if answer["row"])
    return min(value["expires_ms"] for entry in row["entries"] for value in entry["values"])


def test_data_written_by_the_first_release_is_readable_and_writable(tmp_path: Path) -> None:
    with tarfile.open(release1.PACKED) as packed:
        packed.extractall(tmp_path)
    check_stored_ring(tmp_path / "ring")


@pytest.fixture(params=[*(pytest.param(x, marks=pytest.mark.heavy) for x in OLDER), LATEST])
def old(request: pytest.FixtureRequest) -> Path:
    """The code of each earlier release."""
    return code_of(RELEASES[request.param])


@pytest.mark.thorough
def test_data_and_hints_written_by_an_earlier_release_are_intact(old: Path, tmp_path: Path) -> None:
    release1.write(environment(old), tmp_path / "ring")
    check_stored_ring(tmp_path / "ring")


@pytest.mark.thorough
def test_a_rolling_upgrade_and_a_partial_downgrade_lose_nothing(
    old: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    upgrade_and_downgrade(old, monkeypatch)


def check_stored_ring(path: Path) -> None:
    with dynamo.local(nodes=4, path=path, partitions=8) as ring:
        ring.wait_converged(timeout=60)
        assert ring.status()["hints"] == 0, "n3 has what it missed"
        for name in ring.nodes:
            with ring.client(via=name, timeout=10) as kv:
                holds_what_was_written(kv)
        assert ends_ms(ring, "ends") > time.time() * 1000 + release1.AGES_S * 500
        with ring.client(timeout=10) as kv:
            kv["plain"] = "new"
            kv.put("siblings", "one", context=kv.read("siblings").context)
            kv.counter("hits").increment()
            assert (kv["plain"], kv["siblings"], kv.counter("hits").value) == ("new", "one", 43)


def upgrade_and_downgrade(old: Path, patch: pytest.MonkeyPatch) -> Load:
    """Upgrade five old nodes one at a time under load, and then downgrade two of them."""

    def run(code: Path) -> None:
        patch.setattr(processes, "_environment", lambda: environment(code))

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
    return load


# A client that runs commands from stdin, each as a separate request, and prints the results.
CLIENT = """
import contextlib, json, sys, dynamo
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
        with getattr(dynamo, "request", contextlib.nullcontext)():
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
@pytest.mark.parametrize(
    ("old", "upgraded"), each_value_once([*RELEASES], ["n2 n3", "n1"]), indirect=["old"]
)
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


@pytest.mark.heavy
def test_rolling_upgrade_under_load_preserves_counters(monkeypatch: pytest.MonkeyPatch) -> None:
    """Updates that first-release nodes would corrupt are rejected until the last one is
    upgraded.
    """
    old, counts = code_of(FIRST_RELEASE), 0
    monkeypatch.setattr(processes, "_environment", lambda: environment(old))
    with (
        dynamo.local(nodes=3, durability="interval") as ring,
        Load(ring, KEYS[:5], clients=4) as load,
    ):
        monkeypatch.setattr(processes, "_environment", lambda: environment(ROOT))
        for name in ring.nodes:
            ring.stop(name)
            ring.start(name)
            for via in ring.nodes:
                with ring.client(via=via, timeout=10) as kv:
                    kv.counter("hits").increment()
                    counts += 1
                    if name != ring.nodes[-1]:
                        with pytest.raises(dynamo.ConfigurationError):
                            kv.counter("ends", ttl=3_600).increment()
        load.stop()
        ring.wait_converged(timeout=60)
        load.check(ring, succeed=0.99)
        with ring.client(timeout=10) as kv:
            assert (kv.counter("hits").value, kv.counter("ends").value) == (counts, 0)
        for via in ring.nodes:
            with ring.client(via=via, timeout=10) as kv:
                kv.counter("ends", ttl=3_600).increment()
                kv.counter("ends").increment()  # keeps the expiry
        with ring.client(timeout=10) as kv:
            assert kv.counter("ends").value == 6
        assert ends_ms(ring, "ends") > 0


@pytest.mark.slow
def test_upgrade_and_downgrade_across_bucket_properties_lose_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    upgrade_and_downgrade(code_of(BEFORE_PROPERTIES), monkeypatch)


if __name__ == "__main__":
    with pytest.MonkeyPatch.context() as patch:
        revision = sys.argv[1] if len(sys.argv) > 1 else BEFORE_PROPERTIES
        print(upgrade_and_downgrade(code_of(revision), patch))
