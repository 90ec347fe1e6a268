"""Readers can find code by the ids and paths that pages cite."""

from __future__ import annotations

import re
from collections import Counter

import pytest

from tests.support.docs.pages import DOCS, ROOT

pytestmark = pytest.mark.thorough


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


def test_source_files_cited_by_the_internals_pages_exist() -> None:
    text = "".join(page.read_text("utf-8") for page in (DOCS / "internals").glob("*.md"))
    cited = re.findall(r"`(\w+/[\w/]+\.py)`", text)
    bases = (ROOT, ROOT / "dynamo", ROOT / "dynamo" / "sim")
    assert cited
    assert [path for path in cited if not any((base / path).exists() for base in bases)] == []
