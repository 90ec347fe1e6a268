"""A Django session engine: SESSION_ENGINE = "dynamo.integrations.django.sessions".

Django's middleware calls `is_empty`, then `save`, and sends `session_key` as the cookie. Only
that sequence makes `session_key` the whole cookie, which may list ids that this site lacks.
"""

from __future__ import annotations

from django.apps import apps
from django.conf import settings
from django.contrib.sessions.backends.base import CreateError, SessionBase, UpdateError

from dynamo.integrations.connections import Location, joined
from dynamo.integrations.django import checks
from dynamo.integrations.django.async_methods import threaded
from dynamo.integrations.sessions import BUCKET, Data, SessionEnded, WebSession, ids_in, is_id
from dynamo.integrations.user_sessions import UserId, UserSession, list_sessions, revoke_sessions

USER_FIELD = "_auth_user_id"  # `django.contrib.auth.SESSION_KEY`

# A production server runs no system checks, but its session middleware imports this at startup.
if apps.ready and not settings.SESSION_ENGINE.startswith("django.contrib."):
    checks.require_session_bucket()


class SessionStore(checks.CheckedStore, SessionBase):
    """Stores sessions at DYNAMO_URL, in the bucket DYNAMO_SESSION_BUCKET.

    DYNAMO_SESSION_OPTIONS holds client options.
    """

    _session_key: str | None

    def __init__(self, session_key: str | None = None) -> None:
        super().__init__(next(iter(ids_in(session_key)), session_key))
        self._received = session_key
        self._is_responding = False
        self._is_missing = False  # the last load found no session, and none was created since
        self._opened: WebSession | None = None
        self._cleared = False

    def _open(self, key: str | None) -> WebSession:
        checks.require_session_bucket()
        bucket = getattr(settings, "DYNAMO_SESSION_BUCKET", BUCKET)
        options = {"bucket": bucket, **getattr(settings, "DYNAMO_SESSION_OPTIONS", {})}
        location = Location(joined(getattr(settings, "DYNAMO_URL", None)), BUCKET, options)
        return WebSession(location.open(), key, self.serializer(), self._lifetime)

    def _current(self) -> WebSession:
        key, opened = self.session_key, self._opened
        if opened is None or key not in (None, opened.key, opened.cookie):
            opened = self._opened = self._open(
                self._received if key in ids_in(self._received) else key
            )
        return opened

    def _lifetime(self, data: Data) -> float:
        return float(self.get_expiry_age(expiry=data.get("_session_expiry")))

    def load(self) -> Data:
        stored = self._current()
        data = stored.run(stored.load())
        self._is_missing = not stored.live
        if not stored.live:
            stored.run(stored.drop_absent_ids())
        self._session_key = stored.key if stored.live else None
        return data

    def is_empty(self) -> bool:
        """Whether the cookie can be deleted, which it cannot while another site may know its id."""
        self._is_responding = self.modified or settings.SESSION_SAVE_EVERY_REQUEST
        return bool(super().is_empty()) and not (self._opened and self._opened.cookie)

    def __bool__(self) -> bool:
        # Since Django 6.1, the base class calls `is_empty`, which would affect the next `save`.
        return not (hasattr(SessionBase, "__bool__") and super().is_empty())

    def exists(self, session_key: str | None) -> bool:
        stored = self._open(session_key)
        stored.run(stored.load())
        return stored.live

    def create(self) -> None:
        self._create(None)
        self.modified = True

    def _create(self, key: str | None) -> None:
        stored = self._current()
        stored.run(stored.create(self._get_session(no_load=True), key))
        self._session_key, self._cleared, self._is_missing = stored.key, False, False

    def save(self, must_create: bool = False) -> None:
        data = self._get_session(no_load=must_create)  # loading discards an unknown id
        stored = self._current()
        if self._cleared and not must_create:
            self.cycle_key()
        elif self.session_key is None or (self._is_missing and not must_create):
            if data or not (self._is_responding and stored.cookie):
                self.create()
        elif must_create:
            if not is_id(self.session_key) or self.exists(self.session_key):
                raise CreateError
            self._create(self.session_key)
        else:
            try:
                stored.run(stored.save(data))
            except SessionEnded:
                raise UpdateError from None
        if self._is_responding and stored.cookie:
            self._session_key = stored.cookie

    def delete(self, session_key: str | None = None) -> None:
        is_own = session_key in (None, self.session_key)
        stored = self._current() if is_own else self._open(session_key)
        stored.run(stored.revoke())

    def clear(self) -> None:
        """Remove all fields. The next `save` revokes the id and issues a new one."""
        super().clear()
        self._cleared = True

    def cycle_key(self) -> None:
        """Move the session to a new id. After a concurrent logout, the new session is empty."""
        data, stored = self._get_session(), self._current()
        if self._cleared:
            self.delete()
        elif stored.live:
            try:
                stored.run(stored.rotate(data))
            except SessionEnded:
                data.clear()
            else:
                self._session_key, self.modified = stored.key, True
                return
        stored.drop_all_ids()
        self.create()

    aload = threaded(load)
    aexists = threaded(exists)
    acreate = threaded(create)
    asave = threaded(save)
    adelete = threaded(delete)
    acycle_key = threaded(cycle_key)

    @classmethod
    def user_sessions(cls, user_id: UserId, /, **fields: UserId) -> list[UserSession]:
        """Return the live sessions of the user with this primary key, by scanning the bucket.

        `fields` are further values that a session must have, as in `tenant="acme"`.
        """
        web = cls()._open(None)
        flow = list_sessions(web, {USER_FIELD: user_id, **fields})
        sessions: list[UserSession] = web.bucket._driver.run_batch(flow)
        return sessions

    @classmethod
    def revoke_user_sessions(cls, user_id: UserId, /, **fields: UserId) -> int:
        """Revoke the `user_sessions`, and return their number."""
        web = cls()._open(None)
        flow = revoke_sessions(web, {USER_FIELD: user_id, **fields})
        count: int = web.bucket._driver.run_batch(flow)
        return count

    @classmethod
    def clear_expired(cls) -> None:
        """Do nothing, because the nodes purge expired sessions."""
