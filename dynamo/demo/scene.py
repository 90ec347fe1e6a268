"""The state shown by the interactive demo, and the next step that it suggests.

This module is pure, so every screen can be tested without a ring.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from dynamo.demo.ring import Trial
from dynamo.demo.traffic import IDLE, NOTHING, Counts, Rate

UP, STARTING, BEHIND, SILENT, KILLED = "up", "starting", "catching up", "no response", "killed"
PLAIN, GOOD, BAD = "", "good", "bad"


class NodeDisplay(NamedTuple):
    """A node's state. `hints_pending` counts hints for it; `hints_held` counts hints it stores, by
    target.
    """

    name: str
    state: str = UP
    for_s: float | None = None  # how long it has been dead
    keys: int | None = None
    hints_pending: int = 0
    hints_held: dict[str, int] = {}  # noqa: RUF012 - never changed
    side: int = -1  # of a partition; -1: there is none


class Event(NamedTuple):
    at_s: float
    text: str
    tone: str = PLAIN


class Advice(NamedTuple):
    """The suggested key press ("" to wait), with an explanation."""

    key: str
    text: str


@dataclass(frozen=True, slots=True)
class Scene:
    """A snapshot of the demo. `done` holds the completed steps: "kill" and "split"."""

    elapsed_s: float = 0.0
    nodes: tuple[NodeDisplay, ...] = ()
    owners: tuple[tuple[str, ...], ...] = ()
    cart_partition: int = -1
    loaded: int = 0
    records: int = 0
    load_on: bool = False
    writes: Rate = IDLE
    reads: Rate = IDLE
    counts: Counts = NOTHING
    checked: str = ""
    cart: tuple[str, ...] = ()
    cart_note: str = ""
    trials: tuple[Trial, ...] = ()  # of the current network partition
    has_siblings: bool = False  # the cart has unresolved siblings
    shown: bool = False  # the user has seen all values of the cart
    settled: bool = True  # the replicas have converged
    busy: str = ""
    done: frozenset[str] = field(default_factory=frozenset)
    events: tuple[Event, ...] = ()
    url: str = ""
    key_file: str = ""
    program: str = "dynamo"

    @property
    def down(self) -> list[str]:
        return [node.name for node in self.nodes if node.state == KILLED]

    @property
    def split(self) -> bool:
        return any(node.side >= 0 for node in self.nodes)

    @property
    def hints(self) -> int:
        return sum(node.hints_pending for node in self.nodes)


def advice(scene: Scene) -> Advice:
    """Return the next step of the guided tour."""
    if scene.busy:
        return Advice("", f"{scene.busy} ...")
    if scene.loaded < scene.records and not scene.down and not scene.split:
        return Advice("", "Cities are being loaded. Each is stored on 3 of the 5 nodes.")
    return _during_fault(scene) or _during_recovery(scene) or _next_action(scene)


def _during_fault(scene: Scene) -> Advice | None:
    """Return advice for an active fault, if there is one."""
    if scene.split:
        return Advice(
            "h",
            "Side A needed always_available to read without a quorum. Both sides changed cart:7. "
            "Heal the network.",
        )
    if len(scene.down) > 1:
        names = " and ".join((", ".join(scene.down[:-1]), scene.down[-1]))
        return Advice(
            "r",
            f"{names} are down. Writes continue; reads of keys with one replica left may fail. "
            "Restart them.",
        )
    if scene.down:
        kept = f" Other nodes hold {scene.hints:,} hints." * bool(scene.hints)
        return Advice("r", f"{scene.down[0]} is down; reads and writes continue.{kept} Restart it.")
    return None


def _during_recovery(scene: Scene) -> Advice | None:
    """Return advice for the recovery after a fault, if it is unfinished."""
    if not scene.settled:
        return Advice("", "Hints are being delivered, and the replicas are syncing.")
    if scene.has_siblings and not scene.shown:
        return Advice("s", "Both sides changed cart:7 concurrently. Read it now.")
    if scene.has_siblings:
        return Advice("s", "Both values were kept as siblings. Merge them into one cart.")
    return None


def _next_action(scene: Scene) -> Advice:
    if not scene.load_on:
        return Advice("w", "Reads and writes are paused. Resume them to test faults under load.")
    if "kill" not in scene.done:
        return Advice("k", "kill -9 a node while it is being written to.")
    if "split" not in scene.done:
        return Advice("p", "Partition the network. Both sides will change the same shopping cart.")
    return Advice(
        "",
        "The tour is complete. Repeat the steps in any order, or inspect the ring from another "
        "terminal.",
    )
