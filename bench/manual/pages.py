"""Replaces the measured results in the README and the manual.

A line `<!-- measured: NAME -->` and an empty line precede each table or paragraph that is replaced.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterable
from pathlib import Path

from bench.common.machine import ROOT
from bench.manual.tables import Blocks

PERFORMANCE = Path("dynamo/docs/reference/performance.md")
PAGES = (
    Path("README.md"),
    PERFORMANCE,
    Path("dynamo/docs/operating/deploy.md"),
    Path("bench/README.md"),
)
MARKED = re.compile(r"^(<!-- measured: (\S+) -->\n\n)(?:.+\n)+", re.MULTILINE)


def current() -> Blocks:
    """Return the text after each mark."""
    texts = [(ROOT / page).read_text("utf-8") for page in PAGES]
    matches = [match for text in texts for match in MARKED.finditer(text)]
    return {match[2]: match[0].removeprefix(match[1]).rstrip("\n") for match in matches}


def update(blocks: Blocks, plots: Iterable[Path], destination: Path) -> None:
    """Write the pages and plots below `destination`. Raises ValueError if the marks differ."""
    texts = {page: (ROOT / page).read_text("utf-8") for page in PAGES}
    marks = {name for text in texts.values() for _, name in MARKED.findall(text)}
    if unmatched := marks ^ blocks.keys():
        raise ValueError(f"these have no mark in the pages, or no result: {sorted(unmatched)}")
    for page, text in texts.items():
        updated = MARKED.sub(lambda match: f"{match[1]}{blocks[match[2]]}\n", text)
        (destination / page).parent.mkdir(parents=True, exist_ok=True)
        (destination / page).write_text(updated, "utf-8")
    for plot in plots:
        shutil.copyfile(plot, destination / PERFORMANCE.parent / plot.name)
