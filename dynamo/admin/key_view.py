"""Merge the nodes' replies to STATUS "key HEX" into one view of a key. Performs no I/O.

Each reply carries the node's row and hint as dotted version vectors. The view derives the current
values, the values that each node has, lacks or has yet to discard, and a one-line summary.

Merging follows `dvv`: a value is superseded once another object covers its dot without carrying it.
Dots with the same put id, caused by a retry on another coordinator, are one value, which is
superseded as soon as any of its dots is (D5).
"""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import combinations, permutations

from dynamo.client.formatting import join_words, plural, time_text
from dynamo.core.base import reports
from dynamo.core.values import dvv
from dynamo.core.values.crdt import CRDT_TAG
from dynamo.core.values.touches import ACTOR_PREFIX
from dynamo.core.values.visible import visible_values

NAMED_MAX = 4  # siblings that are described individually

Dot = tuple[str, int]  # (actor, n)
KeyReplies = dict[str, reports.Key]


@dataclass
class Value:
    """A write that has not been superseded."""

    put_id: str
    dots: list[Dot]
    stamp_ms: int
    expires_ms: int
    tombstone: bool
    size: int
    payload: bytes
    number: int = 0  # as `siblings` counts, 0 for a deletion or an expired value
    coordinated_by: list[str] = field(default_factory=list)
    written_ms: int = 0  # for an expiry change, when its payload was written

    @property
    def truncated(self) -> bool:
        """Whether the payload was truncated in the replies."""
        return self.size > len(self.payload)


@dataclass
class NodeVersion:
    """One node's version of the key, compared with the merged result."""

    name: str
    role: str  # "owner 1", "for n4" on a fallback node, or "" if the node stores nothing
    state: str
    responded: bool = False
    synced: bool = False
    corrupt: bool = False
    digest: str = ""
    clock: dict[str, int] = field(default_factory=dict)
    has: list[Value] = field(default_factory=list)
    lacks: list[Value] = field(default_factory=list)
    superseded: int = 0
    lacks_touch: bool = False
    position: int = 0  # in the preference list, from 1; 0 if the node is not a replica
    site: str = ""  # only in a ring with several sites

    @property
    def is_replica(self) -> bool:
        return self.position > 0

    @property
    def current(self) -> bool:
        """Whether the node has exactly the current values."""
        is_behind = self.lacks or self.superseded or self.lacks_touch
        return self.responded and not (is_behind or self.corrupt)


@dataclass
class Hint:
    """A write awaiting hinted handoff.

    `own` means that the hint refers to the holder's own row. `target_state` is the state of the
    target replica according to the holder: up, suspect or down.
    """

    held_by: str
    hint_target: str
    since_ms: int
    own: bool
    target_state: str


@dataclass
class Tombstone:
    """When a key's tombstone was created, and why it has not been purged."""

    since_ms: int
    why: str


@dataclass
class KeyView:
    partition: int
    owners: list[str]
    fallbacks: list[str]
    states: dict[str, str]
    values: list[Value]
    versions: list[NodeVersion]
    hints: list[Hint]
    coordinators: dict[str, str]
    tombstone: Tombstone | None = None
    equal_ms: int | None = None  # time since all replicas of the partition were found in sync
    bucket: reports.Bucket | None = None  # bucket properties, as one node reported them
    now_ms: int = 0  # the Unix time by which values have expired

    @property
    def siblings(self) -> list[Value]:
        """The concurrent live values."""
        return [value for value in self.values if value.number]

    @property
    def last_write_wins(self) -> bool:
        """Whether the bucket uses last-write-wins."""
        return self.bucket is not None and self.bucket["conflicts"] == "newest"

    @property
    def is_crdt(self) -> bool:
        """Whether the siblings are states of a CRDT, which every read merges."""
        return {value.payload[:1] for value in self.siblings} == {CRDT_TAG}

    @property
    def shown(self) -> list[Value]:
        """Values that a get shows."""
        return _visible(self.values, self.last_write_wins, self.now_ms)


