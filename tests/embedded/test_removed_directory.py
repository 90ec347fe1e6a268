"""The directory of a running `dynamo.local` ring is removed."""

import shutil
from pathlib import Path

import pytest

import dynamo
from dynamo.cli.main import main

pytestmark = [pytest.mark.net, pytest.mark.thorough]


@pytest.mark.parametrize("temporary", [False, True])
def test_close_stops_the_nodes(tmp_path, temporary):
    with dynamo.local(nodes=1, path=None if temporary else tmp_path / "ring") as ring:
        pid = ring._process("n1").pid
        ring.pause("n1")
        shutil.rmtree(ring.path)
    assert not Path(f"/proc/{pid}").exists()


def test_writes_and_health_name_the_directory_instead_of_a_full_disk(tmp_path, capsys):
    with dynamo.local(nodes=1, path=tmp_path / "ring") as ring, ring.client(timeout=2) as kv:
        url, kv["k"] = ring.url, 1
        shutil.rmtree(ring.path)
        with pytest.raises(dynamo.QuorumUnavailable, match="data directory is missing"):
            [kv.put("k", 1) for _ in range(2)]  # a step may still use the previous check
        assert kv["k"] == 1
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
