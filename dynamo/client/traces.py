"""The trace records attached to results and errors. `calls.trace` collects them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple


class Step(NamedTuple):
    """`what` a `node` did, `at` seconds after the call began. The caller's node is named client."""

    at: float
    node: str
    what: str


class Trace(NamedTuple):
    """How a call was served. `str(trace)` prints one line per step.

    `coordinator` is the node that responded to this client, or "" if none did. `answered` lists the
    nodes that counted toward the quorum, and `asked` the nodes this client contacted, in order.
    `elapsed` is in seconds. `explain=True` adds the key's replicas (`owners`), the stale replicas
    that read repair updates (`behind`), and the `steps`.
    """

    coordinator: str
    answered: list[str]
    asked: list[str]
    elapsed: float
    owners: tuple[str, ...] = ()
    behind: tuple[str, ...] = ()
    steps: tuple[Step, ...] = ()

    def __str__(self) -> str:
        text = f"failed after {_ms(self.elapsed)}"
        if self.answered:
            text = f"answered after {_ms(self.elapsed)} by {_listed(self.answered)}"
        if self.owners:
            text += f"; the replicas are {_listed(self.owners)}"
        return "\n".join([text, *(f"{_ms(at):>9}  {node} {what}" for at, node, what in self.steps)])


def _ms(seconds: float) -> str:
    return f"{seconds * 1000:,.0f} ms"


def _listed(names: Iterable[str]) -> str:
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last
