"""`dynamo salvage`: recovering data from stopped nodes and reporting what is lost."""

from __future__ import annotations

import errno
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import dynamo
from dynamo.cli.common import exits
from dynamo.cli.common.shared import Shell
from dynamo.cli.main import main
from dynamo.cli.nodes import salvage as command
from dynamo.core.base.spaces import ASIDE, CORRUPT, META, OBJECTS
from dynamo.core.cluster.ring import full_key, storage_key
from dynamo.operations.backups.keys import SalvageTotals
from dynamo.operations.backups.salvage import UnreadableData
from dynamo.storage import offline, open_store
from dynamo.storage.salvage import MissingRange
from tests.support.plugins.engines import ENGINES, on_each_engine, raw_rows

pytestmark = pytest.mark.thorough

KEYS = 3_000
PARTITIONS = 8


class SalvageOutput(NamedTuple):
    code: int
    lines: dict[str, dict[str, Any]]  # by key
    about: dict[str, Any]


rocksdb_only = pytest.mark.parametrize("ring", ENGINES[:1], indirect=True)


@pytest.fixture(scope="module", params=ENGINES)
def ring(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of a stopped ring, with its log flushed, and an export of it."""
    path = tmp_path_factory.mktemp("salvage") / "ring"
    with dynamo.local(nodes=3, path=path, partitions=PARTITIONS, engine=request.param) as opened:
        with opened.client(timeout=30) as kv:
            kv.put_many(
                {f"k{i}": {"n": i, "text": os.urandom(60).hex()} for i in range(KEYS)}
            ).check()
            for value in (1, 2):
                kv.put("siblings", value, context=None)
            kv.put("deleted", 1)
            kv.delete("deleted")
            kv.put("expired", 1, ttl=0.001)
            kv.put("expires", 1, ttl=9_000)
            kv.counter("hits").increment(3)
            newest = kv.bucket("newest")
            newest.set_properties(conflicts="newest")
            newest.put("late", 1)
        opened.wait_converged()
        assert main(["export", str(path / "export.jsonl"), "--url", opened.url]) == exits.OK
    for name in ("n1", "n2", "n3"):
        with raw_rows(path / name / "data"):
            pass  # opening a database flushes its log
    return path


@pytest.fixture
def copy(ring: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(ring, tmp_path / "ring"))


def salvage(capfdbinary: Any, *arguments: object) -> SalvageOutput:
    capfdbinary.readouterr()
    code = main(["salvage", *map(str, arguments), "--json"])
    out, err = capfdbinary.readouterr()
    lines = [json.loads(line) for line in out.splitlines()]
    about = json.loads((out if "--into" in arguments else err).splitlines()[-1])
    return SalvageOutput(code, {line["key"]: line for line in lines if "context" in line}, about)


def exported(path: Path) -> dict[str, dict[str, Any]]:
    lines = (path / "export.jsonl").read_bytes().splitlines()
    return {line["key"]: line for line in map(json.loads, lines)}


def everything(path: Path) -> dict[str, Any]:
    return {
        str(file.relative_to(path)): (file.stat().st_mtime_ns, file.is_file() and file.read_bytes())
        for file in path.rglob("*")
    }


def tables(data: Path) -> list[Path]:
    return sorted(data.glob("*.sst"), key=lambda table: table.stat().st_size)


def corrupt(file: Path, at: int, size: int = 512) -> None:
    with file.open("r+b") as handle:
        handle.seek(at)
        handle.write(bytes(size))


# --- output ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("which", [".", "n1", "n2/data"])
def test_output_matches_an_export(ring: Path, capfdbinary: Any, which: str) -> None:
    before = everything(ring)
    assert main(["salvage", str(ring / which)]) == exits.OK
    out, err = capfdbinary.readouterr()
    assert out == (ring / "export.jsonl").read_bytes()
    assert b"3,004 keys with 3,005 values" in err
    assert everything(ring) == before


@rocksdb_only
def test_corrupt_block_loses_only_its_rows_and_other_replicas_have_them(
    copy: Path, capfdbinary: Any
) -> None:
    corrupt(tables(copy / "n1/data")[-1], 100_000)
    before = everything(copy)
    alone = salvage(capfdbinary, copy / "n1")
    assert alone.code == exits.UNHEALTHY
    whole = set(exported(copy))
    lost = whole - set(alone.lines)
    assert 0 < len(lost) < 60
    assert alone.about["rows_lost"] >= len(lost)
    (place,) = alone.about["missing"]
    low, high = (row_key(place[side]["key"]) for side in ("after", "before"))
    assert all(low < row_key(key) < high for key in lost)
    assert place["node"] == "n1"
    together = salvage(capfdbinary, copy)
    assert set(together.lines) == whole
    assert together.code == exits.UNHEALTHY
    assert everything(copy) == before


def row_key(key: str) -> bytes:
    return storage_key(full_key(b"default", key.encode()), PARTITIONS)


@pytest.mark.parametrize("harm", ["manifest", "current", "log", "end"])
@rocksdb_only
def test_reads_a_store_that_cannot_be_opened(copy: Path, capfdbinary: Any, harm: str) -> None:
    data = copy / "n1/data"
    if harm == "manifest":
        for manifest in data.glob("MANIFEST*"):
            corrupt(manifest, 0, manifest.stat().st_size)
    elif harm == "current":
        (data / "CURRENT").unlink()
    elif harm == "log":
        for log in data.glob("*.log"):
            log.write_bytes(os.urandom(70_000))
    else:
        table = tables(data)[-1]
        os.truncate(table, table.stat().st_size * 9 // 10)
    before = everything(copy)
    output = salvage(capfdbinary, data)
    assert len(output.lines) > KEYS * (0.85 if harm == "end" else 0.999)
    assert everything(copy) == before


def change(data: Path, space: int, key: bytes, value: bytes) -> None:
    with raw_rows(data) as opened:
        opened[bytes([space]) + key] = value


def test_corrupt_records_are_corrected_or_reported(copy: Path, capfdbinary: Any) -> None:
    data = copy / "n1/data"
    with raw_rows(data) as opened:
        records = {key: bytearray(opened[b"\0" + row_key(key)]) for key in ("k1", "k2", "k3", "k4")}
    for key in records:
        records[key][3 if key == "k1" else 40] ^= 16
    records["k4"][50] ^= 1
    for key in ("k1", "k2", "k4"):
        change(data, OBJECTS, row_key(key), bytes(records[key]))
    change(data, CORRUPT, row_key("k3"), bytes(records["k3"]))
    with raw_rows(data) as opened:
        del opened[b"\0" + row_key("k3")]
    output = salvage(capfdbinary, data)
    assert output.code == exits.UNHEALTHY
    assert [x["key"] for x in output.about["damaged_keys"]] == ["k4"]
    assert "k4" not in output.lines
    written = exported(copy)
    assert all(output.lines[key] == written[key] for key in ("k1", "k2", "k3"))


def test_keys_set_aside_are_printed_only_with_aside_flag(copy: Path, capfdbinary: Any) -> None:
    data = copy / "n1/data"
    with raw_rows(data) as rows:
        rows[bytes([ASIDE]) + row_key("k5")] = rows[b"\0" + row_key("k5")]
        del rows[b"\0" + row_key("k5")]
    output = salvage(capfdbinary, data)
    assert ("k5" in output.lines, output.about["aside"], output.code) == (False, 1, exits.OK)
    assert "k5" in salvage(capfdbinary, data, "--quarantined").lines


@rocksdb_only
def test_older_version_of_a_lost_row_is_printed_on_request(copy: Path, capfdbinary: Any) -> None:
    data = copy / "n1/data"
    with raw_rows(data) as opened:
        opened.flush()
        for number in range(0, KEYS, 3):  # a second SST file, which overwrites rows of the first
            key = b"\0" + row_key(f"k{number}")
            opened[key] = opened[key]
        opened.flush()
    newer = max(data.glob("*.sst"), key=lambda table: int(table.stem))
    corrupt(newer, 20_000)
    output = salvage(capfdbinary, data)
    assert output.about["older"] > 0
    assert len(output.lines) == KEYS + 4 - output.about["older"]
    assert len(salvage(capfdbinary, data, "--older").lines) == KEYS + 4


@on_each_engine
def test_hinted_writes_are_salvaged(tmp_path: Path, capfdbinary: Any) -> None:
    with dynamo.local(nodes=5, path=tmp_path / "ring") as ring:
        ring.partition({"n1"}, {"n2", "n3", "n4", "n5"})
        with ring.client(via="n1", w=1, timeout=10) as alone:
            for number in range(20):
                alone.put(f"kept{number}", number)
        for name in ("n2", "n3", "n4", "n5"):
            ring.kill(name)
        ring.kill("n1")
    output = salvage(capfdbinary, tmp_path / "ring/n1")
    assert {f"kept{number}" for number in range(20)} <= set(output.lines)


@pytest.mark.parametrize("has_directory", [True, False])
def test_a_node_without_a_database_is_reported(
    copy: Path, capfdbinary: Any, has_directory: bool
) -> None:
    shutil.rmtree(copy / "n2/data")
    if has_directory:
        (copy / "n2/data").mkdir()
    (copy / "n3").rename(copy / "eu.partner")
    (copy / "n1").rename(copy / "n1.part")
    (copy / "logs").mkdir()
    output = salvage(capfdbinary, copy)
    assert (output.code, output.about["uncounted"]) == (exits.UNHEALTHY, ["n2"])
    assert len(output.lines) == KEYS + 4


# --- rebuilding a data directory ------------------------------------------------------------------


def test_a_conversion_counts_only_intact_keys_with_a_value(copy: Path, capfdbinary: Any) -> None:
    change(copy / "n1/data", OBJECTS, row_key("k1"), b"not a record")
    output = salvage(capfdbinary, copy / "n1", "--into", copy / "new", "--engine", "sqlite")
    assert (output.code, output.about["keys"]) == (exits.UNHEALTHY, KEYS + 3)
    assert [x["key"] for x in output.about["damaged_keys"]] == ["k1"]


@rocksdb_only
def test_node_restarts_from_salvaged_data(copy: Path, capfdbinary: Any) -> None:
    node = copy / "n1"
    corrupt(tables(node / "data")[-1], 100_000)
    (node / "data").rename(node / "old")
    before = everything(node / "old")
    output = salvage(capfdbinary, node / "old", "--into", node / "data")
    assert output.code == exits.UNHEALTHY
    assert KEYS - 60 < output.about["keys"] < KEYS + 10
    assert everything(node / "old") == before
    assert sorted(path.name for path in node.iterdir() if "salvage" in path.name) == []
    with dynamo.local(nodes=3, path=copy, partitions=PARTITIONS) as ring:
        ring.wait_converged(timeout=30)
        with ring.client(via="n1", timeout=30) as kv:
            held = kv.get_many([f"k{i}" for i in range(KEYS)]).found
            assert all(held[f"k{i}"]["n"] == i for i in range(KEYS))


@rocksdb_only
def test_store_without_an_identity_gets_that_of_its_node(
    copy: Path, tmp_path: Path, capfdbinary: Any
) -> None:
    data, new = copy / "n1/data", tmp_path / "new"
    with raw_rows(data) as opened:
        del opened[bytes([META]) + b"store.identity"]
    assert "another program" in refused(capfdbinary, data)[1]
    (data / "CURRENT").unlink()
    for manifest in data.glob("MANIFEST*"):
        manifest.unlink()
    assert salvage(capfdbinary, data, "--into", new).code == exits.UNHEALTHY
    store = open_store(new, "fsync", "ring", "n1")
    assert (store.fresh, store.unclean) == (False, True)
    assert len(list(store.scan(OBJECTS))) >= KEYS
    store.close()


# --- errors ---------------------------------------------------------------------------------------


def refused(capfdbinary: Any, *arguments: object) -> tuple[int, str]:
    code = main(["salvage", *map(str, arguments)])
    out, err = capfdbinary.readouterr()
    assert out == b""
    return code, err.decode()


def test_invalid_source_or_destination_is_rejected(
    ring: Path, tmp_path: Path, capfdbinary: Any
) -> None:
    assert refused(capfdbinary, tmp_path / "none")[0] == exits.USAGE
    code, words = refused(capfdbinary, tmp_path)
    assert code == exits.USAGE
    assert "contains no node data" in words
    code, words = refused(capfdbinary, ring, "--into", tmp_path / "new")
    assert code == exits.REFUSED
    assert "n1, n2 and n3" in words
    assert refused(capfdbinary, ring / "n1", "--into", tmp_path)[0] == exits.REFUSED
    inside = ring / "n1/data/new"
    assert refused(capfdbinary, ring / "n1", "--into", inside)[0] == exits.REFUSED
    assert not inside.exists()


def test_salvage_and_a_running_node_lock_each_other_out(
    copy: Path, tmp_path: Path, capfdbinary: Any
) -> None:
    with dynamo.local(nodes=3, path=copy, partitions=PARTITIONS):
        code, words = refused(capfdbinary, copy / "n2")
        assert code == exits.REFUSED
        assert "in use" in words
        assert "dynamo export" in words
    opens = (
        "import sys; from pathlib import Path; from dynamo.storage import open_store;"
        "open_store(Path(sys.argv[1]), 'fsync', 'ring', 'n1')"
    )
    data = copy / "n1/data"
    with offline.open_salvage_reader(data, tmp_path / "draft"):
        done = subprocess.run([sys.executable, "-c", opens, data], capture_output=True, check=False)
    assert b"StoreLocked" in done.stderr


@rocksdb_only
def test_full_disk_is_reported_and_leaves_no_files(
    ring: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfdbinary: Any
) -> None:
    with open("/dev/full", "wb") as full:
        command = [sys.executable, "-m", "dynamo", "salvage", ring]
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, check=False)
    assert done.returncode == exits.FAILED
    assert b"No space left on device" in done.stderr
    assert b"Traceback" not in done.stderr

    def is_full(*_: Any) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr("dynamo.storage.rocks_offline.copy_readable", is_full)
    code, words = refused(capfdbinary, ring / "n1", "--into", tmp_path / "new")
    assert code == exits.FAILED
    assert "TMPDIR" in words
    assert list(tmp_path.iterdir()) == []


def test_the_summary_counts_ranges_that_it_does_not_list(
    capsys: pytest.CaptureFixture[str],
) -> None:
    ranges = [("n1", MissingRange(OBJECTS, None, None))] * (command.LISTED_MAX + 2)
    missing = UnreadableData(rows=9, ranges=ranges, uncounted=[], older=0, any=True)
    command._print_summary(Shell(False, None, None), SalvageTotals(), missing, None)
    assert "and 2 more ranges" in capsys.readouterr().err
