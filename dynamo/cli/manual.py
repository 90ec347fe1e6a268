"""The pages in `dynamo/docs`: lookup by topic, and search.

A topic is a page's file name, such as `client`, optionally with its part (`internals/client`) and
a section (`client#batches`). A topic is only compared with the known pages, never opened as a path.
"""

from __future__ import annotations

import math
import re
from difflib import get_close_matches
from functools import cache
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

DOCS = Path(__file__).resolve().parents[1] / "docs"
# A link to a page, a section or an image of the manual.
LINK = re.compile(r"(!?)\[((?:[^][]|\[[^][]*\])*)\]\((?=[^)])([\w./-]+\.\w+)?(?:#([\w-]+))?\)")
# In search results, the guides rank above these parts and pages.
SECONDARY = {"internals", "appendix", "index"}


class Section(NamedTuple):
    """A heading and the lines up to the next heading of any level."""

    level: int
    heading: str
    anchor: str
    lines: list[str]


class Match(NamedTuple):
    """The section of a page that matches a search best, and its best line."""

    topic: str
    title: str
    heading: str
    line: str


@cache
def topics() -> dict[Path, str]:
    """Map each page to its shortest topic. A bare name selects a guide before an internals page."""
    names: dict[Path, str] = {}
    for page in sorted(DOCS.rglob("*.md"), key=lambda page: (page.parent.name in SECONDARY, page)):
        is_taken = page.stem in names.values()
        names[page] = full_name(page) if is_taken else page.stem
    return names


def slug(heading: str) -> str:
    """Return the anchor of a heading, as GitHub generates it."""
    return re.sub(r"[^\w\- ]", "", heading.strip().lower()).replace(" ", "-")


def sections(page: Path) -> list[Section]:
    """Split a page at its headings, and drop its comments."""
    parsed = [Section(0, "", "", [])]
    slugs: list[str] = []
    in_code = False
    for line in page.read_text("utf-8").splitlines():
        in_code ^= line.lstrip().startswith("```")
        if not in_code and (heading := re.fullmatch(r"(#+) (.*)", line)):
            name = slug(heading[2])
            anchor = f"{name}-{slugs.count(name)}" if name in slugs else name
            slugs.append(name)
            parsed.append(Section(len(heading[1]), heading[2], anchor, []))
        if in_code or not re.fullmatch(r"\s*<!--.*-->", line):
            parsed[-1].lines.append(line)
    return parsed[1:]


def find_page(name: str) -> Path | None:
    """Return the page with this name, or the only guide with a word that starts with it."""
    for page in topics():
        if name in (page.stem, full_name(page)):
            return page
    guides = [page for page in topics() if page.parent.name != "internals"]
    partial = [page for page in guides if f"-{name}" in f"-{page.stem}"]
    return partial[0] if len(partial) == 1 else None


def full_name(page: Path) -> str:
    return f"{page.parent.name}/{page.stem}"


def read(topic: str) -> tuple[Path, str]:
    """Return a topic's page and its Markdown. Raise LookupError, with suggestions, if unknown."""
    name, _, wanted = topic.partition("#")
    name = re.sub(r"[\s_]+", "-", name.strip().lower()).removesuffix(".md").rstrip("/")
    if name in {page.parent.name for page in topics() if page.parent != DOCS}:
        name, wanted = "", name  # a part of the manual is a section of the index
    page = find_page(name or "index")
    if page is None:
        similar = get_close_matches(name.rpartition("/")[2], topics().values(), 2, 0.7)
        matches = [match.topic for match in search(topic.replace("-", " "))[:3]]
        raise LookupError(f"the manual has no page '{topic}'", similar or matches)
    parsed = sections(page)
    if wanted:
        anchors = [section.anchor for section in parsed]
        if slug(wanted) not in anchors:
            similar = get_close_matches(slug(wanted), anchors, 3, 0.5) or anchors[1:21]
            suggestions = [f"{topics()[page]}#{anchor}" for anchor in similar]
            raise LookupError(f"the page {topics()[page]} has no section '{wanted}'", suggestions)
        first, *rest = parsed[anchors.index(slug(wanted)) :]
        parsed = [first, *takewhile(lambda section: section.level > first.level, rest)]
    markdown = "\n".join(line for section in parsed for line in section.lines)
    return page, LINK.sub(lambda link: _link_text(page, link), markdown).strip()


def _link_text(page: Path, link: re.Match[str]) -> str:
    """Replace a link with its text and the command that follows it, or with an image's path."""
    is_image, text, path, anchor = link.groups()
    target = (page.parent / path).resolve() if path else page
    if target not in topics():
        return f"{'Picture: ' if is_image else ''}{text} (`{target}`)"
    if target == page and slug(text) == anchor:
        return text
    return f"{text} (`dynamo docs {topics()[target]}{f'#{anchor}' if anchor else ''}`)"


def search(query: str) -> list[Match]:
    """Return the pages that have a section with all words of the query, best first."""
    # A word matches at the start of a word, and without its English ending.
    stems = [re.sub(r"(?<=[a-z]{4})(ing|ed|es|s|e)$", "", word) for word in query.lower().split()]
    words = [re.compile(rf"(?<![a-z0-9]){re.escape(stem)}", re.IGNORECASE) for stem in stems]

    def share(text: str) -> float:
        return sum(bool(word.search(text)) for word in words) / len(words)

    ranked = []
    for page, topic in topics().items() if words else ():
        parsed = sections(page)
        title = parsed[0].heading
        scored = []
        for section in parsed:
            lines = LINK.sub(r"\2", "\n".join(section.lines)).splitlines()
            text = " ".join(lines)
            if share(text) == 1:
                count = min(len(word.findall(text)) for word in words)
                has_phrase = query.lower() in text.lower()
                score = 4 * share(section.heading) + math.log(count) + has_phrase
                line = max(lines, key=lambda x: (x != lines[0], bool(x), share(x), x[:1] != "|"))
                anchor = f"#{section.anchor}" if section.level > 1 else ""
                scored.append((score, Match(topic + anchor, title, section.heading, line.strip())))
        if scored:
            score, match = max(scored, key=lambda pair: pair[0])
            score += 1 + 4 * share(f"{page.stem} {title}") + math.log(len(scored))
            is_secondary = page.parent.name in SECONDARY or page.stem in SECONDARY
            ranked.append((score / 3 if is_secondary else score, match))
    return [match for _, match in sorted(ranked, reverse=True)]
