"""Readers can find code by the ids and paths that pages cite."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from collections import Counter

import pytest

from tests.support.docs.pages import DOCS, ROOT, blocks

pytestmark = pytest.mark.thorough

EXAMPLES = "tests/test_fixture_examples.py"
INVARIANT_TEST = re.compile(r"^@pytest.mark.invariant\((.*?)\).*?^def (\w+)", re.M | re.S)


def test_invariant_ids_are_unique() -> None:
    text = (DOCS / "internals" / "invariants.md").read_text("utf-8")
    ((name, count),) = Counter(re.findall(r"\n\| ([A-Z]+\d+) \|", text)).most_common(1)
    assert count == 1, name


def test_every_invariant_that_a_docstring_defines_is_on_the_invariants_page() -> None:
    text = (DOCS / "internals" / "invariants.md").read_text("utf-8")
    listed = {*re.findall(r"\n\| ([A-Z]+\d+) \|", text)}
    sources = "".join(path.read_text("utf-8") for path in (ROOT / "dynamo").rglob("*.py"))
    defined = {*re.findall(r"^  ([A-Z]{1,3}\d\d?) +[A-Z`]", sources, re.MULTILINE)}
    assert "N1" in defined
    assert defined - listed == set()


@pytest.mark.rocksdb  # some of the tests need it
def test_every_invariant_has_a_quick_test() -> None:
    """The README's command must notice a change that loses, revives or misreports data."""
    text = (DOCS / "internals" / "invariants.md").read_text("utf-8")
    marked = {
        f"{path.relative_to(ROOT)}::{name}": re.findall(r"\w+", ids)
        for path in ROOT.glob("tests/**/test_*.py")
        for ids, name in INVARIANT_TEST.findall(path.read_text("utf-8"))
    }
    listed_ids = {*re.findall(r"\n\| ([A-Z]+\d+) \|", text)}
    assert "T8" in listed_ids
    assert {x for ids in marked.values() for x in ids} == listed_ids

    tests = {*marked}
    files = sorted({test.partition("::")[0] for test in tests})
    command = [sys.executable, "-m", "pytest", "--quick", "--collect-only", "-q", *files]
    listed = subprocess.check_output(command, cwd=ROOT, text=True)
    assert tests - {line.partition("[")[0] for line in listed.splitlines()} == set()


def test_source_files_cited_by_the_internals_pages_exist() -> None:
    text = "".join(page.read_text("utf-8") for page in (DOCS / "internals").glob("*.md"))
    cited = re.findall(r"`(\w+/[\w/]+\.py)`", text)
    bases = (ROOT, ROOT / "dynamo", ROOT / "dynamo" / "sim")
    assert cited
    assert [path for path in cited if not any((base / path).exists() for base in bases)] == []


def definition(path: str, name: str) -> ast.FunctionDef:
    tree = ast.parse((ROOT / path).read_text("utf-8"))
    (function,) = (node for node in tree.body if getattr(node, "name", "") == name)
    return function


def test_each_fixture_for_contributors_has_an_example_of_ten_lines() -> None:
    page = (DOCS / "internals/contributing.md").read_text("utf-8")
    table = page[page.index("| I want to test") :].partition("\n\n")[0].splitlines()[2:]
    assert table
    for row in table:
        fixture, *path, name = re.findall(r"`(.*?)`", row)
        example = definition(path[0] if path else EXAMPLES, name)
        assert fixture in ast.unparse(example), row
        assert example.end_lineno - example.lineno < 10, row
    (shown,) = (block.text for block in blocks(page) if block.language == "python")
    assert shown in (ROOT / EXAMPLES).read_text("utf-8")
