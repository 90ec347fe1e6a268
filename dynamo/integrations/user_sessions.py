"""Lists and revokes the web sessions of one user, with a scan of the session bucket.

A session that is rotated during the scan may move to an id that the scan has passed. Its old id
then has a marker that names the new one, so the scan also follows recent markers. A revocation is a
logout, which wins over every concurrent request (see `sessions`).
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any
from uuid import UUID

from dynamo.client.calls.batch import Flow, batch
from dynamo.client.calls.call_context import CallContext
from dynamo.client.calls.scan import ScanWalk
from dynamo.client.errors import DynamoError, ScanUnavailable, WrongType
from dynamo.client.protocol.binding import Binding
from dynamo.client.protocol.op import Op
from dynamo.core.base import groups
from dynamo.core.base.messages import VALUE_STAMP_MS
from dynamo.integrations.session_records import Stored, from_values, read, shorten_id
from dynamo.integrations.sessions import Data, WebSession, is_id

RECENT_MS = 86_400_000  # far more than the clocks of a web server and the ring can differ by

type UserId = str | int | UUID
type BulkFlow[R] = Generator[list[Op], list[Op], R]


@dataclass(frozen=True)
class UserSession:
    """A live web session. Its `id` is the user's cookie, so do not show or log it.

    `expires_at` is a Unix time, or None for a session that was stored without one.
    """

    id: str = field(repr=False)
    data: dict[str, Any]
    expires_at: float | None


def list_sessions(web: WebSession, fields: Mapping[str, UserId]) -> BulkFlow[list[UserSession]]:
    """Return the live sessions that have all of these fields. `web` has no id of its own."""
    found = yield from Binding("scan").apply(_find(web, fields))
    return [
        UserSession(key, _readable(web, stored), stored.record.expires_ms / 1000 or None)
        for key, stored in sorted(found.items(), key=lambda item: -item[1].record.expires_ms)
        if stored.live
    ]


def revoke_sessions(web: WebSession, fields: Mapping[str, UserId]) -> BulkFlow[int]:
    """Revoke the sessions that have these fields, and return how many of them were live."""
    found = yield from Binding("scan").apply(_find(web, fields))
    yield from _each(web.calls, found, lambda key: web.revoke_with_successors(key, True))
    return sum(stored.live for stored in found.values())


def _find(web: WebSession, fields: Mapping[str, UserId]) -> BulkFlow[dict[str, Stored]]:
    """Return the sessions with these fields, including ended ones that still hold data."""
    wanted, calls = _as_text(fields), web.calls
    found: dict[str, Stored] = {}
    walk, since_ms = web.bucket._with_options({"sites": 1})._calls.scan(""), calls.clock.wall_ms()
    while not walk.complete:
        yield from _fetch(walk)
        sessions: dict[str, Stored] = {}
        moved: set[str] = set()
        for full, row in walk.take_values():
            if is_id(key := groups.label(full)):
                stored = sessions[key] = from_values(calls, row.values, row.context)
                if row.values[0][VALUE_STAMP_MS] > since_ms - RECENT_MS:
                    moved |= stored.record.successors
        followed: set[str] = set()
        while moved:
            followed |= moved
            successors = yield from _each(calls, moved, lambda key: read(calls, key))
            sessions |= successors
            moved = {x for each in successors.values() for x in each.record.successors} - followed
        for key, stored in sessions.items():
            data = _readable(web, stored, wanted)
            if {name: str(value) for name, value in data.items()} == wanted:
                found[key] = stored
    return found


def _as_text(fields: Mapping[str, UserId]) -> dict[str, str]:
    if not fields:
        raise WrongType('name the session field that identifies the user, as in user="ada"')
    for name, value in fields.items():
        if not isinstance(value, str | int | UUID):
            raise WrongType(
                f"{name} must be a str, an int or a UUID, not {type(value).__name__}",
                hint="Pass the id that is stored in the session, such as user.pk",
            )
    return {name: str(value) for name, value in fields.items()}


def _readable(web: WebSession, stored: Stored, names: Iterable[str] | None = None) -> Data:
    """Deserialize some or all fields. As in a request, a session is empty if that fails."""
    fields = stored.record.fields
    try:
        return web.deserialize({name: fields[name] for name in names or fields if name in fields})
    except Exception:  # a serializer can raise anything
        return {}


def _fetch(walk: ScanWalk) -> BulkFlow[None]:
    """Fetch the next keys, without naming a session id in an error."""
    try:
        yield from walk.fetch()
    except DynamoError as error:
        if isinstance(error, ScanUnavailable):
            error.cursor, error.hint = "", "Try again when the replicas are available"
        if isinstance(key := getattr(error, "key", None), str) and key:
            shorten_id(error, key)
        raise error from None


def _each[R](
    calls: CallContext, keys: Iterable[str], flow_of: Callable[[str], Flow[R]]
) -> BulkFlow[dict[str, R]]:
    """Run a flow for each id. Raises the first error, because a BatchError would list the ids."""
    results = yield from batch(((key, flow_of(key)) for key in keys), False, calls.pacing())
    for error in results.failed.values():
        raise error
    return results.found
