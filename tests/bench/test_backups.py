"""The suite `backups`."""

from __future__ import annotations

import json

import pytest

from bench import __main__ as command


@pytest.mark.net
@pytest.mark.slow
@pytest.mark.rocksdb
@pytest.mark.timeout(300)
def test_a_later_night_transfers_little(capsys: pytest.CaptureFixture[str]) -> None:
    command.main(["backups", "--keys=2000", "--nights=1", "--json"])
    result = json.loads(capsys.readouterr().out)
    first, second = result["sides"]["this"]
    assert first["transferred_bytes"] == first["bytes"] > 6e6
    assert second["new_bytes"] <= second["transferred_bytes"] < second["bytes"] / 5
    assert command.report_of(result).tables[0].rows[0][:2] == ["this", "first"]
