"""A ring's directory: power failures, conversion to SQLite, authentication and short runs."""

import asyncio
import os
import random
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import dynamo
from dynamo.cli.main import main
from dynamo.embedded import data_checks, layout
from dynamo.embedded.pidfile import until
from dynamo.integrations import connections
from dynamo.integrations.django.cache import DynamoCache
from dynamo.osutil import fsync
from tests.support.plugins.engines import ENGINES, hide_rocksdict

thorough = pytest.mark.thorough
SHAPE = '{"nodes": 1, "n": 3, "partitions": 64}'


def test_a_synced_write_replaces_a_file_whole_or_keeps_it(tmp_path, monkeypatch):
    file = tmp_path / "file"
    assert fsync.write_synced(file, "first", 0o600, replace=False)
    assert not fsync.write_synced(file, "second", replace=False)
    monkeypatch.setattr(fsync, "sync_descriptor", lambda _: os.fsync(1 << 20))
    with pytest.raises(OSError, match="descriptor"):
        fsync.write_synced(file, "third")
    assert [(x.read_text(), x.stat().st_mode & 0o777) for x in tmp_path.iterdir()] == [
        ("first", 0o600)
    ]


@pytest.mark.parametrize("text", ["", "[]", '{"nodes": 1}', "\0" * 40, SHAPE])
def test_a_corrupt_layout_or_missing_data_is_refused(tmp_path, text):
    (tmp_path / "ring.json").write_text(text)
    with pytest.raises(dynamo.ConfigurationError, match=r"ring\.json"):
        dynamo.local(path=tmp_path).open()
    assert not (tmp_path / "n1").exists()


@pytest.mark.parametrize("store", [".", "n1"])
def test_a_converted_store_in_the_wrong_place_is_refused(tmp_path, store):
    (tmp_path / store).mkdir(exist_ok=True)
    for name in ("ENGINE", "store.sqlite"):
        (tmp_path / store / name).touch()
    if store == "n1":
        (tmp_path / "ring.json").write_text(SHAPE)
    with pytest.raises(dynamo.ConfigurationError, match="/data") as caught:
        dynamo.local(path=tmp_path).open()
    if store == "n1":
        subprocess.run(str(caught.value).splitlines()[-1], shell=True, check=True)
        data_checks.check_nodes(tmp_path, ["n1"])


@pytest.mark.net
@thorough
@pytest.mark.rocksdb
def test_following_the_message_converts_a_rocksdb_ring(tmp_path, monkeypatch):
    path, environ = tmp_path / "my ring", dict(os.environ)
    with dynamo.local(2, path, partitions=4) as ring, ring.client(timeout=30) as kv:
        kv.put_many({"a": 1, "b": 2}).check()
        del kv["b"]
    hide_rocksdict(monkeypatch)
    with pytest.raises(dynamo.ConfigurationError) as caught:
        dynamo.local(path=path, partitions=4).open()
    script = [
        f'dynamo() {{ "{sys.executable}" -m dynamo "$@"; }}',
        *str(caught.value).split("\n")[1:],
    ]
    subprocess.run(["sh", "-ec", "\n".join(script)], env=environ, check=True)
    with dynamo.local(path=path, partitions=4) as ring, ring.client(timeout=30) as kv:
        assert [(entry.key, entry.value) for entry in kv.scan()] == [("a", 1)]


@pytest.mark.net
@thorough
def test_an_authenticated_ring_admits_only_clients_with_its_key(tmp_path, monkeypatch):
    synced, real = set(), fsync.sync_descriptor
    monkeypatch.setattr(
        fsync, "sync_descriptor", lambda x: (synced.add(os.fstat(x).st_ino), real(x))
    )
    path = tmp_path / "a b&c?" / "ring"
    with dynamo.local(1, path, partitions=4) as ring:
        needed = [
            *path.glob("*.*"),
            path / "n1/node.toml",
            path / "n1",
            path,
            path.parent,
            tmp_path,
        ]
        assert [x.name for x in needed if x.stat().st_ino not in synced] == ["ring.run"]
        assert {x.stat().st_mode & 0o777 for x in path.glob("*.key")} == {0o600}
        with dynamo.connect(ring.url, timeout=30) as kv:
            kv["a"] = 1
        stranger = dynamo.connect(ring.url, key="", timeout=0.5)
        with stranger, pytest.raises(dynamo.ConnectionFailed):
            stranger["a"]
        assert main(["get", "a", "--url", ring.url]) == 0
        ring.change([{"verb": "join", "node": ring.add_node()}])
        with pytest.raises(dynamo.ConfigurationError, match="auth=True"):  # while it is running
            dynamo.local(path=path, partitions=4, auth=False).open()
    copy = shutil.copytree(path, tmp_path / "copy")
    with dynamo.local(path=copy, partitions=4) as ring:
        assert "copy/admin.key" in ring.url

        async def read():
            async with ring.async_client(timeout=30) as kv:
                return await kv.get("a")

        assert asyncio.run(read()) == 1
    (copy / "admin.key").unlink()
    with pytest.raises(dynamo.ConfigurationError, match=r"admin\.key"):
        dynamo.local(path=copy, partitions=4).open()


