"""The data directories, backups and exports of every release open whole.

The earlier release writes them and stops, so none of its nodes meets one of this checkout.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tarfile
import time
from pathlib import Path
from typing import Any

import pytest

import dynamo
import dynamo.admin
from dynamo.cli.main import main
from dynamo.core.base.spaces import EXPIRY, META
from dynamo.core.cluster.ring import full_key
from dynamo.core.values.context import peek
from dynamo.storage import offline
from tests.support.builds import release1
from tests.support.builds.releases import PREVIOUS, RELEASES, code_of, environment
from tests.support.waiting import until

pytestmark = [pytest.mark.net, pytest.mark.rocksdb, pytest.mark.timeout(300)]

# CI runs the first and the previous release, and leaves the others to the heavy tier.
EACH_RELEASE = [
    pytest.param(x, marks=pytest.mark.thorough if x in ("0.1.0", PREVIOUS) else pytest.mark.heavy)
    for x in RELEASES
]


def run(release: str, program: str, *arguments: object) -> str:
    command = [sys.executable, "-c", program, *map(str, arguments)]
    env = environment(code_of(RELEASES[release]))
    return subprocess.check_output(command, env=env, text=True, timeout=200)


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
    nodes = ring._addresses(ring.nodes)
    answers = ring._transport.status(nodes, f"key {full_key(b'default', key.encode()).hex()}", 5)
    row = next(answer["row"] for answer in answers.values() if answer["row"])
    return min(value["expires_ms"] for entry in row["entries"] for value in entry["values"])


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


def test_data_written_by_the_first_release_is_readable_and_writable(tmp_path: Path) -> None:
    with tarfile.open(release1.PACKED) as packed:
        packed.extractall(tmp_path)
    check_stored_ring(tmp_path / "ring")


@pytest.mark.parametrize("release", EACH_RELEASE)
def test_data_and_hints_are_intact(release: str, tmp_path: Path) -> None:
    release1.write(environment(code_of(RELEASES[release])), tmp_path / "ring")
    check_stored_ring(tmp_path / "ring")


# Uses the highest storage format that the release has: 2 with a group, and 3 with another N.
SAVE = """
import json, subprocess, sys, dynamo

def command(line):
    subprocess.run([sys.executable, "-m", "dynamo", *line.split(), "--url", ring.url], check=True)

with dynamo.local(nodes=2, path="ring", **json.loads(sys.argv[1])) as ring:
    with ring.client(timeout=20) as kv:
        if hasattr(ring, "set_replicas"):
            ring.set_replicas(2)
        kv["plain"] = {"name": "Ada"}
        kv.put("temporary", b"\\xff", ttl=86_400)
        for value in ("left", "right"):
            kv.put("siblings", value, context=None)
        kv["deleted"] = 1
        del kv["deleted"]
        kv.counter("hits").increment(42)
        kv.set("tags").add("tea")
        if hasattr(kv, "group"):
            kv.group("orders")[7] = "jam"
        ring.wait_converged(timeout=60)
    command("backup saved")
    command("export saved.jsonl")
