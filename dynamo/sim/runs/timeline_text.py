"""Descriptions of actors, faults and write outcomes for timelines."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any

from dynamo.core.values.dvv import ACTOR_BYTES
from dynamo.sim.checkers.history import INFO, OK, OPEN, Write
from dynamo.sim.cluster.world import World
from dynamo.sim.hardware.machine import NEVER_MS

_ACTOR = re.compile(rf"\b[0-9a-f]{{{2 * ACTOR_BYTES}}}\b")
_ALPHABET = "ABCDEFGHIJKLMNOPQRSTUVWXYZ"
WRITES_MAX = 24

# Faults as `nemesis` records them: kind, host, for_ms, groups, hold, amount.
_FAULTS = {
    "kill": "{host} will be killed, for {for_ms} ms",
    "before": "{host} crashes in its next writing step, before it commits, for {for_ms} ms",
    "after": "{host} crashes in its next writing step, before it sends anything, for {for_ms} ms",
    "sending": "{host} crashes in its next writing step, while it sends, for {for_ms} ms",
    "loop": "{host} crashes repeatedly, for {for_ms} ms",
    "outage": "{host} is down for {for_ms} ms",
    "restart": "a node restarts, while all others but one are down for {for_ms} ms",
    "blackout": "all nodes crash, for {for_ms} ms",
    "pause": "{host} is paused for {for_ms} ms",
    "freeze": "{host} and its clock are paused for {for_ms} ms",
    "slow": "messages of {host} take {amount} ms longer, for {for_ms} ms",
    "stall": "{host} stalls repeatedly, for {for_ms} ms",
    "drain": "{host} is drained, for {for_ms} ms",
    "downgrade": "{host} runs an earlier release, for {for_ms} ms",
    "proxy": "requests to {host} are held until put ids have expired, and for {for_ms} ms more",
    "disorder": "many messages are lost, repeated or delayed, for {for_ms} ms",
    "slow-cpu": "{host} takes {amount} ms per message, for {for_ms} ms",
    "slow-disk": "the disk of {host} takes {amount} ms per sync, for {for_ms} ms",
    "lag": "messages from its peers reach {host} {amount} ms late, for {for_ms} ms",
    "lossy": "{host} loses {amount}% of its messages, for {for_ms} ms",
    "thin": "the link of {host} is limited to {amount} kbit/s, for {for_ms} ms",
    "deaf": "{host} cannot receive, for {for_ms} ms",
    "mute": "{host} cannot send, for {for_ms} ms",
    "wipe": "{host} loses its disk, and is back after {for_ms} ms",
    "torn": "the disk of {host} will lose the writes of the next {for_ms} ms",
    "relapse": "the disk of {host} is rolled back",
    "restore": "the disk of {host} is silently rolled back",
    "block": "adjacent rows on the disk of {host} are corrupted",
    "unreadable": "the disk of {host} fails with its next read",
    "fsync": "the disk of {host} fails with its next commit",
    "full": "the disk of {host} is full, for {for_ms} ms",
    "skew": "the wall clock of {host} jumps by {amount} ms",
    "strobe": "the wall clock of {host} jumps back and forth, for {for_ms} ms",
}


# The headings of a timeline's final sections.
KNOWN = "The outcomes of these writes:"
NAMES = "Versions"


def listed(items: Iterable[object]) -> str:
    """Format a list as "one, two and three"."""
    words = list(map(str, items))
    if len(words) < 2:
        return "".join(words)
    return f"{', '.join(words[:-1])} and {words[-1]}"


def describe_fault(what: str, rest: Sequence[Any]) -> tuple[str, str]:
    """Return the affected host and a description of the event."""
    if what == "fault" and len(rest) >= 6:
        kind, host, for_ms, groups, hold, amount = rest[:6]
        if kind in _FAULTS:
            return host, _FAULTS[kind].format(host=host, for_ms=for_ms, amount=amount)
        sides = " | ".join(" ".join(group) for group in groups)
        how = "is delayed" if hold else "is lost"
        if groups:
            return host, f"network partition {sides} ({kind}): traffic {how} for {for_ms} ms"
        return host, f"{kind} at {host} for {for_ms} ms"
    words = {
        "start": "starts",
        "killed": "is killed",
        "wiped": "has lost its disk",
        "power lost": "has lost what was not synced",
        "taken back": "has an older disk",
        "forgotten": "has silently lost a row",
        "rotten": "has a corrupt record",
        "unreadable": "has rows that cannot be read",
    }
    if what in words and rest:
        return str(rest[0]), words[what]
    return "", " ".join(map(str, (what, *rest)))


class ActorNames:
    """Short names for actors, in order of appearance in a timeline."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._letters: dict[bytes, str] = {}
        self._nodes: dict[bytes, str] = {}

    def of(self, actor: bytes) -> str:
        """The letter of an actor: A to Z, then A' and so on."""
        at = len(self._letters)
        letter = _ALPHABET[at % len(_ALPHABET)] + "'" * (at // len(_ALPHABET))
        return self._letters.setdefault(actor, letter)

    def note(self, actor: bytes, node: str) -> None:
        """Record that a node wrote with this actor."""
        self._nodes.setdefault(actor, node)

    def with_letters(self, text: str) -> str:
        """Replace the actors in a text with their letters."""
        return _ACTOR.sub(lambda match: self.of(bytes.fromhex(match[0])), text)

    def legend(self) -> list[str]:
        """List the node that each actor letter belongs to."""
        if not self._letters:
            return []
        entries = [
            f"{letter} is a vector clock actor of {self._nodes[actor]}"
            for actor, letter in self._letters.items()
            if actor in self._nodes
        ]
        return [f"{NAMES}: {'; '.join(entries)}."] if entries else []


def describe_writes(world: World, writes: Sequence[Write]) -> list[str]:
    """Describe the outcomes of these writes, as their clients know them."""
    if not writes:
        return []
    outcomes = {OK: "acknowledged", INFO: "outcome unknown", OPEN: "in flight"}
    lines = [KNOWN]
    for write in writes[-WRITES_MAX:]:
        history = world.oracle.of(write.key)
        over = listed([other.uid for other in history.newest(write.past)])
        what = "delete" if write.delete else "put"
        if write.opaque:
            over = "what it had read"
        ended = f" to {write.ended_ms}" if write.ended_ms != NEVER_MS else ""
        attempts = f", {write.attempts} attempts" if write.attempts > 1 else ""
        how = outcomes.get(write.status, "failed")
        lines.append(
            f"         {write.uid:16} {what} replacing {over or 'nothing'}, "
            f"{write.begun_ms}{ended} ms: {how}{attempts}"
        )
    return lines
