"""Real nodes with the SQLite engine: mixed rings, migration, and rebuilding after corruption."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from contextlib import suppress

import pytest

import dynamo
from dynamo.embedded.pidfile import until
from dynamo.embedded.processes import NodeFailed, free_ports
from dynamo.server.disk import rebuild
from dynamo.storage.engines import SQLITE_FILE
from dynamo.storage.sqlite.corruption import VERIFIED_BYTES_MAX
from tests.support.builds.releases import RELEASES, code_of, environment
from tests.support.plugins.engines import hide_rocksdict

pytestmark = [pytest.mark.net, pytest.mark.thorough]

KEYS = {f"key{number}": f"value {number:05}" * 20 for number in range(200)}


def run(*words, code=0):
    command = [sys.executable, "-m", "dynamo", *map(str, words)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=90)
    assert done.returncode == code, done.stdout + done.stderr
    return done


def status(url):
    return {x["name"]: x for x in json.loads(run("status", "--json", "--url", url).stdout)["nodes"]}


def fill(url):
    with dynamo.connect(url, timeout=30) as kv:
        kv.put_many(KEYS)
        kv.wait_converged(60)


def read_all(url, **options):
    with dynamo.connect(url, timeout=30) as kv:
        return {key: kv.get(key, **options) for key in KEYS}


def destroy_header(data):
    with (data / SQLITE_FILE).open("r+b") as file:
        file.write(bytes(100))
    return (data / SQLITE_FILE).read_bytes()


def await_recorded(*directories, replicated=True):
    def is_recorded(data):
        file = data / rebuild.PEERS_FILE
        return file.exists() and json.loads(file.read_text())["replicated"] == replicated

    assert until(lambda: all(map(is_recorded, directories)), 30)


@pytest.mark.heavy
def test_replacing_one_node_at_a_time_moves_a_ring_to_sqlite(tmp_path, monkeypatch):
    pytest.importorskip("rocksdict")
    with dynamo.local(3, tmp_path) as ring:
        fill(ring.url)
        assert "Storage engine" not in run("status", "--url", ring.url).stdout
        hide_rocksdict(monkeypatch)
        for count, name in enumerate(ring.nodes, 1):
            ring.stop(name)
            if count == 1:
                with pytest.raises(NodeFailed, match="rocksdict is not installed"):
                    ring.start(name)
            shutil.rmtree(tmp_path / name / "data")
            ring.start(name)
            ring.wait_converged(60)
            engines = [node["engine"] for node in status(ring.url).values()]
            assert engines == ["sqlite"] * count + ["rocksdb"] * (3 - count)
            if count == 1:
                assert (
                    "RocksDB on n2 and n3; SQLite on n1" in run("status", "--url", ring.url).stdout
                )
        assert read_all(ring.url) == KEYS


@pytest.mark.parametrize("source", [pytest.param("rocksdb", marks=pytest.mark.rocksdb), "sqlite"])
def test_salvage_converts_the_only_replica(tmp_path, source):
    data = tmp_path / "ring/n1/data"
    with dynamo.local(1, tmp_path / "ring", engine=source) as ring, ring.client() as kv:
        fill(ring.url)
        kv.put("expiring", 1, ttl=3_600)
        kv.delete("key0")
    run("salvage", data, "--engine", "sqlite", code=2)
    run("salvage", data, "--into", tmp_path / "new", "--engine", "sqlite")
    shutil.rmtree(data)
    (tmp_path / "new").rename(data)
    with dynamo.local(1, tmp_path / "ring", engine="sqlite") as ring, ring.client() as kv:
        assert read_all(ring.url) == KEYS | {"key0": None}
        assert 3_000 < kv.ttl("expiring") <= 3_600


@pytest.mark.rocksdb
def test_a_release_without_sqlite_refuses_its_directory(tmp_path):
    with dynamo.local(1, tmp_path / "ring", engine="sqlite", auth=False) as ring:
        fill(ring.url)
    config = tmp_path / "ring/n1/node.toml"
    old_config = config.with_name("old.toml")
    old_config.write_text(re.sub(r"(?m)^engine\b.*\n", "", config.read_text()))
    command = [sys.executable, "-m", "dynamo", "node", "start", "-c", old_config]
    variables = environment(code_of(RELEASES["0.4.0"]))
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=60)
    assert (done.returncode, "another program" in done.stderr) == (2, True), done.stderr
    with dynamo.local(1, tmp_path / "ring", engine="sqlite") as ring:
        assert read_all(ring.url) == KEYS


@pytest.mark.parametrize("first", [{}, {"engine": "sqlite"}])
def test_running_ring_is_shared_unless_another_engine_is_named(tmp_path, monkeypatch, first):
    hide_rocksdict(monkeypatch)
    with dynamo.local(1, tmp_path, **first) as ring:
        for options in ({}, {"engine": "auto"}, {"engine": "sqlite"}):
            with dynamo.local(1, tmp_path, **options) as other:
                assert other.url == ring.url
        with pytest.raises(dynamo.ConfigurationError, match="engine=sqlite, not engine=rocksdb"):
            dynamo.local(1, tmp_path, engine="rocksdb").open()


def test_corrupt_store_is_kept_and_rebuilt_from_the_other_replicas(tmp_path):
    with dynamo.local(3, tmp_path, engine="sqlite") as ring:
        fill(ring.url)
        data = tmp_path / "n2/data"
        await_recorded(data)
        ring.stop("n2")
        corrupt = destroy_header(data)
        ring.start("n2")
        ring.wait_converged(60)
        assert (data / "damaged/sqlite-1" / SQLITE_FILE).read_bytes() == corrupt
        assert status(ring.url)["n2"]["keys"] == len(KEYS)
        ring.stop("n1")
        ring.stop("n3")
        assert read_all(ring.url, r=1) == KEYS
    assert len(run("salvage", data / "damaged/sqlite-1").stdout.splitlines()) == len(KEYS)


@pytest.mark.heavy
def test_corruption_found_while_serving_is_rebuilt_by_the_same_process(tmp_path):
    with dynamo.local(3, tmp_path, engine="sqlite") as ring, ring.client(timeout=30) as kv:
        fill(ring.url)
        for number in range(VERIFIED_BYTES_MAX // 900_000 + 1):
            kv.put(f"large{number}", bytes(900_000))
        ring.wait_converged(60)
        file = tmp_path / "n2/data" / SQLITE_FILE
        await_recorded(file.parent)
        ring.stop("n2")
        file.write_bytes(file.read_bytes().replace(b"value 00077", b"VALUE 00077"))
        ring.start("n2")
        pid = (file.parent / "pid").read_text()
        assert not (file.parent / "damaged").exists()
        with suppress(dynamo.DynamoError):  # unless the rebuild finishes within the timeout
            assert kv.get("key77", r=3, pr=3, timeout=2) == KEYS["key77"]
        assert kv["key77"] == KEYS["key77"]
        assert until((file.parent / "damaged/sqlite-1" / SQLITE_FILE).exists, 60)
        ring.wait_converged(60)
        assert read_all(ring.url, r=3) == KEYS
        assert (file.parent / "pid").read_text() == pid


@pytest.mark.parametrize(("nodes", "n"), [(1, 3), (2, 1)])
def test_corrupt_store_without_another_replica_is_refused(tmp_path, nodes, n):
    data = tmp_path / "ring/n1/data"
    with dynamo.local(nodes, tmp_path / "ring", engine="sqlite", n=n) as ring:
        fill(ring.url)
        if nodes > 1:
            await_recorded(data, replicated=False)
        run("backup", tmp_path / "saved", "--url", ring.url)
    corrupt = destroy_header(data)
    config = tmp_path / "ring/n1/node.toml"
    message = run("node", "start", "-c", config, code=2).stderr
    assert "dynamo salvage" in message
    assert "dynamo restore" in message
    assert (data / SQLITE_FILE).read_bytes() == corrupt
    run("restore", tmp_path / "saved/n1", "-c", config)
    with dynamo.local(nodes, tmp_path / "ring", engine="sqlite", n=n) as ring:
        assert read_all(ring.url) == KEYS


class Nodes:
    """Nodes that are started from configuration files."""

    def __init__(self, folder):
        self.folder = folder
        self.processes = {}

    def start(self, name):
        command = [sys.executable, "-m", "dynamo", "node", "start", "--exit-with-stdin", "-c"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.processes[name] = subprocess.Popen([*command, self.folder / name], **pipes)
        assert b'"ready": true' in self.processes[name].stdout.readline()

    def stop(self, *names):
        for name in names or list(self.processes):
            self.processes.pop(name).communicate(timeout=60)


@pytest.fixture
def nodes(tmp_path):
    nodes = Nodes(tmp_path)
    yield nodes
    nodes.stop()


@pytest.mark.parametrize("secure", [False, True])
def test_only_founder_rejoins_its_ring_instead_of_creating_another(nodes, monkeypatch, secure):
    folder, (client, peer, client2, peer2) = nodes.folder, free_ports(4)
    monkeypatch.setenv("DYNAMO_CLUSTER_PARTITIONS", "16")
    options = ["--engine", "sqlite", "--client-port", client, "--peer-port", peer]
    run("config", "init", folder, *options, "--secure" if secure else "--no-auth")
    nodes.start("dynamo.toml")
    options = ["--engine", "sqlite", "--client-port", client2, "--peer-port", peer2]
    run("config", "init", folder, "--join", folder / "dynamo.toml", *options)
    url = f"dynamo://127.0.0.1:{client}"
    monkeypatch.setenv("DYNAMO_URL", url)
    if secure:
        monkeypatch.setenv("DYNAMO_KEY", str(folder / "admin.key"))
        run("keys", "admit", folder / "n2.key")
    nodes.start("n2.toml")
    run("cluster", "join", "n2")
    run("cluster", "commit", "--yes", "--wait")
    fill(url)
    await_recorded(folder / "n1")
    nodes.stop()
    destroy_header(folder / "n1")
    for _ in range(2):  # it waits for the other replica, also after a restart
        nodes.start("dynamo.toml")
        with pytest.raises(dynamo.DynamoError), dynamo.connect(url, timeout=1) as kv:
            kv.get("key1")
        nodes.stop()
    nodes.start("dynamo.toml")
    nodes.start("n2.toml")
    run("health", "--wait", "60s")
    assert read_all(url) == KEYS
    assert status(url)["n1"]["keys"] == len(KEYS)


def test_ring_whose_stores_are_all_corrupt_does_not_start_empty(nodes):
    folder = nodes.folder
    with dynamo.local(2, folder, engine="sqlite") as ring:
        fill(ring.url)
        url = ring.url
        await_recorded(folder / "n1/data", folder / "n2/data")
    for name in ("n1", "n2"):
        destroy_header(folder / name / "data")
        nodes.start(f"{name}/node.toml")
    with pytest.raises(dynamo.DynamoError), dynamo.connect(url, timeout=3) as kv:
        kv.get("key1", r=1)
    nodes.stop()
    for name in ("n1", "n2"):
        data = folder / name / "data"
        run("salvage", data / "damaged/sqlite-1", "--into", folder / name / "new")
        shutil.rmtree(data)
        (folder / name / "new").rename(data)
    with dynamo.local(2, folder, engine="sqlite") as ring:
        assert read_all(ring.url) == KEYS
