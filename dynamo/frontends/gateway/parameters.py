"""The query parameters: how each is parsed, and how /openapi.json describes it."""

from __future__ import annotations

import re
from base64 import urlsafe_b64decode
from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import datetime
from typing import Any, NamedTuple
from urllib.parse import parse_qsl

from dynamo.client.parsing import parse_level, parse_sites
from dynamo.core.base import sort_keys
from dynamo.core.base.durations import parse_duration
from dynamo.core.base.sort_keys import SortKey
from dynamo.frontends.asgi.responses import HttpError
from dynamo.frontends.gateway import limits

NAMES = ("bucket", "group", "key")  # normally in the path
PLACEHOLDER = "-"


class Parameter(NamedTuple):
    """`parse` raises ValueError, whose message says what the value must be."""

    parse: Callable[[bytes], Any]
    schema: dict[str, Any]
    description: str


def _text(description: str) -> Parameter:
    return Parameter(bytes, {"type": "string"}, description)


def _choice(choices: dict[str, Any], schema: dict[str, Any], description: str) -> Parameter:
    def parse(raw: bytes) -> Any:
        if (text := raw.decode("latin-1")) not in choices:
            raise ValueError(" or ".join(choices))
        return choices[text]

    return Parameter(parse, schema, description)


def _flag(description: str) -> Parameter:
    return _choice({"true": True, "false": False}, {"type": "boolean"}, description)


def _word(words: list[str], description: str) -> Parameter:
    return _choice({word: word for word in words}, {"type": "string", "enum": words}, description)


def _level(description: str) -> Parameter:
    def parse(raw: bytes) -> int | str:
        with suppress(ValueError):
            level = parse_level(raw.decode("ascii"))
            if isinstance(level, str) or level <= limits.LEVEL_MAX:
                return level
        raise ValueError("a number of replicas, one, quorum or all")

    schema = {"type": "string", "pattern": "^([1-9][0-9]{0,2}|one|quorum|all)$"}
    return Parameter(parse, schema, f"{description} A number must not exceed the ring's N.")


def _sites(raw: bytes) -> int | str:
    with suppress(ValueError):
        return parse_sites(raw.decode("ascii"))
    raise ValueError("a number of sites, or all")


def _duration(description: str, most_s: int) -> Parameter:
    def parse(raw: bytes) -> float:
        try:
            seconds = parse_duration(raw.decode("ascii"))
        except ValueError:
            raise ValueError("a positive duration such as 500ms, 30s, 5m, 1h or 7d") from None
        if seconds > most_s:
            raise ValueError(f"at most {most_s}s")
        return seconds

    positive = r"0*[1-9][0-9]*(\.[0-9]+)?|0*\.0*[1-9][0-9]*"
    schema = {"type": "string", "pattern": f"^({positive})(ms|s|m|h|d)?$"}
    return Parameter(parse, schema, f"{description} The maximum is {most_s:,} seconds.")


def _limit(raw: bytes) -> int:
    if not raw.isdigit() or len(raw) > 9 or not 1 <= int(raw) <= limits.PAGE_ENTRIES_MAX:
        raise ValueError(f"a number from 1 to {limits.PAGE_ENTRIES_MAX:,}")
    return int(raw)


def _path_name(name: str) -> Parameter:
    description = (
        f"The {name}, as percent-encoded bytes. Clients and proxies can change `.`, `..` and "
        f"`//` in a path: use `path_encoding=base64url`, or put `{PLACEHOLDER}` here and pass the "
        f"name in the query parameter `{name}`."
    )
    return Parameter(bytes, {"type": "string", "minLength": 1}, description)


