"""Permits and recorded seeds: the files that decide which ring an empty node creates or finds."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from dynamo.server.clock import monotonic_ms
from dynamo.server.config import ConfigError, load
from dynamo.server.parts import make_node
from dynamo.server.startup import permit
from dynamo.server.startup.bootstrap_request import BootstrapRequests
from dynamo.server.startup.seeds_files import read_seeds
from dynamo.storage import MemoryStore

MEMORY = {"DYNAMO_NODE_DURABILITY": "memory"}


def write_ring(directory: Path, count: int = 3, has_permits: bool = True) -> list[Path]:
    directory.mkdir(exist_ok=True)
    entries = [
        f'name = "n{x}"\nclient = "127.0.0.1:{7000 + x}"\npeer = "127.0.0.1:{7100 + x}"\n'
        for x in range(1, count + 1)
    ]
    shared = "[cluster]\npartitions = 4\n" + "".join(f"[[members]]\n{x}" for x in entries)
    files = [directory / f"n{x}.toml" for x in range(1, count + 1)]
    for file, entry in zip(files, entries, strict=True):
        file.write_text(f"[node]\n{entry}{shared}")
    if has_permits:
        permit.issue(files)
    return files


def start(file: Path, store=None, environ=None):
    return make_node(load(file, environ or {}), file, store or MemoryStore())


@pytest.mark.invariant("G9")
@pytest.mark.parametrize("count", [1, 3])
def test_a_permit_creates_the_ring_once(tmp_path, count):
    file, store = write_ring(tmp_path, count)[0], MemoryStore()
    ring = start(file, store).lineage.origin.ring
    assert ring
    assert not permit.permit_file(file).exists()
    restarted = start(file, store)
    assert (restarted.lineage.origin.ring, len(restarted.table.names)) == (ring, count)
    empty = start(file)
    assert (empty.lineage.origin.ring, empty.table.names) == (None, ())


def test_the_id_depends_on_the_permit_and_the_member_list(tmp_path):
    first, second, _ = write_ring(tmp_path / "one")
    separate = write_ring(tmp_path / "two")[0]
    longer = write_ring(tmp_path / "longer", 6, has_permits=False)[3]
    permit.permit_file(longer).write_bytes(permit.permit_file(first).read_bytes())
    ids = [start(file).lineage.origin.ring for file in (first, second, separate, longer)]
    assert ids[0] == ids[1]
    assert len({*ids}) == 3


def test_an_existing_ring_keeps_its_id_and_discards_a_new_permit(tmp_path):
    files, store = write_ring(tmp_path), MemoryStore()
    ring = start(files[0], store).lineage.origin.ring
    permit.issue(files)
    assert start(files[0], store).lineage.origin.ring == ring
    assert not permit.permit_file(files[0]).exists()


def test_a_late_member_can_only_join_the_ring_of_its_permit(tmp_path):
    first, _, late = write_ring(tmp_path)
    unrelated = tmp_path / "other.toml"
    permit.issue([unrelated])
    ring = start(first).lineage.origin.ring
    permit.mark_used(load(first, {}), first, ring)
    node = start(late)
    assert (node.lineage.origin.ring, node.table.names) == (ring, ())
    assert not [*tmp_path.glob("n3.permit*")]
    assert permit.permit_file(unrelated).exists()


@pytest.mark.parametrize("has_permits", [True, False])
def test_a_ring_in_memory_forms_at_every_start(tmp_path, has_permits):
    file = write_ring(tmp_path, 1, has_permits)[0]
    first, second = (start(file, environ=MEMORY) for _ in range(2))
    assert second.cluster.confirmed
    assert first.lineage.origin.ring == second.lineage.origin.ring
    assert bool(second.lineage.origin.ring) == has_permits


@pytest.mark.parametrize(("durability", "creates"), [("memory", True), ("fsync", False)])
def test_only_founders_in_memory_need_no_request(tmp_path, durability, creates):
    file = write_ring(tmp_path, 1, has_permits=False)[0]
    load(file, {})  # creates the secret
    file.write_text(file.read_text().partition("[[members]]")[0] + 'seeds = ["127.0.0.1:7101"]\n')
    settings = load(file, {"DYNAMO_NODE_DURABILITY": durability, "DYNAMO_CLUSTER_FOUNDERS": "n1"})
    node = make_node(settings, file, MemoryStore())
    requests, began_ms = BootstrapRequests(settings, file, node), monotonic_ms()
    for second in range(10):
        node.step(began_ms + 1_000 * second, [], 1_800_000_000_000)
        requests.poll()
    assert node.cluster.confirmed == creates


@pytest.mark.parametrize("form", ["\ufeff{}", "{}\r\n", " {} \n\n"])
def test_a_permit_that_an_editor_has_saved_names_the_same_ring(tmp_path, form):
    first, second, _ = write_ring(tmp_path)
    file = permit.permit_file(second)
    file.write_bytes(form.format(file.read_text().strip()).encode())
    assert start(first).lineage.origin.ring == start(second).lineage.origin.ring


@pytest.mark.parametrize("contents", [b"", b"yes", b"-1", b"9" * 30, b"\xff\x00"])
def test_a_corrupt_permit_creates_nothing(tmp_path, contents):
    file, store = write_ring(tmp_path)[0], MemoryStore()
    permit.permit_file(file).write_bytes(contents)
    with pytest.raises(ConfigError, match=r"n1\.permit"):
        start(file, store)
    permit.permit_file(file).unlink()
    assert start(file, store).table.names == ()


def test_a_node_does_not_serve_while_its_permit_cannot_be_deleted(tmp_path, monkeypatch):
    def refuse(path):
        raise OSError(30, "Read-only file system")

    file, store = write_ring(tmp_path, 1)[0], MemoryStore()
    settings = load(file, {})
    with monkeypatch.context() as patch:
        patch.setattr(os, "unlink", refuse)
        with pytest.raises(ConfigError, match=r"n1\.permit"):
            make_node(settings, file, store)
    permit.permit_file(file).unlink()
    assert start(file, store).cluster.confirmed


@pytest.mark.parametrize("directory", [".", "volume"])
@pytest.mark.parametrize(
    ("contents", "seeds"),
    [
        ('{"ring": "LABEL", "seeds": ["127.0.0.1:1"]}', ["127.0.0.1:1"]),
        ('{"ring": "LAB', []),
        ('{"ring": "LABEL", "seeds": ["127.0.0.1:99999"]}', []),
        ('{"ring": "another ring", "seeds": ["127.0.0.1:1"]}', []),
    ],
)
def test_a_seeds_file_of_the_same_ring_supplies_seeds(tmp_path, directory, contents, seeds):
    settings = load(write_ring(tmp_path, 1)[0], {"DYNAMO_NODE_DATA_DIR": "volume/data"})
    (tmp_path / "volume").mkdir()
    (tmp_path / directory / "n1.seeds").write_text(contents.replace("LABEL", settings.label))
    assert read_seeds(settings) == seeds


def test_a_copy_of_an_unused_permit_creates_the_ring_again(tmp_path):
    file = write_ring(tmp_path)[0]
    copy = permit.permit_file(file).read_bytes()
    ring = start(file).lineage.origin.ring
    permit.permit_file(file).write_bytes(copy)
    assert start(file).lineage.origin.ring == ring


def test_rings_in_memory_without_a_permit_have_no_id_that_separates_them(tmp_path):
    files = [write_ring(tmp_path / name, has_permits=False)[0] for name in "ab"]
    nodes = [start(file, environ=MEMORY) for file in files]
    assert [len(node.table.names) for node in nodes] == [3, 3]
    assert not any(node.lineage.origin.ring for node in nodes)
