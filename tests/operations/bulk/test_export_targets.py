"""`dynamo export` respects what is already at its path."""

import gzip
import os

import pytest

import dynamo
from dynamo.cli.main import main

pytestmark = [pytest.mark.net, pytest.mark.thorough]


@pytest.fixture(scope="module")
def run():
    with dynamo.local(nodes=1, partitions=4, durability="memory") as ring:
        with ring.client(timeout=30) as kv:
            kv.put_many({f"order:{number}": number for number in range(3)}).check()
        yield lambda command, path: main([command, str(path), "--url", ring.url])


@pytest.mark.parametrize(("name", "decode"), [("pipe", bytes), ("pipe.gz", gzip.decompress)])
def test_a_named_pipe_receives_the_export(run, tmp_path, name, decode):
    os.mkfifo(pipe := tmp_path / name)
    with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        assert run("export", pipe) == 0
        assert decode(reader.read()).count(b'"order:') == 3
    assert [file.is_fifo() for file in tmp_path.iterdir()] == [True]


def test_a_link_and_the_permissions_of_its_target_are_kept(run, tmp_path):
    target, link = tmp_path / "private", tmp_path / "latest"
    target.touch(0o600)
    link.symlink_to(target)
    assert run("export", link) == 0
    assert (link.is_symlink(), target.stat().st_mode & 0o777) == (True, 0o600)
    assert target.read_bytes().count(b'"order:') == 3


def test_a_gz_file_is_compressed_and_can_be_imported(run, tmp_path):
    file = tmp_path / "orders.jsonl.gz"
    assert run("export", file) == 0
    assert gzip.decompress(file.read_bytes()).count(b'"order:') == 3
    assert list(tmp_path.iterdir()) == [file]
    assert run("import", file) == 0
