"""The suite `slow-scans`."""

from __future__ import annotations

import json
import shutil

import pytest

from bench import __main__ as command


@pytest.mark.net
@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.skipif(not shutil.which("strace"), reason="needs strace")
def test_an_activity_is_measured(capsys: pytest.CaptureFixture[str]) -> None:
    command.main(["slow-scans", "--activities=scan", "--engines=sqlite", "--keys=20", "--json"])
    result = json.loads(capsys.readouterr().out)
    assert [row["error"] for row in result["rows"]] == [""]
    assert command.report_of(result).tables[0].rows[0][:3] == ["scan", "sqlite", "this"]
