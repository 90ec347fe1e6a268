"""Fetch every node's version of a key and describe it, for `dynamo explain` and the console."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from dynamo.admin import key_view, suggest
from dynamo.admin.buckets import describe_properties
from dynamo.admin.connection import AdminConnection
from dynamo.admin.errors import Unhealthy
from dynamo.admin.key_view import Hint, KeyView, NodeVersion, Tombstone, Value
from dynamo.admin.survey import Survey, query_responding
from dynamo.client.errors import CodecError
from dynamo.client.formatting import VALUE_CHARS_MAX, duration_text, sibling_texts, sides_text
from dynamo.core.base import reports


def inspect(connection: AdminConnection, survey: Survey, full: bytes) -> KeyView:
    """Fetch and merge every responding node's version of a full key."""
    details = query_responding(connection, survey, reports.KEY.about(full.hex()))
    if not details:
        raise Unhealthy("no node returned details for this key")
    peers = {name: reply["peers"] for name, reply in survey.replies.items()}
    now_ms, has_changed = int(time.time() * 1000), survey.ring.version > 1
    view = key_view.view_of(details, survey.states(), peers, now_ms, has_changed)
    if survey.ring.is_multi_site:
        for version in view.versions:
            version.site = survey.ring.site_of(version.name)
    return view


def role(version: NodeVersion) -> str:
    text = f"hint {version.role}" if version.role else "next fallback"
    if version.is_replica:
        text = f"replica {version.position}"
    return f"{text} ({version.site})" if version.site else text


def value_texts(values: Sequence[Value], limit: int = VALUE_CHARS_MAX) -> list[str | None]:
    """Format values so that they can be told apart. A tombstone or a truncated one gives None."""
    readable = [x for x in values if not x.tombstone and not x.truncated]
    texts = iter(sibling_texts([*map(decoded, readable)], limit))
    return [None if x.tombstone or x.truncated else next(texts) for x in values]


def decoded(value: Value) -> Any:
    from dynamo.client.encoding.codec import Coder

    try:
        return Coder().decode("", value.payload)
    except CodecError:
        return value.payload


def notes(view: KeyView, sides: list[list[str]]) -> list[str]:
    """Describe the key's hints, tombstone, bucket and siblings. "" is a blank line."""
    paragraphs = [_hint_text(hint) for hint in view.hints]
    if len(sides) > 1:
        paragraphs.insert(0, f"Network partition: {sides_text(sides)}.")
    if view.tombstone is not None and not view.siblings:
        paragraphs.append(_tombstone_text(view.tombstone))
    if view.bucket is not None and (properties := describe_properties(view.bucket)):
        paragraphs.append(f"Bucket properties: {properties}.")
    if view.equal_ms is not None:
        ago = duration_text(view.equal_ms / 1000)
        paragraphs.append(
            f"Anti-entropy last found all replicas of this partition in sync {ago} ago."
        )
    if any(actor not in view.coordinators for x in view.versions for actor in x.clock):
        paragraphs.append(
            'An id after "?" stands for a writer that cannot be named: a node that has left the '
            "ring, is not responding, or has changed its id since that write."
        )
    if why := key_view.reason(view):
        paragraphs += ["", why] if paragraphs else [why]
    return paragraphs


def _tombstone_text(left: Tombstone) -> str:
    since = duration_text(time.time() - left.since_ms / 1000)
    why = f": {left.why}" if left.why else ", which takes a few seconds"
    return (
        f"The key has a tombstone, {since} old. It is purged once every node has confirmed that "
        f"the key cannot reappear{why}."
    )


def _hint_text(hint: Hint) -> str:
    since = duration_text(time.time() - hint.since_ms / 1000)
    what = "has a write to hand off to" if hint.own else "holds a hint for"
    then = f"it will be delivered when {hint.hint_target} is reachable"
    if hint.target_state == "up":
        then = f"{hint.hint_target} is up, so delivery is imminent"
    return f"{hint.held_by} {what} {hint.hint_target}, {since} old ({then})."


def next_step(view: KeyView, key: str, **where: object) -> str:
    """Suggest a command for a key argument. An explanation follows on a line of its own."""
    if len(view.shown) > 1 and not view.is_crdt:
        if any(value.truncated for value in view.shown):
            return f"{suggest.command('siblings', key, **where)}\nThis shows where they differ."
        resolve = suggest.command("resolve", key, pick=1, **where)
        return f"{resolve}\nTo write another value instead, replace --pick 1 with --value VALUE."
    if any(not version.responded for version in view.versions if version.is_replica):
        return suggest.command("status")
    if not view.values and any(version.corrupt for version in view.versions):
        return f"{suggest.command('repair', scrub=True)}\nThis searches for an intact replica."
    if not all(version.current for version in view.versions if version.is_replica):
        sites = "all" if any(version.site for version in view.versions) else None
        get = suggest.command("get", key, r="all", sites=sites, **where)
        return f"{get}\nThis triggers read repair."
    if view.shown:
        return suggest.command("get", key, **where)
    return suggest.command("put", key, "VALUE", **where)
