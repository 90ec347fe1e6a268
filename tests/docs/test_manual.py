"""The manual's structure: its index and links, and what belongs on which page."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import tomllib
from configparser import ConfigParser
from pathlib import Path

import pytest
import yaml

from dynamo.cli import manual
from tests.support.docs.links import anchors, broken_links, links, tokens
from tests.support.docs.pages import COMMANDS, DOCS, GENERATED, PAGES, README, ROOT, Block, blocks

pytestmark = pytest.mark.thorough

INDEX = DOCS / "index.md"
FOR_USERS = [page for page in PAGES if page.parent.name != "internals"]
COMMIT = re.compile(r"(?<![\w./-])(?=[0-9a-f]*[0-9])(?=[0-9a-f]*[a-f])[0-9a-f]{7,40}(?![\w-])")
RELEASE = re.compile(
    r"(?<![\w.])v?0\.1?\d\.\d(?!\.?\d)"
    r"|\b(?:before|since|until|releases?|versions?|dynamo)\s+0\.1?\d\b(?!\.\d|\s*(?:ms|s|%)(?!\w))",
    re.IGNORECASE,
)
# A line that a reader would type, rather than output.
TYPED = re.compile(
    r"^ *(?:\$ |>>> |(?:dynamo|curl|pip|python3?|pytest|docker|kubectl|systemctl|export) [\w.'\"-]"
    r"|import \w|from [\w.]+ import )",
    re.MULTILINE,
)
PARSERS = {
    "ini": lambda text: ConfigParser().read_string(text),
    "json": json.loads,
    "toml": tomllib.loads,
    "yaml": lambda text: [*yaml.safe_load_all(text)],
}


def matches(pattern: re.Pattern[str], pages: list[Path]) -> list[str]:
    return [f"{x.name}: {text}" for x in pages for text in pattern.findall(x.read_text("utf-8"))]


def test_the_index_lists_every_page_under_its_part() -> None:
    parts = {section.anchor: "\n".join(section.lines) for section in manual.sections(INDEX)}
    guides = ["getting-started", "developing", "operating"]
    assert [*parts][3:] == [*guides, "reference", "appendix", "internals"]
    pages = [page.relative_to(DOCS) for page in PAGES if page not in (README, INDEX)]
    assert [str(page) for page in pages if f"]({page})" not in parts[page.parent.name]] == []


def test_no_link_is_broken_or_leaves_the_manual() -> None:
    assert "dynamo/docs/index.md" in links(README)
    broken = [link for page in PAGES[1:] for link in broken_links(page, DOCS)]
    assert broken + broken_links(README, ROOT) == []


def test_broken_links_are_found(tmp_path: Path) -> None:
    (tmp_path / "outside.md").write_text("# Outside\n")
    page = tmp_path / "docs" / "page.md"
    page.parent.mkdir()
    bad = ["../outside.md", "missing.md", "#comment", "page.md#a-2", "http://example.com"]
    text = "".join(f"[text\nhere]({link}) " for link in [*bad, "#a-1", "https://example.com"])
    page.write_text(f"# A\n## A\n```sh\n# comment\n```\n{text} ![](missing.png)\n")
    assert broken_links(page, page.parent) == [f"page.md: {x}" for x in [*bad, "missing.png"]]


def test_the_docs_command_knows_the_same_sections_as_a_browser() -> None:
    for page in PAGES[1:]:
        assert {section.anchor for section in manual.sections(page)} == anchors(page), page


def test_commit_hashes_appear_only_in_the_internals() -> None:
    assert COMMIT.findall("at 7a7088fa, `4e85be1`; defaced 1000000") == ["7a7088fa", "4e85be1"]
    assert matches(COMMIT, FOR_USERS) == []


def test_releases_appear_only_in_the_notes_and_the_format_table() -> None:
    sample = "In 0.4.0. Nodes before 0.3 use 10.0.0.1, 127.0.0.1 and 0.2 s, or wait until 0.5 s."
    assert RELEASE.findall(sample) == ["0.4.0", "before 0.3"]
    assert RELEASE.findall("0.10.0, or since 0.10") == ["0.10.0", "since 0.10"]
    allowed = "release-notes.md", "upgrade-notes.md", "formats.md"
    assert matches(RELEASE, [page for page in PAGES if page.name not in allowed]) == []
    formats = (DOCS / "internals/formats.md").read_text("utf-8")
    assert RELEASE.findall(formats.partition("\n## History\n")[0]) == []


def test_prose_lines_fit_100_columns() -> None:
    too_long = []
    for page in {*PAGES} - {*GENERATED}:
        text = page.read_text("utf-8")
        shown = {line.strip() for block in blocks(text) for line in block.text.split("\n")}
        for number, line in enumerate(text.splitlines(), 1):
            if len(line) > 100 and line[0] != "|" and line.strip() not in shown:
                too_long.append(f"{page.relative_to(ROOT)}:{number}")
    assert too_long == []


def escapes_the_tests(block: Block) -> bool:
    """Return whether a block is neither run, parsed, output nor marked with a reason."""
    if block.language in PARSERS:
        PARSERS[block.language](block.text)
        return False
    if block.mark.startswith("not run") or block.language == "js":
        return False
    if block.language == "text":
        return bool(TYPED.search(block.text))
    if block.language in COMMANDS and block.mark.startswith("may exit"):
        return False
    return block.language not in ("python", *COMMANDS) or bool(block.mark)


@pytest.mark.parametrize(
    "block",
    [
        Block("text", 1, "dynamo status\n", ""),
        Block("text", 1, "output\n$ ls\n", ""),
        Block("text", 1, "import dynamo\n", ""),
        Block("python", 1, "x = 1\n", "may exit with 4"),
        Block("py", 1, "x = 1\n", ""),
        Block("", 1, "ls\n", ""),
    ],
)
def test_a_hidden_example_is_found(block: Block) -> None:
    assert escapes_the_tests(block)
    assert not escapes_the_tests(block._replace(mark="not run: needs root"))


def test_every_example_is_tested_or_says_why_not() -> None:
    pages = [page for page in PAGES if page not in GENERATED]
    shown = [(page, block) for page in pages for block in blocks(page.read_text("utf-8"))]
    assert [f"{page.name}:{block.line}" for page, block in shown if escapes_the_tests(block)] == []


def test_the_runner_sees_every_code_block() -> None:
    """It would miss one that is only indented, and has no fence."""
    for page in {*PAGES} - {*GENERATED}:
        code = [x.map[0] + 2 for x in tokens(page) if x.map and x.type in ("fence", "code_block")]
        assert code == [block.line for block in blocks(page.read_text("utf-8"))], page


@pytest.mark.skipif(not shutil.which("node"), reason="needs Node.js")
def test_javascript_examples_are_valid() -> None:
    shown = [x for page in PAGES for x in blocks(page.read_text("utf-8")) if x.language == "js"]
    assert shown
    for block in shown:
        command = ["node", "--input-type=module", "--check"]
        subprocess.run(command, input=block.text, text=True, check=True, timeout=60)
