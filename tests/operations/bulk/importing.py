"""A ring, an empty bucket, and a function that imports lines into it."""

from __future__ import annotations

import json
from itertools import count
from pathlib import Path

import pytest

import dynamo
from dynamo.cli.common import exits
from tests.support.commands import run_text
from tests.support.rings.urls import in_bucket

_numbers = count()


@pytest.fixture(scope="module")
def ring():
    with dynamo.local(nodes=1, durability="memory", partitions=8) as ring:
        yield ring


@pytest.fixture
def kv(ring, monkeypatch, tmp_path):
    """An empty bucket, which commands use by default."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DYNAMO_URL", in_bucket(ring.url, f"b{next(_numbers)}"))
    with dynamo.connect(timeout=10) as kv:
        yield kv


@pytest.fixture
def load(kv, capsys):
    """Import text or a list of JSON lines, and return the report."""

    def load(data, options="", code=exits.OK):
        Path("f").write_text(data if isinstance(data, str) else "\n".join(map(json.dumps, data)))
        return "".join(run_text(capsys, "import", "f", *options.split(), code=code))

    return load


def contents(kv):
    return {entry.key: entry.value for entry in kv.scan()}
