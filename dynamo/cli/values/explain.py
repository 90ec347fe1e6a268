"""`dynamo explain KEY`: show each replica's version of a key and why they differ.

This module renders the result of `dynamo.admin.explain`.
"""

from __future__ import annotations

import time
from typing import Any

from dynamo.admin import key_view, suggest
from dynamo.admin.buckets import properties_json
from dynamo.admin.explain import decoded, inspect, next_step, notes, role, value_texts
from dynamo.admin.key_view import KeyView, NodeVersion, Value
from dynamo.admin.placement import key_placement
from dynamo.admin.survey import collect_survey
from dynamo.cli.common import exits, show
from dynamo.cli.common.shared import BUCKET, GROUP, KEY, Shell, command
from dynamo.cli.monitor.ring import full_key
from dynamo.client.formatting import (
    duration_text,
    entry_text,
    key_json,
    plural,
    size_text,
    time_text,
    value_json,
)
from dynamo.core.base.sort_keys import SortKey

VALUE_CHARS = 60
CLOCK_DOTS_MAX = 4


@command(
    examples="""
    dynamo explain cart:7
    dynamo explain cart:7 -b shop
    dynamo explain cart:7 --json | jq .headline
    """
)
@KEY
@BUCKET
@GROUP
def explain(shell: Shell, key: SortKey, bucket: str | None) -> int:
    """Show each node's version of KEY, its pending hints, and why it has siblings.

    Queries every node directly and does not trigger read repair. Exits with 4 if no responding node
    has a value.

    VERSION is a replica's vector clock, and DOT the entry that identifies one write. n2:5 is a
    coordinating node and its counter. An id after "?" replaces the name of an unidentified node.
    """
    full = full_key(shell, key, bucket)
    survey = collect_survey(shell.connection)
    where = key_placement(survey.ring, full)
    view = inspect(shell.connection, survey, full)
    if shell.json:
        shell.emit(as_json(key, where, view))
    else:
        draw(shell, key, bucket, where, view, survey.sides())
    return exits.OK if view.shown else exits.ABSENT


# --- JSON output ----------------------------------------------------------------------------------


def as_json(key: SortKey, where: dict[str, Any], view: KeyView) -> dict[str, Any]:
    """Everything that the screen shows."""
    return {
        "key": key_json(key),
        "headline": key_view.headline(view),
        **where,
        "values": [_value_json(view, value) for value in view.values],
        "nodes": [_version_json(view, version) for version in view.versions],
        "hints": [
            {"held_by": hint.held_by, "for": hint.hint_target, "since_ms": hint.since_ms}
            for hint in view.hints
        ],
        "reason": key_view.reason(view) or None,
        "tombstone": _tombstone_json(view),
        "equal_ms": view.equal_ms,
        "bucket": None if view.bucket is None else properties_json(view.bucket),
    }


def _tombstone_json(view: KeyView) -> dict[str, Any] | None:
    left = view.tombstone
    return {"since_ms": left.since_ms, "why": left.why or None} if left is not None else None


def _value_json(view: KeyView, value: Value) -> dict[str, Any]:
    return {
        "number": value.number,
        "value": value_json(decoded(value)) if not (value.tombstone or value.truncated) else None,
        "bytes": value.size,
        "deleted": value.tombstone,
        "dots": [
            {"actor": actor, "n": n, "node": view.coordinators.get(actor)}
            for actor, n in value.dots
        ],
        "put_id": value.put_id,
        "stamp_ms": value.stamp_ms,
        "expires_ms": value.expires_ms or None,
    }


def _version_json(view: KeyView, version: NodeVersion) -> dict[str, Any]:
    return {
        "name": version.name,
        "role": version.role or "none",
        "state": version.state,
        "answers": version.responded,
        "synced": version.synced,
        "digest": version.digest or None,
        "clock": version.clock,
        "current": version.current,
        "has": [value.put_id for value in version.has],
        "lacks": [value.put_id for value in version.lacks] if version.responded else None,
    }


# --- text output ----------------------------------------------------------------------------------