def view_of(
    replies: KeyReplies,
    states: dict[str, str],
    peers: dict[str, dict[str, str]],
    now_ms: int,
    ring_has_changed: bool = False,
) -> KeyView:
    """Merge the replies for one key. `replies` must not be empty.

    `states` holds the majority view of each node; `peers` holds each node's own view.
    """
    first = next(iter(replies.values()))
    owners: list[str] = first["owners"]
    # A node may list only the fallback nodes of its own site.
    listed = dict.fromkeys(name for reply in replies.values() for name in reply["fallbacks"])
    fallbacks = [name for name in listed if name not in owners]
    objects = [obj for reply in replies.values() for obj in _objects(reply)]
    values = _current(objects)
    coordinators = _coordinators(replies, [] if ring_has_changed else [*owners, *fallbacks])
    for number, value in enumerate(_visible(values, False, now_ms), 1):
        value.number = number
    for value in values:
        value.coordinated_by = list(
            dict.fromkeys(coordinators.get(actor, "") for actor, _ in value.dots)
        )
    versions = [
        _node_version(name, owners, states, replies.get(name), values)
        for name in [*owners, *fallbacks]
    ]
    hints = [
        Hint(
            name,
            hint_target,
            hint["since_wall_ms"],
            not hint["obj"],
            peers[name].get(hint_target, "down"),
        )
        for name, reply in replies.items()
        if (hint := reply["hint"])
        for hint_target in hint["homes"]
    ]
    return KeyView(
        first["arc"],
        owners,
        fallbacks,
        states,
        values,
        versions,
        hints,
        coordinators,
        _tombstone(replies),
        _equal_ms(replies, owners),
        first["bucket"],
        now_ms,
    )


def _equal_ms(replies: KeyReplies, owners: list[str]) -> int | None:
    """The longest time since any pair of replicas was found in sync; None if unknown."""
    oldest = None
    for pair in combinations(owners, 2):
        ages_ms = [replies[x]["equal_ms"].get(y) for x, y in permutations(pair) if x in replies]
        known = [ms for ms in ages_ms if ms is not None]
        if not known:
            return None
        oldest = max(oldest or 0, min(known))
    return oldest


def _tombstone(replies: KeyReplies) -> Tombstone | None:
    """Return the tombstone, preferring the report of the node that purges the partition."""
    tombstones = [tombstone for reply in replies.values() if (tombstone := reply["deleted"])]
    tombstones.sort(key=lambda tombstone: not tombstone["clears"])
    return Tombstone(tombstones[0]["since_wall_ms"], tombstones[0]["why"]) if tombstones else None


# --- objects ------------------------------------------------------------------------------------


def _objects(reply: reports.Key) -> Iterator[reports.StoredObject]:
    if reply["row"]:
        yield reply["row"]
    if reply["hint"] and reply["hint"]["obj"]:
        yield reply["hint"]["obj"]


def _clock(obj: reports.StoredObject) -> dict[str, int]:
    """The version vector, without the actor of touches, which no node owns."""
    entries = [x for x in obj["entries"] if not x["actor"].startswith(ACTOR_PREFIX.hex())]
    return {entry["actor"]: entry["n"] for entry in entries}


def _live(obj: reports.StoredObject) -> dict[Dot, reports.Value]:
    return {
        (entry["actor"], value["n"]): value for entry in obj["entries"] for value in entry["values"]
    }


def _current(objects: list[reports.StoredObject]) -> list[Value]:
    """The values that survive the merge of all objects, newest first."""
    known = [(_clock(obj), _live(obj)) for obj in objects]
    forms = [item for _, live in known for item in live.items()]
    everything = dict(sorted(forms, key=lambda item: item[1]["stamp_ms"]))  # the last touch wins
    superseded = {
        (actor, n)
        for actor, n in everything
        if any(clock.get(actor, 0) >= n and (actor, n) not in live for clock, live in known)
    }
    alive = {dot: value for dot, value in everything.items() if dot not in superseded}
    dead_puts = {everything[dot]["put_id"] for dot in superseded}
    if any(value["put_id"] not in dead_puts for value in alive.values()):  # D5
        alive = {d: value for d, value in alive.items() if value["put_id"] not in dead_puts}
    by_put_id: dict[str, Value] = {}
    for dot, value in sorted(alive.items()):
        if value["put_id"] in by_put_id:
            by_put_id[value["put_id"]].dots.append(dot)
        else:
            by_put_id[value["put_id"]] = _value(dot, value)
    # The order in which a get shows them, so that numbers are those of `resolve --pick`.
    return sorted(by_put_id.values(), key=lambda value: dvv.by_age(_as_stored(value)))


def _value(dot: Dot, value: reports.Value) -> Value:
    return Value(
        value["put_id"],
        [dot],
        value["stamp_ms"],
        value["expires_ms"],
        value["tombstone"],
        value["bytes"],
        b64decode(value["payload"]),
        written_ms=value["written_ms"],
    )


