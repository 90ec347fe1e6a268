"""A directory without data gets a new ring only if it has never held one."""

import shutil
import subprocess

import pytest

import dynamo

pytestmark = [pytest.mark.net, pytest.mark.thorough]


def local(path, **options):
    return dynamo.local(nodes=1, path=path, partitions=4, **options)


def test_a_ring_that_has_lost_all_data_is_refused_while_any_of_its_files_is_left(tmp_path):
    (tmp_path / "notes.txt").touch()
    with local(tmp_path) as ring, ring.client(timeout=30) as kv:
        kv["k"] = "v"
    for lost in "n1/data", "ring.json", "n1", "ring.place", "admin.key", "nodes.key":
        subprocess.run(["rm", "-r", tmp_path / lost], check=True)
        for _ in range(2):
            with pytest.raises(dynamo.ConfigurationError, match="has data") as caught:
                local(tmp_path).open()
    subprocess.run(caught.value.hint.rpartition("run: ")[2], shell=True, check=True)
    with local(tmp_path) as ring, ring.client(timeout=30) as kv:
        assert "k" not in kv
    assert (tmp_path / "notes.txt").exists()


def test_a_directory_that_a_memory_ring_has_used_gets_a_new_ring(tmp_path):
    local(tmp_path, durability="memory").open().close()
    local(tmp_path).open().close()
    assert (tmp_path / "ring.json").exists()


def test_an_interrupted_creation_leaves_no_permit_for_a_second_ring(tmp_path, monkeypatch):
    def interrupt(_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr("dynamo.embedded.lifecycle.RingLifecycle._launch_all", interrupt)
        with pytest.raises(KeyboardInterrupt):
            dynamo.local(nodes=3, path=tmp_path).open()
    local(tmp_path).open().close()
    shutil.rmtree(tmp_path / "n1/data")
    (tmp_path / "ring.json").unlink()
    with pytest.raises(dynamo.ConfigurationError, match="has data"):
        local(tmp_path).open()


@pytest.mark.rocksdb
@pytest.mark.parametrize("nodes", [1, 2])
def test_a_ring_whose_stores_are_all_empty_is_refused(tmp_path, nodes):
    with dynamo.local(nodes=nodes, path=tmp_path, partitions=4) as ring:
        for name in ring.nodes:
            ring.kill(name)
    for log in tmp_path.glob("n?/data/[0-9]*.log"):
        log.write_bytes(b"")
    with pytest.raises(dynamo.ConfigurationError, match="has data"):
        dynamo.local(path=tmp_path, partitions=4).open()