def draw(
    shell: Shell,
    key: SortKey,
    bucket: str | None,
    where: dict[str, Any],
    view: KeyView,
    sides: list[list[str]],
) -> None:
    """Print the summary, placement, replicas, values, explanation and suggested next command."""
    calm = all(version.current for version in view.versions if version.is_replica)
    style = "bold green" if calm and len(view.values) < 2 else "bold yellow"
    shell.print(show.text((entry_text(shell.group, key), "bold")))
    shell.print(show.text((key_view.headline(view), style)))
    shell.print(
        show.text(
            (f"hash {where['hash'][:4]}…{where['hash'][-2:]} → ", "dim"),
            f"partition {where['partition']}",
            (" → ", "dim"),
            ", ".join(where["owners"]),
            (f"; fallbacks {', '.join(where['fallbacks'])}" if where["fallbacks"] else "", "dim"),
        )
    )
    shell.print()
    shell.print(_node_table(view))
    if view.values:
        shell.print()
        shell.print(_values(view))
    if paragraphs := notes(view, sides):
        shell.print()
    for paragraph in paragraphs:
        shell.print(show.text(paragraph))
    shell.notify(f"\nNext: {next_step(view, suggest.key(key), bucket=bucket)}")


def _node_table(view: KeyView) -> Any:
    rows = []
    for version in view.versions:
        if not version.role and not version.responded:
            continue
        if not version.role and not _would_be_fallback(view, version):
            continue
        state = version.state.upper() if version.state == "down" else version.state
        rows.append(
            (
                version.name,
                role(version),
                show.text((state, show.STATE_STYLES[version.state])),
                _holds(view, version),
                version.digest[:8] or "–",
                _clock(view, version),
            )
        )
    return show.table(("NODE", "ROLE", "STATE", "HOLDS", "DIGEST", "VERSION"), rows)


def _would_be_fallback(view: KeyView, version: NodeVersion) -> bool:
    """Whether this node is the first live fallback while a replica of its site is down."""
    far = [other.name for other in view.versions if other.site != version.site]
    if all(view.states[name] != "down" for name in view.owners if name not in far):
        return False
    up = [name for name in view.fallbacks if view.states[name] == "up" and name not in far]
    return up[:1] == [version.name] and not any(hint.held_by == version.name for hint in view.hints)


def _holds(view: KeyView, version: NodeVersion) -> Any:
    if not version.responded:
        return show.text(("no response", "red"))
    if version.corrupt:
        return show.text(("corrupt, quarantined", "red"))
    if not view.values and not version.superseded:
        return "–"
    parts: list[str | tuple[str, str]] = []
    if version.has:
        parts.append((key_view.numbers(version.has), "green"))
    if version.lacks and (version.is_replica or version.clock):
        lacking = key_view.numbers(version.lacks)
        parts.append((f"{', ' if parts else ''}not {lacking}", "yellow"))
    if version.superseded:
        old = plural(version.superseded, "old value")
        parts.append((f"{', ' if parts else ''}{old}", "yellow"))
    return show.text(*parts) if parts else "–"


def _clock(view: KeyView, version: NodeVersion) -> str:
    """Format a node's vector clock, with the actors of the current values first."""
    latest = [actor for value in view.values for actor, _ in value.dots]
    ordered = sorted(
        version.clock.items(),
        key=lambda dot: (latest.index(dot[0]) if dot[0] in latest else len(latest), dot),
    )
    shown = [key_view.dot_text(view, dot) for dot in ordered[:CLOCK_DOTS_MAX]]
    more = [f"+{len(ordered) - CLOCK_DOTS_MAX}"] if len(ordered) > CLOCK_DOTS_MAX else []
    return " ".join([*shown, *more]) or "–"


def _values(view: KeyView) -> Any:
    rows = []
    now = time.time()
    ends = any(value.expires_ms for value in view.values)
    for value, text in zip(view.values, value_texts(view.values, VALUE_CHARS), strict=True):
        dots = " = ".join(key_view.dot_text(view, dot) for dot in value.dots)
        when = value.stamp_ms / 1000
        rows.append(
            (
                str(value.number) if value.number else "–",
                _value_text(value, text),
                dots,
                f"{time_text(when)}, {duration_text(now - when)} ago",
                *([_expiry(value, now)] if ends else []),
            )
        )
    return show.table(("#", "VALUE", "DOT", "WRITTEN", *(["EXPIRES"] if ends else [])), rows)


def _expiry(value: Value, now_s: float) -> str:
    if not value.expires_ms:
        return "–"
    left_s = value.expires_ms / 1000 - now_s
    return f"in {duration_text(left_s)}" if left_s > 0 else f"{duration_text(-left_s)} ago"


def _value_text(value: Value, text: str | None) -> Any:
    if value.tombstone:
        return show.text(("deleted", "italic"))
    if text is None:
        return show.text((f"{size_text(value.size)}, not shown", "italic"))
    return text if value.number else show.text(f"{text} ", ("expired", "italic"))
