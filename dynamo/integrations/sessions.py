"""The life cycle of a web session, shared by all frameworks: load, save, rotate and revoke.

The methods are flows (see `client.calls.operations`), so blocking and asyncio clients can both run
them. `core.values.web_session` describes what is stored.

Rotation copies a session to a new key, which the old key's revocation marker does not cover. Two
links close that gap. A logout follows `successors` to ids that were issued during its request. If
a rotation cannot check every replica in every site, loads check the `unverified` old id instead.

Django rotates in the middle of a request, so the browser may still log out with the old id. The
rotating request checks for that `late_logout` when it saves. After that, the old id has no effect
on the new one, because it may be known to an attacker.

An id that a load does not find may belong to a login that has not been replicated here yet. It
stays in the cookie until every replica confirms that it is absent. Nothing is stored under it, so
a request that writes gets a new id, and the cookie lists both: "new.old". A load uses whichever is
live. If both are, it rotates the old one into the new one. Data never moves the other way, because
the old id may be known to an attacker.
"""

from __future__ import annotations

import logging
import re
import secrets
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import Enum, auto
from typing import Any, Protocol, TypeGuard

from msgspec.structs import replace

from dynamo.client.calls.batch import Flow
from dynamo.client.calls.call_context import CallContext
from dynamo.client.calls.changes import PLAIN, check_codec
from dynamo.client.calls.edits import EditRejected
from dynamo.client.calls.responses import with_degraded
from dynamo.client.calls.view import View
from dynamo.client.errors import (
    CodecError,
    ConfigurationError,
    OperationError,
    Overtaken,
    QuorumTimeout,
    QuorumUnavailable,
)
from dynamo.core.values.web_session import Field, Record, merge, without_old_removals
from dynamo.integrations.connections import Location, bucket_name, joined
from dynamo.integrations.session_records import Stored, read, read_everywhere, write, write_fields

log = logging.getLogger("dynamo.integrations")

Data = dict[str, Any]

BUCKET = "sessions"
REFRESH_MS_MAX = 3_600_000
SAVE_ATTEMPTS = 10  # of a large session; the last one may add a sibling
UNVERIFIED_MAX = 8  # per session; each costs a load up to two more reads
COOKIE_IDS_MAX = 4  # each costs a load one read
USER_FIELD = "_user_id"  # of Flask-Login, Flask-Security and Starlette-Login
# These libraries never ask for a new id. The other fields record that the user has entered the
# password again, or has passed the first of two factors.
LOGIN_FIELDS = (USER_FIELD, "_fresh", "tf_user_id")
_ID = re.compile(r"[A-Za-z0-9_-]{8,128}")


class Serializer(Protocol):
    """A framework's session serializer."""

    def dumps(self, data: Data, /) -> str | bytes: ...
    def loads(self, data: Any, /) -> Any: ...


class SessionEnded(Exception):
    """The session was revoked, was rotated or expired after this request loaded it."""


class Cookie(Enum):
    """What a response must do with the session cookie."""

    KEEP = auto()
    SET = auto()
    DELETE = auto()


class SessionDict(dict[str, Any]):
    """Session data that records requests for a new id. They take effect with the response."""

    cleared = False
    regenerated = False

    def clear(self) -> None:
        """Log out: remove all fields and revoke the id. Fields set afterwards get a new id."""
        super().clear()
        self.cleared = True

    def regenerate(self) -> None:
        """Move the fields to a new id. Call this at login to prevent session fixation."""
        self.regenerated = True


def check_separation(url: object, key_prefix: object = None, option: str = "bucket") -> None:
    """Refuse a DYNAMO_URL or SESSION_KEY_PREFIX that only appears to separate applications.

    This is for a backend without a bucket of its own, which `option` would give it.
    """
    bucket = BUCKET
    with suppress(ConfigurationError):  # whatever uses an invalid URL reports it
        bucket = bucket_name(Location(joined(url), BUCKET).bucket, BUCKET)
    if key_prefix or bucket != BUCKET:
        setting = "SESSION_KEY_PREFIX" if key_prefix else f"the bucket {bucket!r} in DYNAMO_URL"
        raise ConfigurationError(
            f"{setting} does not apply to web sessions, so applications on this ring would accept "
            "each other's logins",
            hint=f"Name the session bucket. {option}={BUCKET!r} keeps all current logins. Give "
            "every other application a different name, which logs its users out",
        )


