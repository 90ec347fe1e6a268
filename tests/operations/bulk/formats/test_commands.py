"""`dynamo import` and `dynamo rollback` with compressed files."""

from __future__ import annotations

import bz2
import lzma
from compression import zstd
from pathlib import Path

import pytest

from dynamo.cli.common import exits
from tests.operations.bulk.importing import contents
from tests.operations.bulk.importing import kv as kv
from tests.operations.bulk.importing import ring as ring
from tests.support.commands import run_text

pytestmark = [pytest.mark.net, pytest.mark.thorough]


@pytest.mark.parametrize("module", [bz2, lzma, zstd], ids=["bzip2", "xz", "zstd"])
def test_a_compressed_export_is_imported_and_rolled_back_to(module, kv, capsys):
    Path("people").write_bytes(module.compress("id,name\n7,Zoë\n".encode()))
    run_text(capsys, "import", "people", "--key", "id")
    saved = {"7": {"id": "7", "name": "Zoë"}}
    assert contents(kv) == saved
    run_text(capsys, "export", "saved.jsonl", "-b", kv.name)
    compressed = module.compress(Path("saved.jsonl").read_bytes())
    Path("whole").write_bytes(compressed)
    Path("cut").write_bytes(compressed[:-5])
    kv["7"] = "changed"
    for command in ("import cut", f"rollback cut -b {kv.name} --yes"):
        report = "".join(run_text(capsys, *command.split(), code=exits.FAILED))
        assert "truncated or corrupt" in report
    assert kv["7"] == "changed"
    run_text(capsys, "rollback", "whole", "-b", kv.name, "--yes")
    assert contents(kv) == saved
