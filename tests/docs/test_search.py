"""Readers can find pages by standard terms, and code by the ids and paths that pages cite."""

from __future__ import annotations

import re
from collections import Counter

import pytest

from tests.support.pages import DOCS, GENERATED, PAGES, README, ROOT

BASICS = ["replica", "replication factor", "consistency level", "consistent hashing"]
TERMS = {
    "README": [*BASICS, "throughput", "ZeroMQ", "gossip", "Merkle tree", "CAP theorem"],
    "guarantees": [*BASICS, "# Network partitions", "hinted handoff", "sloppy quorum"],
    "performance": ["latency", "throughput"],
    "metrics": ["latency"],
    "conflicts": ["vector clock", "dotted version vector"],
    "backup-and-repair": ["anti-entropy", "read repair", "corruption"],
    "security": ["authentication", "TLS", "CURVE"],
    "upgrade": ["rolling upgrade", "public API"],
    "change-the-ring": ["rebalance", "decommission"],
    "sites": ["data centre", "region", "replication lag"],
    "admin": ["rolling restart", "decommission", "drain"],
    "operate": ["systemd", "rolling restart", "exit code"],
    "monitoring": ["monitoring", "troubleshooting", "rate limit"],
    "production": ["checklist", "sizing"],
}


@pytest.mark.parametrize("name", TERMS)
def test_a_search_for_a_standard_term_finds_its_page(name: str) -> None:
    page = README if name == "README" else next(DOCS.glob(f"*/{name}.md"))
    text = page.read_text("utf-8").lower()
    assert [term for term in TERMS[name] if term.lower() not in text] == []


def test_the_title_of_the_data_types_page_says_crdt() -> None:
    assert "CRDT" in (DOCS / "developing/data-types.md").read_text("utf-8").splitlines()[0]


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


def test_no_page_repeats_a_paragraph() -> None:
    for page in PAGES:
        if page not in GENERATED:  # related methods and commands share descriptions
            paragraphs = page.read_text("utf-8").split("\n\n")
            # Each procedure is complete, so numbered steps may be repeated.
            counts = Counter(x for x in paragraphs if not re.match(r"\d+\. |    ", x))
            assert [text for text, n in counts.items() if n > 1 and len(text) > 100] == [], page