def _as_stored(value: Value) -> dvv.Value:
    is_state = value.payload[:1] == CRDT_TAG
    flags = dvv.TOMBSTONE if value.tombstone else dvv.CRDT if is_state else 0
    flags |= value.written_ms << dvv.WRITTEN_SHIFT
    return value.put_id.encode(), flags, value.stamp_ms, value.expires_ms, value.payload


def _visible(values: list[Value], is_last_write_wins: bool, now_ms: int) -> list[Value]:
    """Return the values that a get would show."""
    by_put_id = {value.put_id.encode(): value for value in values}
    stored = [_as_stored(value) for value in by_put_id.values()]
    visible = visible_values([(b"", len(stored), stored)], is_last_write_wins, now_ms)
    return [by_put_id[value[dvv.PUT_ID]] for value in visible]


def _coordinators(replies: KeyReplies, names: list[str]) -> dict[str, str]:
    """Map each actor to the node that coordinated its writes.

    Each node identifies its own actors. If exactly one of `names` did not respond, the remaining
    actors are attributed to it, so `names` must be empty if a writer may have left the ring.
    """
    coordinators: dict[str, str] = {}
    actors: dict[str, None] = {}
    for name, reply in replies.items():
        for obj in _objects(reply):
            actors |= dict.fromkeys(_clock(obj))
            for entry in obj["entries"]:
                if entry["minted_here"]:
                    coordinators[entry["actor"]] = name
    silent = [name for name in names if name not in replies]
    if len(silent) == 1:
        return {actor: coordinators.get(actor, silent[0]) for actor in actors}
    return coordinators


# --- nodes --------------------------------------------------------------------------------------


def _node_version(
    name: str,
    owners: list[str],
    states: dict[str, str],
    reply: reports.Key | None,
    values: list[Value],
) -> NodeVersion:
    position = owners.index(name) + 1 if name in owners else 0
    role = f"owner {position}" if position else ""
    version = NodeVersion(name, role, states.get(name, "down"), position=position)
    if reply is None:
        return version
    version.responded, version.corrupt = True, reply["corrupt"]
    version.synced = reply["synced"]
    hint = reply["hint"]
    if hint and name not in owners:
        version.role = f"for {join_words(hint['homes'])}"
    obj = reply["row"] if name in owners else hint["obj"] if hint else None
    if obj:
        version.digest, version.clock = obj["digest"], _clock(obj)
    live = _live(obj) if obj else {}
    for value in values:
        (version.has if any(dot in live for dot in value.dots) else version.lacks).append(value)
    version.lacks_touch = any(
        live[dot]["stamp_ms"] < value.stamp_ms
        for value in version.has
        if (dot := value.dots[0]) in live
    )
    current = {value.put_id for value in values}
    version.superseded = len(
        {value["put_id"] for value in live.values() if value["put_id"] not in current}
    )
    return version


# --- descriptions ---------------------------------------------------------------------------------


def headline(view: KeyView) -> str:
    """Summarize the key's values and the state of its replicas in one sentence."""
    owners = [version for version in view.versions if version.is_replica]
    if not any(version.responded for version in owners) and not view.values:
        return "no replica responded, so the state of this key is unknown"
    what = _describe_values(view)
    behind = [version for version in owners if not version.current]
    if not behind:
        if len(owners) == 1:
            return f"{what}; its only replica has it" if view.values else what
        return f"{what}; all {len(owners)} replicas agree"
    if len(behind) == 1:
        return f"{what}; {_behind(view, behind[0])}"
    return f"{what}; {_all_behind(view, behind)}"


def _all_behind(view: KeyView, behind: list[NodeVersion]) -> str:
    """Describe stale replicas, grouped by problem, followed by their pending hints."""
    groups: dict[str, list[str]] = {}
    for version in behind:
        groups.setdefault(_describe_staleness(view, version), []).append(version.name)
    parts = [
        f"{join_words(names)} {problem if len(names) == 1 else _to_plural(problem)}"
        for problem, names in groups.items()
    ]
    hint_targets = [
        name for name in view.owners if any(hint.hint_target == name for hint in view.hints)
    ]
    if hint_targets:
        parts.append(f"hints pending for {join_words(hint_targets)}")
    return "; ".join(parts)


