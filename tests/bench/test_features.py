"""The suite `features`."""

from __future__ import annotations

import json

import pytest

from bench import __main__ as command
from bench.features import suite
from bench.manual import tables
from tests.support import ROOT


@pytest.mark.net
@pytest.mark.heavy
@pytest.mark.timeout(600)
@pytest.mark.skipif(bool(suite.missing()), reason=suite.missing())
def test_each_selected_row_is_compared_with_its_peer_and_the_base(capsys) -> None:
    only = "^scan$|^count$|Django: get$|listener: SCAN|HTTP: list|FakeClient: scan|dynamo get"
    words = ["features", "--only", only, "--base", str(ROOT), "--repeats", "1", "--json"]
    assert command.main(words) == 0
    result = json.loads(capsys.readouterr().out)
    rows = {row["name"]: row for row in result["calls"]}
    assert len(rows) == 7
    assert 3 <= rows["scan"]["ours"]["requests"] <= 100
    assert rows["scan"]["over_peer"] > 1
    assert all(row["good"] and row["gain"] > 0 for row in rows.values())
    assert len(command.report_of(result).tables[0].rows) == 7
    assert "| `count` | 1,000 |" in tables.features(result, result)["features"]


def test_a_row_with_a_wrong_result_fails_the_suite() -> None:
    cost = {"elapsed_ms": 1, "caller_ms": 1, "servers_ms": 1, "requests": 1}
    sides = {"ours": lambda what: cost | {"good": what == "peer"}}
    assert not suite._measure({"name": "scan", "peer": "Redis"}, sides, 2)["good"]


def test_an_invalid_selection_is_a_usage_error() -> None:
    assert command.main(["features", "--only", "("]) == 2