PARAMETERS = {
    **{name: _path_name(name) for name in NAMES},
    "path_encoding": _word(
        ["percent", "base64url"],
        "The encoding of the bucket, group and key in the path. `base64url`, with or without "
        "padding, survives path normalization.",
    ),
    "key_type": _word(
        ["text", "integer", "datetime"],
        "The type of the sort key, `start` and `stop`. A datetime is ISO 8601 with a time zone.",
    ),
    "r": _level("The read consistency level."),
    "pr": _level("How many responses must come from primary replicas."),
    "w": _level("The write consistency level."),
    "pw": _level("How many acknowledgements must come from primary replicas."),
    "sites": Parameter(
        _sites,
        {"type": "string", "pattern": "^([1-9]|1[0-6]|all)$"},
        "How many sites must each meet the consistency level. It must not exceed the ring's sites, "
        "and must be 1 for a listing or with `wait`.",
    ),
    "sloppy": _flag("Whether fallback nodes count toward the consistency level."),
    "durable": _flag("Whether nodes must sync the write to disk before they acknowledge it."),
    "always_available": _flag(
        "Whether to use the nodes that respond if the ring's default quorum is unreachable. "
        "If-Match, If-None-Match on a write, explicit levels and `durable` are still enforced."
    ),
    "timeout": _duration("How long to wait for the nodes, such as `2s`.", limits.WORK_S_MAX),
    "ttl": _duration("The time until the value expires, such as `3600` or `1h`.", limits.TTL_S_MAX),
    "keep_ttl": _flag("Whether to keep the key's expiry, or its absence, unless `ttl` is given."),
    "wait": _duration(
        "With If-None-Match, how long to wait for a change before responding with 304.",
        limits.WAIT_S_MAX,
    ),
    "format": _word(["value", "entry"], "With `entry`, the response is an Entry with status 200."),
    "prefix": _text("Selects the keys or names that start with this text."),
    "start": _text("The lowest sort key, inclusive."),
    "stop": _text("The highest sort key, exclusive."),
    "reverse": _flag("Whether to list in descending order."),
    "after": _text("The `next` cursor of the previous page."),
    "values": _flag("With `false`, entries have no `siblings`."),
    "limit": Parameter(
        _limit,
        {"type": "integer", "minimum": 1, "maximum": limits.PAGE_ENTRIES_MAX},
        f"The maximum number of entries. The default is {limits.PAGE_ENTRIES}.",
    ),
}
# Those that become options of the client.
READ_OPTIONS = ("r", "pr", "sites", "sloppy", "always_available", "timeout")
OPTIONS = (*READ_OPTIONS, "w", "pw", "durable")


def invalid(message: str) -> HttpError:
    return HttpError(400, message, error="InvalidParameter")


def split_query(query: bytes) -> dict[str, bytes]:
    """Decode a query string once. Values stay bytes, because a key need not be UTF-8."""
    parameters: dict[str, bytes] = {}
    for raw, value in parse_qsl(query, keep_blank_values=True):
        name = raw.decode(errors="replace")
        if name in parameters:
            raise invalid(f"the parameter {name!r:.40} is given twice")
        parameters[name] = value
    return parameters


def parse_query(query: dict[str, bytes], allowed: Collection[str]) -> dict[str, Any]:
    """Convert each parameter, and reject those that the operation does not have."""
    parsed = {}
    for name, raw in query.items():
        if name not in allowed:
            raise invalid(f"unknown parameter {name!r:.40}; available: {', '.join(allowed)}")
        try:
            parsed[name] = PARAMETERS[name].parse(raw)
        except ValueError as error:
            raise invalid(f"{name} must be {error}, not {sort_keys.text(raw)!r:.40}") from None
    return parsed


def from_base64url(name: str, text: bytes) -> bytes:
    """Decode a name in the path. The standard decoder would skip invalid characters."""
    if re.fullmatch(rb"[\w-]*={0,2}", text):
        with suppress(ValueError):
            return urlsafe_b64decode(text + b"==")
    raise invalid(f"the {name} in the path is not base64url: {sort_keys.text(text)!r:.40}")


def typed_key(raw: bytes, key_type: str) -> SortKey:
    """Convert a key from a URL to the type that `key_type` names."""
    if key_type == "text":
        return sort_keys.text(raw)
    with suppress(ValueError):
        return int(raw) if key_type == "integer" else datetime.fromisoformat(raw.decode())
    example = "17" if key_type == "integer" else "2026-12-01T09:30Z"
    raise invalid(f"{sort_keys.text(raw)!r:.40} is not a valid {key_type} key, such as {example}")
