"""The base class of invariant checkers, and the dispatcher that notifies them."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import ClassVar

from dynamo.client.protocol.op import Op
from dynamo.core.node import Node
from dynamo.sim.checkers.world_view import EngineEndpoint, WorldView
from dynamo.sim.hardware.machine import Change, Host

# What a commit changed: (space, key) -> the value before the step.
Changes = dict[tuple[int, bytes], bytes | None]
Drafts = list[tuple[int, bytes]]  # space and record


def split_drafts(changes: list[Change]) -> tuple[Changes, Drafts]:
    """Return the rows as they were before a batch, and the batch's overwritten drafts."""
    first: Changes = {}
    drafts: Drafts = []
    for space, key, before in changes:
        if (space, key) not in first:
            first[space, key] = before
        elif before is not None:
            drafts.append((space, before))
    return first, drafts


class Checker:
    """An invariant checker. Subclasses override event methods and report to the oracle."""

    numbers: ClassVar[tuple[str, ...]] = ()
    spaces: ClassVar[tuple[int, ...]] = ()  # `committed` is called for commits to these spaces
    judges_clones: ClassVar[bool] = False  # also call `committed` and `drafted` for clones

    def __init__(self, world: WorldView) -> None:
        self.world = world
        self.oracle = world.oracle

    def started(self, host: Host) -> None:
        """Called when a node has started."""

    def committed(self, host: Host, first: Changes) -> None:
        """Called after a commit to `spaces`. `first` maps all changed rows to their old values."""

    def drafted(self, drafts: Drafts) -> None:
        """Called with rows that a step wrote but then overwrote or failed to commit.

        Other nodes may have received them in messages sent before the commit (N1).
        """

    def stepped(self, host: Host, node: Node) -> None:
        """Called after a step's commit, before its outbox is sent."""

    def answered(self, client: EngineEndpoint, op: Op) -> None:
        """Called when a client operation has finished."""

    def lost(self, host: Host) -> None:
        """Called when a fault has made a disk lose data."""

    def is_idle(self) -> bool:
        """Return whether everything that this checker is waiting for has finished."""
        return True

    def at_rest(self) -> None:
        """Called when all faults have ended and the ring has converged."""


class CheckerDispatcher:
    """Dispatches the events of a world to its checkers.

    Each kind of event occurs thousands of times in a run and most checkers handle only one kind, so
    an event is passed only to the checkers that override its method.
    """

    def __init__(self, checkers: list[Checker]) -> None:
        self.checkers = checkers
        # Bit mask of spaces -> listeners.
        self._on_commit: dict[int, list[Callable[..., None]]] = {}
        self._on_drafts = _listeners(checkers, "drafted")
        self.on_step = _listeners(checkers, "stepped")
        self.on_answer = _listeners(checkers, "answered")

    def dispatch_batch(self, host: Host, changes: list[Change], kept: bool) -> None:
        """Dispatch a host's write batch. `kept` says whether it was committed."""
        first, drafts = split_drafts(changes)
        touched = 0
        for space, _ in first:
            touched |= 1 << space
        if not kept:
            rows = [(space, host.disk.peek(space, key)) for space, key in first]
            drafts += [(space, record) for space, record in rows if record is not None]
        if drafts:
            for drafted in self._on_drafts:
                drafted(drafts)
        if not kept:
            return
        listeners = self._on_commit.get(touched)
        if listeners is None:
            listeners = self._on_commit[touched] = [
                checker.committed
                for checker in self.checkers
                if any(touched >> space & 1 for space in checker.spaces)
            ]
        for committed in listeners:
            committed(host, first)


def _listeners(checkers: Iterable[Checker], method: str) -> list[Callable[..., None]]:
    """Return this method of every checker that overrides it."""
    default = getattr(Checker, method)
    return [
        getattr(checker, method)
        for checker in checkers
        if getattr(type(checker), method) is not default
    ]
