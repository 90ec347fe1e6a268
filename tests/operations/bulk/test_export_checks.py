"""An export is reported as complete, and used as complete, only if it is."""

from __future__ import annotations

import errno
import io
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import dynamo
from dynamo.admin.errors import Refused
from dynamo.cli.common import exits
from dynamo.core.cluster.ring import full_key
from dynamo.operations.bulk import exporting
from dynamo.operations.bulk.export_file import ExportFile, ExportScope, ExportTotals
from dynamo.operations.bulk.records import format_line
from dynamo.operations.bulk.streams import open_stdout
from dynamo.server.startup import permit
from tests.support.commands import run_json, run_text

LINES = [format_line(full_key(b"b", b"k%d" % at), [b"\x01\x07"], b"") for at in range(5)]
KEYS = {f"user:{number}": number for number in range(40)} | {"other": 0}


def begin(path: Path) -> ExportFile:
    file = ExportFile(path, ExportScope("shop", "tag", 64, b""), ExportTotals())
    file.open(False)
    return file


def test_a_second_export_to_the_same_file_is_refused(tmp_path):
    first = begin(tmp_path / "f")
    with pytest.raises(Refused, match="another export is writing"):
        begin(tmp_path / "f")
    first.write(LINES[0])
    first.finish()
    assert first.path.read_bytes() == LINES[0]


@pytest.mark.parametrize(
    "lines", [LINES[:1] + LINES[2:], [LINES[0].replace(b"7", b"6"), *LINES[1:]]]
)
def test_a_changed_partial_file_is_not_resumed(tmp_path, lines):
    file = begin(tmp_path / "f")
    file.write(b"".join(LINES))
    file.close()
    file.partial.write_bytes(b"".join(lines))
    with pytest.raises(Refused, match="invalid line"):
        begin(tmp_path / "f")


@pytest.mark.parametrize("name", ["f", "f.gz"])
def test_a_file_that_lost_lines_does_not_replace_the_previous_export(tmp_path, name):
    (tmp_path / name).write_text("previous")
    file = begin(tmp_path / name)
    file.write(b"".join(LINES))
    file.partial.unlink()
    file.partial.write_bytes(LINES[0])
    with pytest.raises(dynamo.DynamoError, match="differs"):
        file.finish()
    assert file.path.read_text() == "previous"


def test_a_short_write_to_unbuffered_stdout_is_an_error(monkeypatch):
    class NearlyFull(io.BytesIO):
        def write(self, data):
            if self.tell():
                raise OSError(errno.ENOSPC, "No space left")
            return super().write(data[:5])

    monkeypatch.setattr("sys.stdout", io.TextIOWrapper(NearlyFull()))
    with pytest.raises(OSError, match="No space"), open_stdout() as write:
        write(LINES[0])


@pytest.fixture(scope="module")
def ring(tmp_path_factory):
    with dynamo.local(nodes=1, partitions=4, path=tmp_path_factory.mktemp("ring") / "r") as ring:
        yield ring


