"""Runs a benchmark suite in this process, and returns its result."""

from __future__ import annotations

import json

from bench import __main__ as command


def run(capsys, words):
    code = command.main([*words, "--json"])
    result = json.loads(capsys.readouterr().out)
    assert code == (0 if result["good"] else 1)
    assert command.report_of(result).tables[0].rows
    return result
