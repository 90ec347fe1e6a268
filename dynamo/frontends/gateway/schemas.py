"""The JSON bodies. They validate requests, and their docstrings appear in /openapi.json."""

from __future__ import annotations

from datetime import datetime as Datetime  # noqa: N812 - a field has the same name
from typing import Annotated, Any, Literal, cast

import msgspec
from msgspec import UNSET, Meta, UnsetType

from dynamo.core.values.crdt import SUM_MAX
from dynamo.frontends.gateway.limits import BATCH_OPERATIONS_MAX, SET_ELEMENTS_MAX, TTL_S_MAX

Elements = Annotated[list[str | int | float | bool | None], Meta(max_length=SET_ELEMENTS_MAX)]


class Body(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The base class. Unknown fields are rejected, so that a misspelled option is not ignored."""


class SpecialKey(Body):
    """A key that is not UTF-8 (`b64`), or a group's sort key that is a time (`datetime`)."""

    b64: bytes | UnsetType = UNSET
    datetime: Annotated[Datetime, Meta(tz=True)] | UnsetType = UNSET


JsonKey = Annotated[str, Meta(min_length=1)] | int | SpecialKey


class Value(Body, kw_only=True):
    """Exactly one of `value` (JSON), `text`, `b64` (bytes) and `stored` (an encoded payload)."""

    value: Any = UNSET
    text: str | UnsetType = UNSET
    b64: bytes | UnsetType = UNSET
    stored: bytes | UnsetType = UNSET


class Sibling(Value, kw_only=True):
    """One version of a key, in one of four forms.

    They are `value` (JSON), `text`, `b64` (bytes) and `stored` (a payload that JSON cannot
    represent exactly, which `preview` may approximate). `written_at` is a Unix time.
    """

    preview: Any = UNSET
    written_at: float = 0.0


class Entry(Body, kw_only=True):
    """The state of a key. `siblings` is empty if it has no value. `expires_at` is a Unix time."""

    key: JsonKey
    group: JsonKey | UnsetType = UNSET
    siblings: list[Sibling] | UnsetType = UNSET
    context: str
    etag: str
    expires_at: float | None


class Error(Body, kw_only=True):
    """A failure. `error` names the cause; `maybe_applied` is true if a write may have happened."""

    error: str
    message: str
    maybe_applied: bool


class Conflict(Entry, kw_only=True):
    """The error for a key with several siblings. Write with `context` to replace them."""

    error: str
    message: str
    maybe_applied: bool


class Page(Body):
    """Entries of a listing. Unless `next` is null, pass it as `after` to continue.

    `warning` is set if a bound was read as text although the group has keys of another type.
    """

    entries: list[Entry]
    next: str | None
    warning: str | UnsetType = UNSET


class Buckets(Body):
    """Names of buckets. Unless `next` is null, pass it as `after` to continue.

    In a ring that takes longer than one request to scan, a name can be on several pages.
    """

    buckets: list[JsonKey]
    next: str | None


class Groups(Body):
    """Names of groups, in no order. Unless `next` is null, pass it as `after` to continue."""

    groups: list[JsonKey]
    next: str | None


class Health(Body):
    """A successful health check."""

    status: Literal["ok"]


class Operation(Value, kw_only=True):
    """One step of a batch. A put has exactly one of `value`, `text`, `b64` and `stored`.

    `context` and `if_match` apply to puts and deletes, `if_none_match` and `ttl` (seconds) to puts.
    """

    value: msgspec.Raw = cast(msgspec.Raw, UNSET)  # not decoded; Raw cannot be in a union
    op: Literal["get", "put", "delete"]
    key: JsonKey
    context: str | UnsetType = UNSET
    if_match: str | UnsetType = UNSET
    if_none_match: Literal["*"] | UnsetType = UNSET
    ttl: Annotated[float, Meta(gt=0, le=TTL_S_MAX)] | UnsetType = UNSET


class Batch(Body):
    """Operations on distinct keys. They run concurrently, and not atomically."""

    operations: Annotated[list[Operation], Meta(max_length=BATCH_OPERATIONS_MAX)]


class Outcome(Body, kw_only=True):
    """The result of one operation, with the HTTP status that it would have had on its own.

    A get has `entry`. A write has `context` and `etag`, or `siblings` (a count) if concurrent
    values remain. A failure has `error`, `message` and `maybe_applied`. `degraded` is present, and
    true, if `always_available` allowed the operation to succeed without a quorum.
    """

    status: int
    entry: Entry | UnsetType = UNSET
    context: str | UnsetType = UNSET
    etag: str | UnsetType = UNSET
    siblings: int | UnsetType = UNSET
    degraded: bool | UnsetType = UNSET
    error: str | UnsetType = UNSET
    message: str | UnsetType = UNSET
    maybe_applied: bool | UnsetType = UNSET


class Outcomes(Body):
    """The results of a batch in the order of its operations, and how many of them failed."""

    results: list[Outcome]
    failed: int


class Increment(Body):
    """An amount to add to a counter. It can be negative."""

    increment: Annotated[int, Meta(ge=-SUM_MAX, le=SUM_MAX)]


class SetUpdate(Body):
    """Elements to remove from a set and then to add to it, in one write."""

    add: Elements = []
    remove: Elements = []


class CounterValue(Body):
    """The sum of a counter's increments."""

    value: int


class SetValue(Body):
    """The elements of a set."""

    value: list[Any]
