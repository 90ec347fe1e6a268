"""Run a CLI command in this process and capture its output."""

from __future__ import annotations

import json
from typing import Any

import pytest

from dynamo.cli.common import exits
from dynamo.cli.main import main

Out = pytest.CaptureFixture[str]


def run_json(capsys: Out, *argv: str, code: int = exits.OK) -> dict[str, Any]:
    """Run a command with --json, and return the object that it prints to stdout."""
    capsys.readouterr()
    assert main([*argv, "--json"]) == code
    out, err = capsys.readouterr()
    assert err == ""
    assert out.count("\n") == 1
    report: dict[str, Any] = json.loads(out)
    return report


def run_text(capsys: Out, *argv: str, code: int = exits.OK) -> tuple[str, str]:
    capsys.readouterr()
    status = main(list(argv))
    out, err = capsys.readouterr()
    assert status == code, out + err
    assert "Traceback" not in err
    assert "\x1b" not in out + err
    return out, err
