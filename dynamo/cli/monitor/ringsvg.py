"""`dynamo ring --svg FILE`: draw the ring as a self-contained SVG image.

The outermost band shows each partition's primary, clockwise from the top. Inner bands show the
other replicas in order. Marks outside the ring indicate moving partitions.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from html import escape
from math import cos, pi, sin
from pathlib import Path

from dynamo.cli.monitor.ringpicture import NodeShare, RingDiagram
from dynamo.client.formatting import plural

MIDDLE, OUTER, INNER = 330.0, 262.0, 118.0
WIDTH, HEIGHT_MIN, LEGEND_X, LEGEND_Y, LINE = 1_290, 660, 660, 150, 28
GAP = 5.0
RINGS_MAX = 6
# The most partitions to separate with lines. Beyond this, the lines would hide the colours.
LINED_MAX = 128
_START = re.compile(rb'<svg xmlns=[^>]* role="img">\n<title>Ring ')
_STYLE = """\
<style>
  .card { fill: #ffffff } .ink { fill: #1f2933 } .soft { fill: #66727f }
  .rule { stroke: #d5dae0 } .gap { stroke: #ffffff } .move { fill: #0b84a5 }
  .bad { fill: #c62828 } .fair { fill: #2e7d32 } .odd { fill: #b26a00 }
  text { font-family: "DejaVu Sans", "Segoe UI", Helvetica, Arial, sans-serif; font-size: 14px }
  .title { font-size: 24px; font-weight: bold } .small { font-size: 12px }
  .head { font-size: 12px; font-weight: bold } .big { font-size: 20px; font-weight: bold }
  @media (prefers-color-scheme: dark) {
    .card { fill: #161b22 } .ink { fill: #e6edf3 } .soft { fill: #9aa7b4 }
    .rule { stroke: #38424d } .gap { stroke: #161b22 } .move { fill: #4fc3e0 }
    .bad { fill: #ff7b72 } .fair { fill: #7ee787 } .odd { fill: #f0b45b }
  }
</style>"""
# Right of the legend's left edge: texts begin there, figures end there.
_NODE, _ZONE, _STATE, _FIGURES = 34, 156, 244, (384, 468, 590)


def is_diagram(path: Path) -> bool:
    """Whether a file is an earlier result of `svg`."""
    if not os.path.isfile(path) or not os.access(path, os.R_OK):
        return False
    with path.open("rb") as file:
        return _START.match(file.read(1_000)) is not None


def svg(*diagrams: RingDiagram) -> str:
    """Return the SVG document, with one diagram below the other."""
    height, panels = 0, []
    for diagram in diagrams:
        panel = [*_rings(diagram), *_marks(diagram), *_scale(diagram), *_middle(diagram)]
        panel += _legend(diagram)
        panels += [f'<g transform="translate(0 {height})">', *panel, "</g>"] if height else panel
        height += max(HEIGHT_MIN, LEGEND_Y + LINE * (len(diagram.nodes) + 4))
    size = f'width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}"'
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img">',
        f"<title>Ring {escape(diagrams[0].ring.cluster)}</title>",
        _STYLE,
        *(line for diagram in diagrams for line in _hatches(diagram)),
        f'<rect class="card" width="{WIDTH}" height="{height}" rx="12"/>',
        *panels,
        "</svg>",
    ]
    return "\n".join(lines) + "\n"


# --- the ring -------------------------------------------------------------------------------------


def _rings(diagram: RingDiagram) -> Iterator[str]:
    depth = min(RINGS_MAX, max((len(owners) for owners in diagram.ring.owners), default=0))
    edge = OUTER
    for place, thick in enumerate(_thicknesses(depth)):
        lined = ' class="gap" stroke-width="1.2"' if len(diagram.cells) <= LINED_MAX else ""
        opacity = 1 - 0.12 * place
        yield f'<g fill-opacity="{opacity:.2f}"{lined}>'
        for name, path in _paths(diagram, place, edge, edge - thick).items():
            node = diagram.nodes[name]
            what = ("first", "second", "third")[place] if place < 3 else f"{place + 1}th"
            title = f"<title>{escape(name)}, {what} replica</title>"
            yield f'<path fill="{_fill(node)}" d="{path}">{title}</path>'
        yield "</g>"
        edge -= thick + GAP


def _thicknesses(depth: int) -> list[float]:
    """The primary gets the widest ring, and each further replica a narrower one."""
    parts = [1.0 if not place else 0.45 for place in range(depth)]
    room = OUTER - INNER - GAP * (depth - 1)
    return [room * part / sum(parts) for part in parts]


def _paths(diagram: RingDiagram, place: int, outer: float, inner: float) -> dict[str, str]:
    """Draw one path per node, for its sectors at this position of the preference list."""
    count = len(diagram.cells)
    sectors: dict[str, list[str]] = {}
    for name, first, last in _runs(diagram, place, apart=count <= LINED_MAX):
        sectors.setdefault(name, []).append(_sector(first / count, last / count, outer, inner))
    return {name: "".join(parts) for name, parts in sectors.items()}


def _runs(diagram: RingDiagram, place: int, apart: bool) -> Iterator[tuple[str, int, int]]:
    """Yield (node, start, end) for each run of cells on one node, or for each cell if `apart`."""
    names = [
        node.name if (node := diagram.owner(partition, place)) else None
        for partition in diagram.cells
    ]
    start = 0
    for end, name in enumerate(names, 1):
        if apart or end == len(names) or names[end] != name:
            if name is not None:
                yield name, start, end
            start = end


def _point(turn: float, radius: float) -> str:
    angle = 2 * pi * turn
    return f"{MIDDLE + radius * sin(angle):.2f} {MIDDLE - radius * cos(angle):.2f}"


def _sector(start: float, end: float, outer: float, inner: float) -> str:
    if end - start >= 1:  # a whole ring is two halves: an arc from a point to itself is nothing
        middle = (start + end) / 2
        return _sector(start, middle, outer, inner) + _sector(middle, end, outer, inner)
    large = int(end - start > 0.5)
    return (
        f"M{_point(start, outer)}A{outer:.1f} {outer:.1f} 0 {large} 1 {_point(end, outer)}"
        f"L{_point(end, inner)}A{inner:.1f} {inner:.1f} 0 {large} 0 {_point(start, inner)}Z"
    )


def _fill(node: NodeShare) -> str:
    return f"url(#down-{node.sign}-{node.colour[1:]})" if node.state == "down" else node.colour


def _hatches(diagram: RingDiagram) -> Iterator[str]:
    """What a node that is down owns is hatched."""
    down = [node for node in diagram.nodes.values() if node.state == "down"]
    if down:
        yield "<defs>"
    for node in down:
        yield (
            f'<pattern id="down-{node.sign}-{node.colour[1:]}" width="7" height="7" '
            'patternUnits="userSpaceOnUse" patternTransform="rotate(45)">'
            f'<rect class="card" width="7" height="7"/>'
            f'<rect width="3.5" height="7" fill="{node.colour}"/></pattern>'
        )
    if down:
        yield "</defs>"


def _marks(diagram: RingDiagram) -> Iterator[str]:
    """Mark moving partitions outside the ring."""
    count = len(diagram.cells)
    sectors = [
        _sector(cell / count, (cell + 1) / count, OUTER + 9, OUTER + 4)
        for cell in sorted(diagram.moving)
    ]
    if sectors:
        yield f'<path class="move" d="{"".join(sectors)}"/>'


def _scale(diagram: RingDiagram) -> Iterator[str]:
    """Draw partition numbers around the ring."""
    partitions = len(diagram.ring.owners)
    steps = min(8, partitions)
    for step in range(steps):
        turn = step / steps
        inside, outside = _point(turn, OUTER + 12), _point(turn, OUTER + 18)
        yield f'<path class="rule" fill="none" d="M{inside}L{outside}"/>'
        x, y = _point(turn, OUTER + 32).split()
        text = f"{partitions * step // steps:,}"
        yield _text(float(x), float(y) + 4, text, "soft small", "middle")


def _middle(diagram: RingDiagram) -> Iterator[str]:
    ring = diagram.ring
    lines = (
        (f"{ring.partitions:,} partitions", "ink big"),
        ("  ".join(diagram.levels), "soft"),
    )
    for at, (text, style) in enumerate(lines):
        yield _text(MIDDLE, MIDDLE - 14 + 24 * at, text, style, "middle")


# --- the legend -----------------------------------------------------------------------------------


def _legend(diagram: RingDiagram) -> Iterator[str]:
    yield _text(LEGEND_X, 72, diagram.title, "ink title")
    up = sum(node.state == "up" for node in diagram.nodes.values())
    yield _text(LEGEND_X, 98, f"{plural(len(diagram.nodes), 'node')}, {up} up", "soft")
    zoned = any(node.zone for node in diagram.nodes.values())
    heads = [(_NODE, "NODE"), (_STATE, "STATE"), *([(_ZONE, "ZONE")] if zoned else [])]
    for x, title in heads:
        yield _text(LEGEND_X + x, LEGEND_Y - 14, title, "soft head")
    for x, title in zip(_FIGURES, ("PRIMARY", "REPLICA", "OF TARGET"), strict=True):
        yield _text(LEGEND_X + x, LEGEND_Y - 14, title, "soft head", "end")
    end = LEGEND_X + _FIGURES[-1]
    yield f'<path class="rule" d="M{LEGEND_X} {LEGEND_Y - 5}H{end}" fill="none"/>'
    for at, node in enumerate(diagram.nodes.values()):
        yield from _entry(node, LEGEND_Y + 16 + LINE * at)
    y = LEGEND_Y + 16 + LINE * len(diagram.nodes) + 16
    for line in _notes(diagram):
        yield _text(LEGEND_X, y, line, "soft small")
        y += 19


def _entry(node: NodeShare, y: float) -> Iterator[str]:
    yield (
        f'<rect x="{LEGEND_X}" y="{y - 13}" width="20" height="16" rx="3" fill="{_fill(node)}" '
        f'stroke="{node.colour}"/>'
    )
    yield _text(LEGEND_X + _NODE, y, _short(node.name, 13), "ink")
    yield _text(LEGEND_X + _ZONE, y, _short(node.zone, 9), "soft")
    state = node.state.upper() if node.state == "down" else node.state
    style = "bad" if node.state == "down" else "move" if node.transition else "soft"
    yield _text(LEGEND_X + _STATE, y, node.transition or state, style)
    figures: list[tuple[float | None, str]] = [(node.primary, ".1f"), (node.replica, ".1f")]
    figures.append((node.balance, ".0f"))
    for x, (part, form) in zip(_FIGURES, figures, strict=True):
        text = f"{100 * part:{form}} %" if part is not None else "–"
        even = form == ".1f" or part is None or 0.9 <= part <= 1.1
        yield _text(LEGEND_X + x, y, text, "ink" if even else "odd", "end")


def _short(text: str, most: int) -> str:
    return text if len(text) <= most else f"{text[: most - 1]}…"


def _notes(diagram: RingDiagram) -> Iterator[str]:
    yield "The outer band shows each partition's primary; inner bands show its other replicas."
    if diagram.per_cell > 1:
        count = diagram.per_cell
        yield f"Each sector covers {count} partitions and shows the replicas of the first."
    if any(node.state == "down" for node in diagram.nodes.values()):
        yield "Hatched: the node is down."
    if diagram.moving:
        yield "Marked outside: moving to other nodes."


def _text(x: float, y: float, text: str, style: str, anchor: str = "start") -> str:
    at = f' text-anchor="{anchor}"' if anchor != "start" else ""
    return f'<text x="{x:.1f}" y="{y:.1f}" class="{style}"{at}>{escape(text)}</text>'