"""


def check_saved(ring: Any, has_groups: bool) -> None:
    with ring.client(timeout=20, r="all") as kv:
        assert (kv["plain"], kv["temporary"], kv.get("deleted")) == ({"name": "Ada"}, b"\xff", None)
        assert 86_000 < kv.ttl("temporary") <= 86_400
        assert sorted(kv.read("siblings").siblings) == ["left", "right"]
        assert (kv.counter("hits").value, kv.set("tags").value) == (42, {"tea"})
        orders = {entry.key: entry.value for entry in kv.group("orders").range()}
        assert orders == ({7: "jam"} if has_groups else {})


@pytest.mark.parametrize(
    ("release", "engine"),
    [
        *(pytest.param(*x.values, None, marks=x.marks) for x in EACH_RELEASE),
        *(pytest.param(x, "sqlite", marks=pytest.mark.heavy) for x in [*RELEASES][3:]),
    ],
)
def test_a_directory_a_backup_and_an_export_are_intact(
    release: str, engine: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    has_groups = release not in ("0.1.0", "0.3.0")
    has_sites = has_groups and release != "0.4.0"
    options = {"partitions": 8, "n": 1 if has_sites else 2} | ({"engine": engine} if engine else {})
    run(release, SAVE, json.dumps(options))
    stored = offline.read_space(Path("ring/n1/data"), META)[1][b"store.identity"]
    assert json.loads(stored)["format"] == 1 + has_groups + has_sites

    with dynamo.local(nodes=2, path="ring", **options) as ring:
        check_saved(ring, has_groups)
        with ring.client(timeout=20, w="all") as kv:
            kv["plain"] = "after the backup"
    for name in "n1", "n2":
        shutil.rmtree(f"ring/{name}/data")
        assert main(["restore", f"saved/{name}", "-c", f"ring/{name}/node.toml"]) == 0
    with dynamo.local(nodes=2, path="ring", **options) as ring:
        ring.wait_converged(timeout=60)
        check_saved(ring, has_groups)

    with dynamo.local(nodes=1) as ring:
        assert main(["import", "saved.jsonl", "--url", ring.url]) == 0
        check_saved(ring, has_groups)


QUICK_PURGES = {"partitions": 1, "timeout_ms_max": 600, "background_timeout_ms": 300}

# Writes a key and waits for its purge three times, and prints the last context.
GROW_CONTEXT = """
import json, sys, time, dynamo
from dynamo.core.values.context import peek

with dynamo.local(1, sys.argv[1], **json.loads(sys.argv[2])) as ring, ring.client(timeout=20) as kv:
    context = None
    for _ in range(3):
        context = kv.put("k", 1, context=context, ttl=0.1).context
        while peek(bytes(kv.read("k").context)):
            time.sleep(0.05)
    print(context.to_token())
"""


@pytest.mark.heavy
def test_a_context_that_grew_with_the_purges_of_0_4_0_shrinks(tmp_path: Path) -> None:
    token = run("0.4.0", GROW_CONTEXT, tmp_path / "ring", json.dumps(QUICK_PURGES))
    context = dynamo.Context.from_token(token.strip())
    assert len(peek(bytes(context))) == 3
    with dynamo.local(1, tmp_path / "ring", **QUICK_PURGES) as ring, ring.client(timeout=20) as kv:
        for _ in range(2):
            context = kv.put("k", 1, context=context, ttl=0.1).context
            until(lambda: not peek(bytes(kv.read("k").context)))
    assert list(peek(bytes(context)).values()) == [2]


EXPIRE = """
import json, sys, dynamo

with dynamo.local(1, sys.argv[1], **json.loads(sys.argv[2])) as ring, ring.client(timeout=20) as kv:
    kv.put("kept", "v", ttl=3_600)
    kv.put_many({"a": 1, "b": 2}, ttl=2).check()
"""


@pytest.mark.heavy
@pytest.mark.parametrize("engine", ["rocksdb", "sqlite"])
def test_keys_in_the_expiry_index_of_0_6_0_are_purged(engine: str, tmp_path: Path) -> None:
    options = QUICK_PURGES | {"engine": engine}
    run("0.6.0", EXPIRE, tmp_path / "ring", json.dumps(options))
    assert len(offline.read_space(tmp_path / "ring/n1/data", EXPIRY)[1]) == 3
    with dynamo.local(1, tmp_path / "ring", **options) as ring:
        with dynamo.admin.connect(ring.url) as admin:
            until(lambda: admin.status().nodes[0].keys == 1)
        with ring.client(timeout=20) as kv:
            assert kv["kept"] == "v"
    assert offline.read_space(tmp_path / "ring/n1/data", EXPIRY)[1] == {}
