"""The directory of a running `dynamo.local` ring is removed, moved or replaced."""

import shutil
import subprocess
from pathlib import Path

import pytest

import dynamo
from dynamo.cli.main import main
from dynamo.embedded.pidfile import until
from dynamo.embedded.processes import NodeFailed
from tests.support.rings.urls import without_key

pytestmark = [pytest.mark.net, pytest.mark.thorough]


@pytest.mark.parametrize("temporary", [False, True])
def test_close_stops_the_nodes(tmp_path, temporary):
    with dynamo.local(nodes=1, path=None if temporary else tmp_path / "ring") as ring:
        pid = ring._process("n1").pid
        ring.pause("n1")
        shutil.rmtree(ring.path)
    assert not Path(f"/proc/{pid}").exists()


def test_a_moved_directory_serves_reads_refuses_writes_and_stays_whole(tmp_path, engine):
    with open_one(tmp_path / "ring") as ring, ring.client(timeout=30) as kv:
        kv["invoice"] = "correct"
        ring.path.rename(tmp_path / "moved")
        with pytest.raises(dynamo.QuorumUnavailable):
            kv.put("invoice", "lost", timeout=2)
        assert kv["invoice"] == "correct"
    assert not (tmp_path / "ring").exists()
    assert invoice(tmp_path / "moved") == "correct"


def test_writes_and_health_name_the_directory_instead_of_a_full_disk(tmp_path, capsys):
    with dynamo.local(nodes=1, path=tmp_path / "ring") as ring, ring.client(timeout=2) as kv:
        key = shutil.copy(ring.path / "admin.key", tmp_path)
        url, kv["k"] = f"{without_key(ring.url)}?key={key}", 1
        shutil.rmtree(ring.path)
        with pytest.raises(dynamo.QuorumUnavailable, match="data directory is missing"):
            kv.put("k", 1)
        with pytest.raises(dynamo.QuorumUnavailable, match="data directory is missing"):
            kv.delete("k")
        assert kv["k"] == 1
        with pytest.raises(dynamo.ConnectionFailed, match="moved, replaced or deleted"):
            ring.client()
        assert main(["health", "--url", url]) != 0
        output = " ".join("".join(capsys.readouterr()).split())
        assert "data directory is missing" in output
        assert "disk" not in output


def test_close_leaves_a_new_ring_at_the_same_path_running(tmp_path):
    with dynamo.local(nodes=1, path=tmp_path / "ring") as old:
        shutil.rmtree(old.path)
        with dynamo.local(nodes=1, path=old.path) as new, new.client(timeout=10) as kv:
            old.close()
            kv["k"] = 1
            assert kv["k"] == 1


def contents(path):
    return {file: file.read_bytes() for file in path.rglob("*") if file.is_file()}


def open_one(path):
    return dynamo.local(nodes=1, path=path, partitions=4)


@pytest.fixture
def backup(tmp_path, engine):
    """A copy of the closed ring in `tmp_path / "ring"`."""
    with open_one(tmp_path / "ring") as ring, ring.client(timeout=30) as kv:
        kv["invoice"] = "correct"
    return shutil.copytree(tmp_path / "ring", tmp_path / "backup")


def invoice(path):
    with open_one(path) as ring, ring.client(timeout=30) as kv:
        return kv["invoice"]


def await_exit(node, kv):
    """A call that is sent before the client has noticed the closed connection only times out."""
    assert until(lambda: not node.running, 30)
    with pytest.raises((dynamo.ConnectionFailed, dynamo.QuorumTimeout)):
        kv.get("invoice", timeout=0.5)


@pytest.mark.parametrize("next_step", ["write", "close"])
def test_a_replaced_directory_stops_the_ring_and_both_stay_whole(tmp_path, backup, next_step):
    path = tmp_path / "ring"
    with open_one(path) as ring, ring.client(timeout=30) as kv:
        kv["invoice"] = "mistake"
        before = {path / file.relative_to(backup): x for file, x in contents(backup).items()}
        path.rename(tmp_path / "moved")
        backup.rename(path)
        if next_step == "write":
            with pytest.raises(dynamo.DynamoError):
                kv.put("invoice", "lost", timeout=0.5)
            await_exit(ring._processes["n1"], kv)
            with pytest.raises(dynamo.ConnectionFailed, match="replaced"):
                kv.get("invoice", timeout=0.5)
            with pytest.raises(NodeFailed, match="replaced"):
                ring.start("n1")
    assert contents(path) == before
    assert (invoice(path), invoice(tmp_path / "moved")) == ("correct", "mistake")


def test_a_backup_copied_over_a_running_ring_stops_it_without_a_restart(tmp_path, backup):
    path = tmp_path / "ring"
    with open_one(path) as ring, ring.client(timeout=30) as kv:
        node = ring._processes["n1"]
        subprocess.run(["find", path / "n1/data", "-exec", "touch", "{}", "+"], check=True)
        kv["invoice"] = "mistake"  # new timestamps alone are no restore
        shutil.copytree(backup / "n1/data", path / "n1/data", dirs_exist_ok=True)
        await_exit(node, kv)
        with pytest.raises(dynamo.ConnectionFailed, match="replaced or restored"):
            kv.get("invoice", timeout=1)
        assert not node.running
