"""Runs the steps of `dynamo secret` on a ring of three processes."""

from __future__ import annotations

import pytest

from dynamo.cli.common import exits
from dynamo.cli.main import main
from tests.support.commands import Out, run_json, run_text

SECRET, NAMES = "ring/cluster.secret", ("n1", "n2", "n3")
ON_PROCESSES = pytest.mark.net, pytest.mark.timeout(180)


def on_processes(test):
    for mark in ON_PROCESSES:
        test = mark(test)
    return test


def phases(capsys: Out, verb: str, *more: str) -> list[str]:
    yes = ["--yes"] if verb == "use" else []
    return list(run_json(capsys, "secret", verb, SECRET, *more, *yes)["nodes"].values())


def diagnosis(capsys: Out) -> str:
    main(["doctor"])
    return " ".join(capsys.readouterr().out.split())


def refusal(capsys: Out, verb: str, *more: str, file: str = SECRET) -> str:
    _, err = run_text(capsys, "secret", verb, file, *more, code=exits.REFUSED)
    return " ".join(err.split())