def _describe_values(view: KeyView) -> str:
    count = len(view.siblings)
    if count and view.last_write_wins and len(view.values) > 1:
        last = "last one" if view.shown else "last one, a delete,"
        return f"{len(view.values)} concurrent writes; the {last} wins"
    if count > 1:
        return f"{count} concurrent values"
    if count == 1:
        beside = any(value.tombstone for value in view.values)
        return "1 value and a concurrent delete" if beside else "1 value"
    if not view.values:
        if any(version.corrupt for version in view.versions):
            return "no intact replica"
        if any(version.clock for version in view.versions):
            return "no value"
        return "no value (deleted, expired or never written)"  # a purge leaves no record of a key
    return "deleted" if any(value.tombstone for value in view.values) else "expired"


def _behind(view: KeyView, version: NodeVersion) -> str:
    """Describe one stale replica and the hints pending for it."""
    keepers = [hint.held_by for hint in view.hints if hint.hint_target == version.name]
    text = f"{version.name} {_describe_staleness(view, version)}"
    if keepers:
        verb = "holds" if len(keepers) == 1 else "hold"
        text += f"; {join_words(keepers)} {verb} a hint for it"
    return text


def _describe_staleness(view: KeyView, version: NodeVersion) -> str:
    if not version.responded:
        return "did not respond"
    if version.corrupt:
        return "has quarantined a corrupt record"
    if not (version.lacks or version.superseded):
        return "has not received the latest expiry"
    if not version.lacks:
        return f"still shows {plural(version.superseded, 'superseded value')}"
    if not version.clock:
        return "has not received the key"
    if len(view.values) == 1:
        return "has not received the newest value" if view.siblings else "still lacks the delete"
    return f"has not received {numbers(version.lacks)}"


def _to_plural(problem: str) -> str:
    """Change the verb of a description to the plural."""
    for one, many in (("does ", "do "), ("has ", "have "), ("still lacks", "still lack")):
        if problem.startswith(one):
            return many + problem.removeprefix(one)
    return problem.replace("still shows", "still show")


def numbers(values: list[Value]) -> str:
    """value 1 · values 1, 2 · the delete."""
    counted = [str(value.number) for value in values if value.number]
    parts = []
    if counted:
        parts.append(f"value{'s' if len(counted) > 1 else ''} {', '.join(counted)}")
    if any(value.tombstone for value in values):
        parts.append("the delete")
    elif not counted and values:
        parts.append("an expired value")
    return " and ".join(parts)


def dot_text(view: KeyView, dot: Dot) -> str:
    """Format a dot as node:n, adding an actor suffix if the node has several actors."""
    actor, n = dot
    coordinator = view.coordinators.get(actor)
    if coordinator is None:
        return f"?{actor[:4]}:{n}"
    alone = sum(name == coordinator for name in view.coordinators.values()) == 1
    return f"{coordinator}:{n}" if alone else f"{coordinator}/{actor[-4:]}:{n}"


def reason(view: KeyView) -> str:
    """Explain why the key has several values; "" if it does not."""
    count = len(view.values)
    if count < 2:
        return ""
    writes = "; ".join(_describe_write(view, value) for value in view.values[:NAMED_MAX])
    if count > NAMED_MAX:
        writes += f"; and {count - NAMED_MAX} more"
    return f"Why {count} values? {writes[0].upper()}{writes[1:]}. {_sibling_cause(view)}"


def _describe_write(view: KeyView, value: Value) -> str:
    places = [
        f"{name} (fallback)" if name in view.fallbacks else name or "an unidentified node"
        for name in value.coordinated_by
    ]
    dots = " and ".join(dot_text(view, dot) for dot in value.dots)
    twice = " (one put, retried)" if len(value.dots) > 1 else ""
    when = time_text(value.stamp_ms / 1000)
    return f"{numbers([value])} was coordinated by {join_words(places)} as {dots} at {when}{twice}"


def _sibling_cause(view: KeyView) -> str:
    if view.last_write_wins:
        return "The bucket uses last-write-wins, and the next write replaces them all."
    if view.is_crdt:
        return "They are states of a CRDT, which every read merges, so no action is needed."
    if len({value.dots[0][0] for value in view.values}) == 1:
        return (
            "One node coordinated all of these writes, but each was blind or based on a stale "
            "read, so its context did not cover the earlier ones. They remain siblings until a "
            "write with a context covering all of them replaces them."
        )
    if len(view.values) == 2:
        return (
            "The writes are concurrent: neither writer had seen the other's value. They remain "
            "siblings until a write with a context covering both replaces them."
        )
    return (
        "The writes are concurrent: no writer had seen another's value. They remain siblings "
        "until a write with a context covering all of them replaces them."
    )
