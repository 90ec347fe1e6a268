"""The ownership diagram: its data model, shared with `ringsvg`, and its terminal rendering.

Each node has a symbol as well as a colour, because colours repeat in large rings and are absent in
a pipe.
"""

from __future__ import annotations

import shutil
import sys
from fractions import Fraction
from typing import Any, NamedTuple

from dynamo.admin import suggest
from dynamo.admin.connection import Topology
from dynamo.admin.membership import Membership
from dynamo.admin.survey import Survey
from dynamo.cli.common import show
from dynamo.cli.common.shared import Shell
from dynamo.client.formatting import plural

SIGNS = "123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"
# Bright enough for black signs on them, and apart from each other also with red-green blindness.
# None is red or green, which would suggest a state.
COLOURS = (
    *("#56a3d9", "#f2a541", "#a98bdb", "#9fe0f0", "#c9a27a", "#e8a9dc"),
    *("#e6d84f", "#9aa5b1", "#7d8cf0", "#f3ddb0", "#3fb8cc", "#d5ccf5"),
)
DOWN_COLOUR = "#e06666"  # in the terminal; the image hatches a node that is down
# How often the colours were used up -> by how much of what the next round differs.
_SHADES = (("", 0.0), ("#000000", 0.28), ("#ffffff", 0.45))
CELLS_MAX = 1024
LABEL_COLUMNS = 8


class NodeShare(NamedTuple):
    """One node in the diagram, with its shares of all keys."""

    name: str
    zone: str
    state: str
    transition: str
    sign: str
    colour: str
    primary: float
    replica: float
    balance: float | None  # actual replicas / target replicas; None without a target


class RingDiagram(NamedTuple):
    """The ring, its nodes, and cells that each represent `per_cell` partitions."""

    ring: Topology
    r: int
    w: int
    nodes: dict[str, NodeShare]
    per_cell: int
    moving: frozenset[int]  # cells with a moving partition
    site: str = ""  # only in a ring with several sites

    @property
    def cells(self) -> list[int]:
        """The first partition of each cell."""
        return list(range(0, len(self.ring.owners), self.per_cell))

    @property
    def title(self) -> str:
        """The ring's name, and any site with its state."""
        if not self.site:
            return self.ring.cluster
        return f"{self.ring.cluster}, site {self.site} ({self.ring.sites[0].state})"

    @property
    def levels(self) -> list[str]:
        return [f"N={self.ring.n}", *([f"R={self.r}", f"W={self.w}"] if self.ring.n else [])]

    def owner(self, partition: int, place: int = 0) -> NodeShare | None:
        owners = self.ring.owners[partition]
        return self.nodes.get(owners[place]) if place < len(owners) else None


def build_diagrams(survey: Survey, membership: Membership) -> list[RingDiagram]:
    """Build a diagram of each site. No two nodes have the same symbol."""
    diagrams, start = [], 0
    for name, site in survey.by_site().items():
        diagrams.append(build_diagram(site, membership, name, start))
        start += len(site.ring.nodes)
    return diagrams