@pytest.mark.net
@thorough
def test_a_web_backend_adopts_an_existing_ring_and_gives_a_stopped_one_keys(tmp_path):
    def backend(path):
        try:
            cache = DynamoCache(str(path), {})
            cache.set("runs", cache.get("runs", 0) + 1)
            return cache.get("runs"), layout.read_saved(path).get("auth")
        finally:
            connections.close_all()
            for ring in list(connections._rings.values()):
                ring.close()
            connections._rings.clear()

    assert backend(tmp_path / "new") == (1, True)
    with dynamo.local(
        1, tmp_path / "old", "interval", auth=False, partitions=4, n=1, siblings_max=9
    ):
        assert backend(tmp_path / "old") == (1, None)
    assert backend(tmp_path / "old") == (2, True)


@pytest.mark.net
@thorough
def test_an_authenticated_ring_with_sites_purges_after_a_cold_start(tmp_path):
    def open_ring():
        return dynamo.local(path=tmp_path, sites={"eu": 1, "us": 1}, n=1, partitions=4, auth=True)

    with open_ring() as ring, ring.client(site="eu", timeout=30) as kv:
        kv.put("kept", 1, sites=2)
        kv.put("deleted", 1, sites=2)
        kv.delete("deleted", sites=2)
        ring.wait_converged()
    with open_ring() as ring, ring.client(site="us", timeout=30) as kv:

        def rows():
            return [status["keys"] for status in ring._query_status(ring.nodes, 5).values()]

        assert until(lambda: rows() == [1, 1], 20)  # an ordinary purge takes over 30 seconds
        assert (kv["kept"], "deleted" in kv) == (1, False)


SHORT_RUN = """
import os, sys, time, dynamo
path, engine, nodes, run, last = sys.argv[1:]
with dynamo.local(int(nodes), path, engine=engine) as ring, ring.client(timeout=30) as kv:
    until = time.monotonic() + 1
    counts = kv.bucket("counts", merge=max)
    count = counts.get("count", 0)
    assert count >= int(last), f"lost a write: {count} < {last}"
    print(ring._process("n1").pid, flush=True)
    for batch in range(4):
        kv.put_many({f"{run}:{batch}:{i}": os.urandom(1_000) for i in range(50)}, ttl=1).check()
        counts["count"] = count = count + 1
        print(count, flush=True)
    kv[f"run:{run}"] = 1
    print("done", flush=True)
    time.sleep(max(0, until - time.monotonic()))
"""


def size_of(path: Path) -> int:
    """The size without the ballast and SQLite's write-ahead log, which vary after a kill."""
    files = [file for file in path.rglob("*") if file.is_file()]
    return sum(file.stat().st_size for file in files if not file.name.endswith(("-wal", "ballast")))


def run_briefly(path: Path, engine: str, nodes: int, runs: range) -> list[int]:
    """Run the program with random kills, check its writes, and return the size after each run."""
    rng, last, finished, sizes = random.Random(1), 0, set(), []
    for run in runs:
        arguments = map(str, (path, engine, nodes, run, last))
        command = [sys.executable, "-c", SHORT_RUN, *arguments]
        victims = rng.choice(["", "", "", "program", "node", "program node"])
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as program:
            pid = int(program.stdout.readline())
            lines = [program.stdout.readline().strip() for _ in range(rng.randrange(5))]
            if "program" in victims:
                program.kill()
            if "node" in victims:
                os.kill(pid, signal.SIGKILL)
            lines += program.stdout.read().split()
        assert victims or program.returncode == 0
        last = max([last, *map(int, filter(str.isdigit, lines))])
        finished |= {f"run:{run}"} if "done" in lines else set()
        sizes.append(size_of(path))
    with dynamo.local(path=path) as ring, ring.client(timeout=30) as kv:
        assert {entry.key for entry in kv.scan(prefix="run:")} >= finished
    return sizes


@pytest.mark.net
@pytest.mark.slow
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("engine", ENGINES)
def test_short_runs_with_kills_lose_nothing_and_stop_growing(tmp_path, engine):
    run_briefly(tmp_path, engine, 1, range(300))  # reaches the limit on records of purged actors
    sizes = run_briefly(tmp_path, engine, 1, range(300, 380))
    assert max(sizes[40:]) < max(sizes[:40]) + 500_000  # 40 runs write 8 MB


@pytest.mark.net
@pytest.mark.slow
@pytest.mark.timeout(3_600)
def test_short_runs_of_three_nodes_purge_most_of_what_they_write(tmp_path):
    sizes = run_briefly(tmp_path, "sqlite", 3, range(50))
    assert max(sizes[25:]) < max(sizes[:25]) + 5_000_000  # 25 runs write 15 MB