@pytest.mark.thorough
@pytest.mark.net
class TestCommands:
    @pytest.fixture(autouse=True)
    def kv(self, ring, monkeypatch, tmp_path):
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("DYNAMO_URL", ring.url)
        with ring.client(timeout=30) as kv:
            kv.put_many(KEYS).check()
            yield kv

    def stop_before_the_rename(self, capsys, monkeypatch):
        with monkeypatch.context() as patch:
            patch.setattr(ExportFile, "finish", ExportFile.close)
            run_json(capsys, "export", "f")

    @pytest.mark.parametrize("kept", [slice(-1), slice(1, None), slice(None, None, 2)])
    def test_missing_lines_are_noticed(self, kv, capsys, kept):
        lines = run_text(capsys, "export")[0].splitlines(keepends=True)
        Path("cut").write_text("".join(lines[kept]))
        run_text(capsys, "rollback", "cut", "--delete-new", "--yes", code=exits.REFUSED)
        assert run_json(capsys, "rollback", "cut", code=exits.UNHEALTHY)["source_gaps"]
        assert list(run_json(capsys, "import", "cut")["warnings"]) == ["the export is incomplete"]
        assert len(list(kv.scan())) == len(KEYS)

    def test_sorted_lines_and_lines_without_markers_are_accepted(self, capsys):
        lines = run_text(capsys, "export")[0].splitlines()
        old = [
            json.dumps({x: y for x, y in json.loads(line).items() if not x.startswith("export_")})
            for line in lines
        ]
        for content in (sorted(lines), old):
            Path("f").write_text("\n".join(content))
            result = json.loads(run_text(capsys, "rollback", "f", "--delete-new", "--json")[0])
            assert (result["source_gaps"], "warnings" in result) == ([], content is old)
            assert "warnings" not in run_json(capsys, "import", "f")

    def test_a_rollback_beyond_the_prefix_of_its_export_warns(self, capsys):
        def warns(*selection):
            command = "rollback", "f", "--dry-run", *selection
            return "only the keys with the prefix user:" in run_text(capsys, *command)[1]

        run_json(capsys, "export", "f", "--prefix", "user:")
        for outside in ([], ["--prefix", "use"], ["--key", "other", "--key", "user:1"]):
            assert warns(*outside)
        for inside in (["--prefix", "user:1"], ["--key", "user:1"]):
            assert not warns(*inside)

    def test_an_export_that_stopped_after_its_last_line_has_one_end(self, capsys, monkeypatch):
        self.stop_before_the_rename(capsys, monkeypatch)
        summary = run_json(capsys, "export", "f")
        assert Path("f").read_text() == run_text(capsys, "export")[0]
        assert (summary["resumed"], summary["bytes"]) == (len(KEYS), Path("f").stat().st_size)

    def test_an_export_is_not_resumed_from_a_recreated_ring(self, ring, capsys, monkeypatch):
        self.stop_before_the_rename(capsys, monkeypatch)
        ring.kill("n1")
        (ring.path / "n1/data").rename(ring.path / "old")
        permit.issue([ring.path / "n1/node.toml"])
        ring.start("n1")
        with ring.client(timeout=30) as kv:
            kv.put_many(KEYS).check()
        assert "recreated" in run_text(capsys, "export", "f", code=exits.REFUSED)[1]
        assert run_json(capsys, "export", "f", "--restart")["keys"] == len(KEYS)

    def test_lost_keys_are_reported_and_recorded(self, capsys, monkeypatch):
        loss = {"keys": 3, "counted": True, "arcs": [1]}
        monkeypatch.setattr(exporting, "permanent_losses", lambda survey: {"n1": loss})
        assert len(run_json(capsys, "export", "f")["gaps"]) == 1
        run_text(capsys, "rollback", "f", "--delete-new", "--yes", code=exits.REFUSED)

    def test_a_closed_pipe_is_a_failure(self):
        reader, writer = os.pipe()
        os.close(reader)
        done = subprocess.run(
            [sys.executable, "-m", "dynamo", "export"], stdout=writer, check=False
        )
        os.close(writer)
        assert done.returncode == exits.FAILED

    def test_a_backup_with_a_wrong_checksum_is_used_but_reported(self, kv, capsys):
        run_json(capsys, "backup", "saved")
        with Path("saved/n1/data/CURRENT").open("a") as file:
            file.write("\n")
        kv["other"] = "bad"
        assert run_json(capsys, "rollback", "saved", "--yes", code=exits.UNHEALTHY)["changed"] == 1
        out, _ = run_text(capsys, "salvage", "saved", code=exits.UNHEALTHY)
        assert json.loads(out.splitlines()[-1])["export_end"]["incomplete"]
        summary = run_json(capsys, "salvage", "saved", "--into", "new", code=exits.UNHEALTHY)
        assert len(summary["damaged_files"]) == 1


@pytest.mark.thorough
@pytest.mark.net
def test_a_partial_export_counts_the_partitions_that_it_could_not_read(capsys):
    with dynamo.local(nodes=2, n=1, r=1, w=1, partitions=4, durability="memory") as ring:
        ring.kill("n2")
        _, err = run_text(capsys, "export", "--r", "1", "--timeout", "1", "--url", ring.url)
    assert "INCOMPLETE: 2 of 4 partitions could not be read" in err
