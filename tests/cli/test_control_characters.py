"""No command prints terminal control characters, and escaped JSON holds the same data."""

from __future__ import annotations

import json
import unicodedata
from pathlib import Path

import pytest

import dynamo
from dynamo.cli.main import main
from tests.support.commands import run_json, run_text

pytestmark = [pytest.mark.net, pytest.mark.thorough]

BIDIRECTIONAL = "\u061c\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069"
CONTROLS = "".join(c for c in map(chr, range(256)) if unicodedata.category(c) == "Cc")
TEXT = f"é😀\\{CONTROLS}{BIDIRECTIONAL}\u2028\u2029"
UNSAFE = set(TEXT[3:]) - set("\t\n")
NAME = "a\x1b[2J\r\x7f\x9b\u202e\u061c"
VALUE = {TEXT: [TEXT]}


@pytest.fixture(scope="module")
def ring():
    with dynamo.local(nodes=1, durability="memory", partitions=8) as ring, ring.client() as kv:
        bucket = kv.bucket(NAME)
        bucket[NAME], bucket["delete"] = VALUE, "\x7f"
        bucket.group(NAME)[NAME] = TEXT
        for value in (TEXT, VALUE):
            bucket.put(f"{NAME}siblings", value, context=None)
        yield ring


@pytest.fixture(autouse=True)
def _environment(ring, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DYNAMO_URL", ring.url)
    Path(f"{NAME}.csv").write_text(f'id,"{NAME}"\n"{NAME}",x\n"{NAME}",y\n', "utf-8")


@pytest.mark.parametrize("mode", [[], ["--json"]], ids=["text", "json"])
@pytest.mark.parametrize(
    "command",
    [
        *(f"{verb} @ -b @" for verb in ("get", "ttl", "explain", "range", "ring --key")),
        *(f"{verb} @siblings -b @" for verb in ("get", "siblings", "explain")),
        "get @missing -b @",
        "get @ -b @ -g @ --explain",
        "put @new @ -b @other",
        "add @ @ -b @",
        "scan -b @ --values",
        "scan -b @ --limit 1",
        "range @ -b @ --values",
        "export",
        "export @.jsonl -b @",
        "import @.csv --key id -b @ --dry-run",
        "import @.csv --key id -b @other --value @ --ttl-field @ttl",
        "import @missing",
        "bucket set @other --ttl 1h",
        "bucket show @",
        "bucket list --all",
        "bucket clear @other --yes",
        "top",
        "metrics n1",
        "config check @",
        "@",
    ],
)
def test_no_command_prints_control_characters(capsys, command, mode):
    main([*(word.replace("@", NAME) for word in command.split()), *mode])
    out, err = capsys.readouterr()
    assert out + err
    assert not UNSAFE & set(out + err)
    assert "--help" not in err or command == "@"


def test_escaped_json_parses_to_the_same_data(capsys):
    report = run_json(capsys, "get", NAME, "-b", NAME)
    assert (report["key"], report["siblings"]) == (NAME, [VALUE])
    out, _ = run_text(capsys, "get", NAME, "-b", NAME)
    assert (json.loads(out), "é😀" in out) == (VALUE, True)


def test_an_escaped_export_imports_as_the_same_data(capsys):
    out, _ = run_text(capsys, "export", "-b", NAME)
    assert [VALUE] in [json.loads(line)["siblings"] for line in out.splitlines()]
    Path("f").write_text(out, "utf-8")
    assert run_json(capsys, "import", "f")["already_there"] == 4
