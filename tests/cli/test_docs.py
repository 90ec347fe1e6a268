"""`dynamo docs` shows and searches the manual, without a ring."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from dynamo.cli import manual
from dynamo.cli.common import exits, show
from dynamo.cli.main import main
from tests.support import ROOT
from tests.support.commands import Out, run_json, run_text

pytestmark = pytest.mark.thorough

COMMAND = "dynamo backup " + "very/long/path/" * 8
SAMPLE = {
    "index.md": "# Manual\n\n## Guides\n\n* [Client](guides/client.md)\n\n## Internals\n\nMore.\n",
    "guides/client.md": f"""\
# The client

<!-- needs: local ring -->
See [how to\nrestore](backup-and-repair.md#restore), [batches](#batches), [below](#batches) and
[GeoNames](https://www.geonames.org). ![A chart](chart.png) Call `handlers[0](key)`.

## Batches

<!-- not run: needs another machine -->
```sh
# not a heading
{COMMAND}
```

### Limits

| setting | meaning |
|---|---|
| `{"long_" * 20}name` | A batch leaves no tombstone. |

## Limits

The second section of this name → é.
""",
    "guides/backup-and-repair.md": "# Backups\n\n## Restore\n\nText.\n\n## Tombstones\n\nKept.\n",
    "internals/client.md": "# Client internals\n\n## Tombstones\n\nA tombstone is a row.\n",
}


@pytest.fixture
def sample(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    docs = tmp_path / "docs"
    for name, text in SAMPLE.items():
        (docs / name).parent.mkdir(parents=True, exist_ok=True)
        (docs / name).write_text(text, "utf-8")
    (tmp_path / "x.md").write_text("# Outside the manual\n")
    monkeypatch.setattr(manual, "DOCS", docs)
    manual.topics.cache_clear()
    yield docs
    manual.topics.cache_clear()


@pytest.mark.parametrize(
    ("topic", "heading"),
    [
        ("", "# Manual"),
        ("index", "# Manual"),
        ("client", "# The client"),
        ("Client.md", "# The client"),
        ("guides/client", "# The client"),
        ("internals/client", "# Client internals"),
        ("internals", "## Internals"),
        ("guides/", "## Guides"),
        ("backup", "# Backups"),
        ("repair#restore", "## Restore"),
        ("backup and repair", "# Backups"),
        ("client#Batches", "## Batches"),
        ("client#limits", "### Limits"),
        ("client#limits-1", "## Limits"),
    ],
)
def test_a_topic_selects_its_page_or_section(
    sample: Path, capsys: Out, topic: str, heading: str
) -> None:
    out, err = run_text(capsys, "docs", *topic.split())
    assert (out.splitlines()[0], err) == (heading, "")


def test_a_section_includes_its_subsections_and_nothing_else(sample: Path, capsys: Out) -> None:
    out, _ = run_text(capsys, "docs", "client#batches")
    assert re.findall("^#.*", out, re.MULTILINE) == ["## Batches", "# not a heading", "### Limits"]


def test_links_become_commands_and_comments_are_hidden(sample: Path, capsys: Out) -> None:
    out, _ = run_text(capsys, "docs", "client")
    assert "<!--" not in out
    assert out.split("\n\n")[1] == (
        "See how to\nrestore (`dynamo docs backup-and-repair#restore`), batches, below "
        "(`dynamo docs client#batches`) and\n[GeoNames](https://www.geonames.org). "
        f"Picture: A chart (`{sample}/guides/chart.png`) Call `handlers[0](key)`."
    )


@pytest.mark.parametrize(
    ("topic", "suggestion"),
    [
        ("cleint", "client"),
        ("operating/client", "client"),
        ("restore", "backup-and-repair#restore"),
        ("client#batch", "client#batches"),
        ("client#zzz", "client#batches"),
    ],
)
def test_an_unknown_topic_gets_a_suggestion(
    sample: Path, capsys: Out, topic: str, suggestion: str
) -> None:
    out, err = run_text(capsys, "docs", topic, code=exits.USAGE)
    assert (out, err.splitlines()[1]) == ("", f"  dynamo docs {suggestion}")


@pytest.mark.parametrize(
    "topic", ["../x", "../x.md", "{}/x.md", "*", "[", "a\0b", "\x1b[2J", "\udcff", "x" * 5000]
)
def test_a_topic_is_never_a_path_or_a_pattern(sample: Path, capsys: Out, topic: str) -> None:
    assert main(["docs", topic.format(sample.parent)]) == exits.USAGE
    out, err = capsys.readouterr()
    assert out == ""
    assert "\x1b" not in err
    assert "the manual has no page" in err


def test_search_ranks_headings_above_text_and_guides_above_internals(
    sample: Path, capsys: Out
) -> None:
    matches = run_json(capsys, "docs", "--search", "TOMBSTONES")["matches"]
    topics = [match["topic"] for match in matches]
    assert topics[0] == "backup-and-repair#tombstones"
    assert sorted(topics[1:]) == ["client#limits", "internals/client#tombstones"]


def test_search_prints_the_topic_heading_and_line(sample: Path, capsys: Out) -> None:
    out, _ = run_text(capsys, "docs", "--search", "row", "tombstone")
    assert out.splitlines() == [
        "dynamo docs internals/client#tombstones",
        "    Client internals > Tombstones",
        "    A tombstone is a row.",
    ]


@pytest.mark.parametrize(
    ("word", "code"),
    [("zzz", exits.FAILED), (".*", exits.FAILED), ("machine", exits.FAILED), (" ", exits.USAGE)],
)
def test_a_search_without_results_fails(sample: Path, capsys: Out, word: str, code: int) -> None:
    assert run_text(capsys, "docs", "--search", word, code=code)[0] == ""


def test_a_terminal_gets_a_pager_with_whole_commands_and_table_cells(
    sample: Path, capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    paged: list[str] = []
    monkeypatch.setattr(show, "is_interactive", lambda _: True)
    monkeypatch.setattr(click, "echo_via_pager", paged.append)
    monkeypatch.setenv("COLUMNS", "60")
    monkeypatch.setenv("LINES", "12")
    assert run_text(capsys, "docs", "client")[0] == ""
    text = paged[0].partition("Batches")[2]
    assert COMMAND in text.splitlines()
    assert text.count("_") == 20, "the long name is wrapped, not truncated"
    assert "```" not in text
    assert run_text(capsys, "docs", "backup#restore")[0].split() == ["Restore", "Text."]


def test_every_command_that_a_page_suggests_shows_a_page() -> None:
    texts = [manual.read(topic)[1] for topic in manual.topics().values()]
    assert [link for text in texts for link in re.findall(r"\]\([^)]*\.md\b[^)]*\)", text)] == []
    topics = {name for text in texts for name in re.findall(r"dynamo docs ([a-z][\w/#-]*)", text)}
    assert len(topics) > len(manual.topics())
    for topic in topics:
        assert manual.read(topic)[1].startswith("#")


def suggested_topics(package: Path) -> set[str]:
    """Return the topics that the messages, alerts and scripts of a package name."""
    files = [x for end in ("py", "sh", "yaml", "json") for x in package.rglob(f"*.{end}")]
    texts = [file.read_text("utf-8") for file in files]
    return {name for text in texts for name in re.findall(r"dynamo docs ([a-z][\w/#-]*)", text)}


def test_every_topic_that_a_message_or_an_alert_names_exists() -> None:
    topics = suggested_topics(ROOT / "dynamo")
    assert "monitoring#a-node-is-down" in topics
    for topic in topics:
        assert manual.read(topic)[1].startswith("#")


def test_an_ascii_locale_and_a_closed_pipe_cause_no_error() -> None:
    command = [sys.executable, "-m", "dynamo", "docs", "architecture"]
    env = os.environ | {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    assert not manual.read("architecture")[1].isascii()
    done = subprocess.run(command, env=env, capture_output=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, b"")
    assert done.stdout.decode("ascii").startswith("# Architecture\n")
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as closed:
        done = subprocess.run(command, stdout=closed, stderr=subprocess.PIPE, timeout=60)
    assert (done.returncode, done.stderr) == (0, b"")
