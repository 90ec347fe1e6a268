"""The suite `rebuild`."""

from __future__ import annotations

import json

import pytest

from bench import __main__ as command


@pytest.mark.net
@pytest.mark.slow
@pytest.mark.timeout(300)
def test_gets_are_measured_with_and_without_a_rebuild(capsys: pytest.CaptureFixture[str]) -> None:
    command.main(["rebuild", "--keys=200000", "--seconds=0.5", "--repeats=1", "--json"])
    result = json.loads(capsys.readouterr().out)
    side = result["sides"]["this"]
    assert min(side["rows_s"], side["usual"]["gets"], side["rebuilding"]["gets"]) > 0
    assert [row[0] for row in command.report_of(result).tables[0].rows] == ["this", "this"]
