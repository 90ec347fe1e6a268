"""Combinations of faults, and the schedule that a seed generates for them."""

from __future__ import annotations

import random
from typing import NamedTuple

from tests.nemesis import faults as f
from tests.nemesis.members import Members

KINDS: dict[str, type[f.Fault]] = {
    "kill": f.Kill, "crash": f.Crash, "restart": f.Restart, "pause": f.Pause,
    "freeze": f.Freeze,
    "partition": f.Partition, "one-way": f.OneWay, "slow": f.Slow, "flips": f.CorruptTraffic,
    "breaks": f.BreakConnections, "replay": f.Replay, "clock": f.Clock, "sync": f.Sync,
    "stall": f.Stall, "full": f.Full, "wipe": f.Wipe, "rewind": f.Rewind, "rot": f.Rot,
    "spots": f.ZeroPages, "bits": f.FlipBits, "members": Members, "canary": f.Canary,
}  # fmt: skip
# Named combinations, sized for a run of a few minutes. Each fault is also a mix on its own.
MIXES = {
    "calm": (),
    "network": ("partition", "one-way", "slow", "flips", "breaks", "replay"),
    "processes": ("kill", "crash", "restart", "pause", "freeze"),
    "disks": ("sync", "stall", "full", "wipe", "rewind", "rot", "spots", "bits", "kill"),
    "damage": ("spots", "bits", "kill", "restart"),
    "moving": ("members", "kill", "partition", "pause"),
    "all": tuple(name for name in KINDS if name != "canary"),
}


class Event(NamedTuple):
    """One fault, with its start and duration in seconds."""

    at_s: float
    kind: str
    lasts_s: float


def kinds_of(mix: str) -> list[str]:
    """Return the faults of a mix, or of several comma-separated mixes."""
    kinds = [kind for part in mix.split(",") for kind in MIXES.get(part, (part,))]
    return list(dict.fromkeys(kinds))


def unknown(mix: str) -> list[str]:
    """Return the unknown names in a mix."""
    return [part for part in mix.split(",") if part not in KINDS and part not in MIXES]


def lines() -> list[tuple[str, str]]:
    """Return every mix with its description."""
    descriptions = [(name, str(kind.__doc__).strip()) for name, kind in KINDS.items()]
    return descriptions + [
        (name, " + ".join(parts) or "no faults") for name, parts in MIXES.items()
    ]


def schedule(seed: str, mix: str, seconds: float, shim: bool = True) -> list[Event]:
    """Return the faults of a run in order. Each kind has its own generator, so adding a kind does
    not change the others' random numbers. With many kinds, each occurs less often."""
    kinds = [kind for kind in kinds_of(mix) if shim or not KINDS[kind].shim]
    rarer = max(1.0, len(kinds) / 3)
    events = []
    for name in kinds:
        kind, rng = KINDS[name], random.Random(f"{seed}/{name}")
        at_s = 1.0 + rng.uniform(0, kind.every_s)
        while at_s < seconds - 1:
            lasts_s = rng.uniform(*kind.lasts_s)
            events.append(Event(round(at_s, 2), name, round(lasts_s, 2)))
            at_s += lasts_s + rng.expovariate(1 / (kind.every_s * rarer))
    return sorted(events)
