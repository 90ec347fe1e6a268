"""Find and check the links of a Markdown page with a CommonMark parser."""

from __future__ import annotations

import re
from collections import Counter
from functools import cache
from pathlib import Path

from markdown_it import MarkdownIt
from markdown_it.token import Token


@cache
def tokens(page: Path) -> list[Token]:
    return MarkdownIt().enable("table").parse(page.read_text("utf-8"))


def links(page: Path) -> list[str]:
    """Return the targets of a page's links and images."""
    inline = [child for token in tokens(page) for child in token.children or ()]
    return [str(x.attrs[name]) for x in inline for name in ("href", "src") if name in x.attrs]


@cache
def anchors(page: Path) -> set[str]:
    """Return the anchors of a page's headings, as GitHub generates them."""
    parsed = tokens(page)
    headings = [parsed[at + 1].content for at, x in enumerate(parsed) if x.type == "heading_open"]
    counts = Counter(re.sub(r"[^\w\- ]", "", x.lower()).replace(" ", "-") for x in headings)
    return {*counts, *(f"{name}-{n}" for name, count in counts.items() for n in range(1, count))}


def broken_links(page: Path, root: Path) -> list[str]:
    """Return the links that lead neither to an https address nor to a file or heading in `root`."""
    broken = []
    for link in links(page):
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        exists = target.is_file() and target.is_relative_to(root)
        if not (
            link.startswith("https://") or (exists and (not anchor or anchor in anchors(target)))
        ):
            broken.append(f"{page.relative_to(root)}: {link}")
    return broken