def is_id(text: object) -> TypeGuard[str]:
    """Whether a cookie value has the form of a session id."""
    return isinstance(text, str) and _ID.fullmatch(text) is not None


def ids_in(cookie: object) -> list[str]:
    """Return the session ids in a cookie value, newest first, or none if it is malformed."""
    ids = cookie.split(".", COOKIE_IDS_MAX - 1) if isinstance(cookie, str) else []
    return list(dict.fromkeys(ids)) if all(map(is_id, ids)) else []


def new_id() -> str:
    """Return 160 random bits in 40 characters, the longest id that Django's models hold."""
    return secrets.token_hex(20)


def _has_data(record: Record) -> bool:
    return any(field.data for field in record.fields.values())


class WebSession:
    """One request's view of a stored session.

    `key` is the cookie's value. `lifetime` gives the seconds to keep given data.
    """

    def __init__(
        self,
        bucket: View[Any],
        key: str | None,
        serializer: Serializer,
        lifetime: Callable[[Data], float],
    ) -> None:
        check_codec(bucket._calls)
        self._ids = ids_in(key)  # those that the cookie must keep
        self._are_ids_checked = False
        self.key = self._ids[0] if self._ids else ""
        self.live = False  # whether this request has loaded or created the session
        self.bucket = bucket
        self._serializer = serializer
        self._lifetime = lifetime
        self._base: dict[str, Field] = {}  # the fields that the request's changes are relative to
        self._stored = Record()
        self._rotated_from: list[str] = []  # by this request

    @property
    def calls(self) -> CallContext:
        return self.bucket._calls  # the bucket is stored instead, because it can be pickled

    @property
    def cookie(self) -> str:
        """The value for the cookie, which is empty if no id is worth keeping."""
        return ".".join(self._ids)

    def run[R](self, flow: Flow[R]) -> R:
        """Run a flow with a blocking client."""
        result: R = self.calls.driver.run(flow)
        return result

    def load(self) -> Flow[Data]:
        """Return the session's data, which is empty if the id is unknown or no longer valid."""
        self.live, self._base = False, {}
        sessions: dict[str, Stored] = {}
        for index, key in enumerate(self._ids):
            stored = yield from self._read_verified(key)
            if stored.record.ended:  # which ends the older ids too
                self._ids = self._ids[:index]
                break
            if stored.live:
                sessions[key] = stored
        if not sessions:
            return {}
        self.key = next(iter(sessions))
        record = merge(stored.record for stored in sessions.values())
        try:
            data = self.deserialize(record.fields)
        except Exception as error:  # a serializer can raise anything
            log.warning("ignoring a session that cannot be deserialized: %s", type(error).__name__)
            self._ids = []
            return {}
        if len(sessions) > 1:
            with suppress(OperationError):  # the next load repeats it
                yield from self._combine(sessions, record)
        self.live, self._base, self._stored = True, record.fields, record
        return data

    def _read_verified(self, key: str) -> Flow[Stored]:
        """Read an id, and apply a logout of its earlier ids."""
        record, context, live = yield from read(self.calls, key)
        if live and record.unverified:
            checked = yield from self._verify(record)
            if checked != record and not checked.revoked:
                with suppress(OperationError):
                    yield from write(self.calls, key, checked, context)
            record = checked
        if record.ended and record.fields:  # erase what was written concurrently with the logout
            with suppress(OperationError):
                yield from self._end(key, record, context)
        return Stored(record, context, live and not record.ended)

    def _combine(self, sessions: dict[str, Stored], merged: Record) -> Flow[None]:
        """Rotate the cookie's older live ids into its newest one."""
        older = [key for key in sessions if key != self.key]
        record = self._updated(merged, {})
        record.unverified = frozenset([*older, *sorted(record.unverified)][:UNVERIFIED_MAX])
        yield from write(self.calls, self.key, record, sessions[self.key].context)
        for key in older:
            old, context, _ = sessions[key]
            yield from self._end(key, replace(old, successors=frozenset([self.key])), context)
            self._ids.remove(key)

    def drop_absent_ids(self) -> Flow[None]:
        """Remove the ids that no replica has from the cookie. This checks once per request."""
        if self._are_ids_checked:
            return
        self._are_ids_checked = True
        for key in self._unused_ids():
            stored = yield from read_everywhere(self.calls, key)
            if stored is None:
                return
            if not stored.live:
                self._ids.remove(key)

    def drop_all_ids(self) -> None:
        """Make the next `create` replace the whole cookie, as a login must."""
        self._ids = []

    def _unused_ids(self) -> list[str]:
        return [key for key in self._ids if not (self.live and key == self.key)]

    def create(self, data: Data, key: str | None = None) -> Flow[None]:
        """Store `data` under a new id. `key` must never come from a client.

        The cookie also keeps the ids that other replicas may have.
        """
        key = key or new_id()
        kept = [old for old in self._unused_ids() if old != key]
        self.live, self._base, self._rotated_from = False, {}, []
        changes = self._changes(data)
        self._stored = yield from write(self.calls, key, self._updated(Record(), changes), b"")
        self.key, self.live, self._base = key, True, changes
        self._ids = [key, *kept[1 - COOKIE_IDS_MAX :]]
        yield from self.drop_absent_ids()

    def save(self, data: Data) -> Flow[None]:
        """Store the fields that this request changed, and renew the expiry. Raises SessionEnded."""
        changes = self._changes(data)
        for key in self._rotated_from:
            if (yield from self._has_late_logout(key)):
                yield from self.revoke()
                raise SessionEnded
        for left in reversed(range(SAVE_ATTEMPTS)):
            record, context, live = yield from read(self.calls, self.key, known=self._stored)
            if not live:
                raise SessionEnded
            record = self._updated(record, changes)
            if record.revoked:  # the application set an expiry in the past
                yield from self._end(self.key, record, context)
                return
            if left == SAVE_ATTEMPTS - 1 and context:
                with suppress(EditRejected):
                    self._stored = yield from write_fields(
                        self.calls, self.key, record, changes, context
                    )
                    break
            with suppress(Overtaken):
                self._stored = yield from write(self.calls, self.key, record, context, left > 0)
                break
        if self._stored.ended:
            yield from self.load()
            raise SessionEnded
        self._base = self._base | changes
        yield from self.drop_absent_ids()

    def rotate(self, data: Data) -> Flow[None]:
        """Like `save`, but move the session to a new id and invalidate the old one."""
        changes, key = self._changes(data), new_id()
        old, context, live = yield from read(self.calls, self.key, known=self._stored)
        if not old.revoked and not old.late_logout:
            for successor in old.successors:  # a login form submitted twice
                live = live or (yield from read(self.calls, successor)).live
        if not live:
            raise SessionEnded
        source = self._stored if old.ended else old
        record = self._updated(source, changes)
        if len(record.unverified) < UNVERIFIED_MAX:
            record.unverified |= {self.key}
        # The new id is written first, so that a failure leaves the user logged in.
        yield from write(self.calls, key, record, b"")
        yield from self._end(self.key, replace(old, successors=old.successors | {key}), context)
        self._rotated_from.append(self.key)
        base, self.key, self._ids = self._base | changes, key, [key]
        yield from self.load()  # checks the old id for a concurrent logout
        if not self.live:
            raise SessionEnded
        self._base = base

    def revoke(self) -> Flow[None]:
        """Log out. An unknown id gets a marker too: it may exist across a network partition."""
        _, degraded = yield from with_degraded(self._revoke())
        if degraded:
            log.warning(
                "logged out without a quorum: the session stays valid on unreachable nodes until "
                "they receive its revocation"
            )

    def _revoke(self) -> Flow[None]:
        for key in dict.fromkeys([self.key, *self._ids] if self.key else []):
            yield from self.revoke_with_successors(key, self.live and key == self.key)
        self.key, self._ids, self.live, self._base = "", [], False, {}

    def revoke_with_successors(self, first: str, was_live: bool) -> Flow[None]:
        """Revoke an id and, if the caller has seen it live, the ids that it was rotated to."""
        pending = [first]
        while pending:
            key = pending.pop()
            known = self._stored if key == self.key else Record()
            record, context, _ = yield from read(self.calls, key, known=known)
            if record.ended and not was_live:
                # An id that was already invalid has no authority over its successors.
                if record.successors and not record.late_logout:
                    yield from self._end(key, replace(record, late_logout=True), context)
                break
            record = yield from self._end(key, replace(record, revoked=True), context)
            pending += record.successors

    def is_dirty(self, session: SessionDict) -> bool:
        """Whether the request has changed the session, including inside a mutable value."""
        return session.cleared or session.regenerated or bool(self._changes(session))

    def is_refresh_due(self, data: Data) -> bool:
        """Whether a sliding expiry lags far enough behind to be worth a write."""
        lifetime_ms = self._lifetime(data) * 1000
        lag_ms = self.calls.clock.wall_ms() + lifetime_ms - self._stored.expires_ms
        return abs(lag_ms) > min(lifetime_ms / 10, REFRESH_MS_MAX)

    def commit(self, session: SessionDict) -> Flow[Cookie]:
        """Store the outcome of a request."""
        if session.cleared:
            yield from self.revoke()
        login = {
            name: value
            for name, value in session.items()
            if name in LOGIN_FIELDS and value is not None and value is not False
        }
        changes = self._changes(login)
        is_login = session.regenerated or any(name in changes for name in login)
        if self.live:
            try:
                yield from self.rotate(session) if is_login else self.save(session)
            except SessionEnded:
                if USER_FIELD in changes and USER_FIELD not in login:
                    yield from self.revoke()  # a logout also applies to the session's new id
                return Cookie.KEEP  # the browser may have the cookie of a newer login by now
        elif session:
            if is_login:
                self.drop_all_ids()
            yield from self.create(session)
        else:
            return Cookie.DELETE if session.cleared else Cookie.KEEP
        if _has_data(self._stored) or self._unused_ids():
            return Cookie.SET
        stored = yield from read_everywhere(self.calls, self.key)  # another site may have a login
        return Cookie.SET if stored is None or _has_data(stored.record) else Cookie.DELETE

    def _end(self, key: str, record: Record, context: bytes) -> Flow[Record]:
        """Replace a session with a marker that holds none of its data."""
        lifetime_ms = max(record.lifetime_ms, round(self._lifetime({}) * 1000))
        marker = replace(
            record, fields={}, lifetime_ms=lifetime_ms, expires_ms=0, unverified=frozenset()
        )
        return (yield from write(self.calls, key, marker, context))

    def _verify(self, record: Record) -> Flow[Record]:
        """Check a session's earlier ids for a logout, and drop those that every replica clears."""
        for key in record.unverified:
            earlier = Record()
            try:
                earlier = (yield from read(self.calls, key, "all", all_sites=True)).record
                record = replace(record, unverified=record.unverified - {key})
            except QuorumUnavailable, QuorumTimeout:
                with suppress(QuorumUnavailable, QuorumTimeout):
                    earlier = (yield from read(self.calls, key)).record
            if earlier.revoked:
                return replace(record, revoked=True)
        return record

    def _has_late_logout(self, key: str) -> Flow[bool]:
        """Check an id that this request has rotated, in all sites if they respond."""
        with suppress(QuorumUnavailable, QuorumTimeout):
            return (yield from read(self.calls, key, all_sites=True)).record.late_logout
        return (yield from read(self.calls, key)).record.late_logout

    def _updated(self, record: Record, changes: Mapping[str, Field]) -> Record:
        """Apply changes to a record, drop its old removals, and renew its expiry."""
        now_ms = self.calls.clock.wall_ms()
        fields = without_old_removals(record.fields, now_ms)
        for name, field in changes.items():
            fields[name] = field._replace(version=max(now_ms, fields.get(name, field).version + 1))
        lifetime_ms = round(self._lifetime(self.deserialize(fields)) * 1000)
        if lifetime_ms <= 0:
            return Record(lifetime_ms=record.lifetime_ms, revoked=True)
        return Record(fields, lifetime_ms, now_ms + lifetime_ms, unverified=record.unverified)

    def _changes(self, data: Data) -> dict[str, Field]:
        """Return the fields that differ from those loaded, without versions."""
        changes, removed = {}, Field(0, b"")
        items = {str(name): {name: value} for name, value in data.items()}
        for name, item in items.items():
            old = self._base.get(name, removed)
            new = self._dump(item, old.legacy)
            # A value that is loaded and dumped again does not always give the same bytes.
            if new.data != old.data and new != self._dump(
                self.deserialize({name: old}), old.legacy
            ):
                changes[name] = new
        gone = [name for name, field in self._base.items() if field.data and name not in items]
        return changes | dict.fromkeys(gone, removed)

    def _dump(self, item: Data, legacy: bool) -> Field:
        if legacy:  # it may have a type that the framework cannot serialize
            with suppress(CodecError):
                return Field(0, PLAIN.encode("", item), True)
        data = self._serializer.dumps(item)
        return Field(0, data.encode() if isinstance(data, str) else data)

    def deserialize(self, fields: Mapping[str, Field]) -> Data:
        """Return the data in stored fields."""
        data: Data = {}
        for _, item, legacy in fields.values():
            if item:
                data |= PLAIN.decode("", item) if legacy else self._serializer.loads(item)
        return data