def build_diagram(
    survey: Survey, membership: Membership, site: str = "", start: int = 0
) -> RingDiagram:
    """Build the diagram's data. `start` is the index of the first node's symbol and colour."""
    ring, shares, fair = survey.ring, survey.shares(), fair_shares(survey.ring, membership)
    nodes = {}
    for at, name in enumerate(ring.nodes, start):
        primary, replica = shares[name]
        should = fair.get(name)
        nodes[name] = NodeShare(
            name,
            membership.zone(name),
            survey.state(name),
            membership.transition(name),
            SIGNS[at % len(SIGNS)],
            colour(at),
            primary,
            replica,
            float(replica / should) if should else None,
        )
    per_cell = max(1, -(-len(ring.owners) // CELLS_MAX))
    partition_ids = membership.moving_among(nodes.keys()) if site else membership.moving
    moving = frozenset(partition // per_cell for partition in partition_ids)
    return RingDiagram(ring, survey.r, survey.w, nodes, per_cell, moving, site)


def colour(at: int) -> str:
    """The colour of the node at this place: a dozen, then the same darker, then lighter."""
    plain = COLOURS[at % len(COLOURS)]
    other, part = _SHADES[at // len(COLOURS) % len(_SHADES)]
    if not part:
        return plain
    pairs = ((int(plain[i : i + 2], 16), int(other[i : i + 2], 16)) for i in (1, 3, 5))
    return "#" + "".join(f"{round(one + (two - one) * part):02x}" for one, two in pairs)


def fair_shares(ring: Topology, membership: Membership) -> dict[str, Fraction]:
    """Return each node's ideal share of all keys, given weights, zones and N."""
    from dynamo.core.cluster.planner import Quota

    if ring.sites and not ring.sites[0].n:
        return {}
    inside = {
        name: (str(member["zone"]), int(member["weight"]))
        for name, member in membership.members.items()
        if member["status"] == "in" and (name in ring.nodes or not ring.sites)
    }
    if not inside:
        inside = dict.fromkeys(ring.nodes, ("", 1))
    quota = Quota(inside, ring.n, 1)
    return {name: Fraction(share, quota.scale) for name, share in quota.share.items()}


# --- in the terminal ------------------------------------------------------------------------------


def draw(shell: Shell, diagram: RingDiagram) -> None:
    """Print the node table, then each partition as the symbol of its primary."""
    shell.print(show.text(*_head(diagram)))
    shell.print()
    shell.print(_node_table(diagram))
    shell.print()
    _draw_partitions(shell, diagram)


def _head(diagram: RingDiagram) -> list[str | tuple[str, str]]:
    ring = diagram.ring
    return [
        "Ring ",
        (diagram.title, "bold"),
        f"   {plural(len(diagram.nodes), 'node')}   {' '.join(diagram.levels)}   "
        f"{ring.partitions:,} partitions",
    ]


def _node_table(diagram: RingDiagram) -> Any:
    zones = any(node.zone for node in diagram.nodes.values())
    largest = max((node.replica for node in diagram.nodes.values()), default=0) or 1
    rows = []
    for node in diagram.nodes.values():
        state = node.state.upper() if node.state == "down" else node.state
        transition = (f", {node.transition}" if node.transition else "", "bold cyan")
        cells: list[Any] = [show.text((f" {node.sign} ", _on(node))), node.name]
        cells += [node.zone or "–"] if zones else []
        cells += [
            show.text((state, show.STATE_STYLES[node.state]), transition),
            f"{100 * node.primary:.1f} %",
            f"{100 * node.replica:.1f} %",
            f"{100 * node.balance:.0f} %" if node.balance is not None else "–",
            show.text((_bar(node.replica / largest), _shown_colour(node))),
        ]
        rows.append(cells)
    columns = ["", "NODE", *(["ZONE"] if zones else []), "STATE", ">PRIMARY", ">REPLICA"]
    return show.table([*columns, ">OF TARGET", ""], rows)


def _shown_colour(node: NodeShare) -> str:
    return DOWN_COLOUR if node.state == "down" else node.colour


def _on(node: NodeShare) -> str:
    return f"black on {_shown_colour(node)}"


def _bar(part: float, columns: int = 16) -> str:
    """A bar in steps of half a column."""
    halves = max(1, round(2 * columns * part)) if part else 0
    return "█" * (halves // 2) + "▌" * (halves % 2)


def _draw_partitions(shell: Shell, diagram: RingDiagram) -> None:
    cells = diagram.cells
    what = (
        "partition"
        if diagram.per_cell == 1
        else f"{diagram.per_cell} partitions (the first is shown)"
    )
    shell.print(f"Primary replicas in ring order, one symbol per {what}:")
    row = _row_cells()
    for start in range(0, len(cells), row):
        parts: list[str | tuple[str, str]] = [(f"{cells[start]:>6,}  ", "dim")]
        for partition in cells[start : start + row]:
            node = diagram.owner(partition)
            parts.append((node.sign, _on(node)) if node else ".")
        shell.print(show.text(*parts))
        marks = "".join(
            "^" if start + at in diagram.moving else " "
            for at in range(len(cells[start : start + row]))
        ).rstrip()
        if marks:
            shell.print(show.text(" " * LABEL_COLUMNS, (marks, "bold cyan")))
    if diagram.moving:
        shell.print(
            show.text(("^", "bold cyan"), f" moving to other nodes: {suggest.command('transfers')}")
        )


def _row_cells() -> int:
    """64 partitions to a row; 128 where a terminal has room for them."""
    if not sys.stdout.isatty():
        return 64
    return 128 if shutil.get_terminal_size().columns >= 128 + LABEL_COLUMNS else 64
