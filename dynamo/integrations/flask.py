"""Server-side sessions for Flask."""

from __future__ import annotations

import os
import warnings
from typing import Any
from weakref import WeakSet

from flask import Flask, Request, Response
from flask.sessions import (
    SecureCookieSession,
    SessionInterface,
    SessionMixin,
    session_json_serializer,
)

from dynamo.client.errors import ConfigurationError
from dynamo.integrations.connections import Location, Store
from dynamo.integrations.sessions import (
    BUCKET,
    Cookie,
    Serializer,
    SessionDict,
    WebSession,
    check_separation,
)
from dynamo.integrations.user_sessions import UserId, UserSession, list_sessions, revoke_sessions

# Settings that a reader of Flask-Session's manual would expect to apply.
IGNORED_SETTINGS = {
    "SESSION_KEY_PREFIX": "give each application its own bucket",
    "SESSION_SERIALIZATION_FORMAT": "set the interface's `serializer`",
    "SESSION_ID_LENGTH": "ids have 160 random bits",
    "SESSION_USE_SIGNER": "the cookie holds only a random id",
}


class DynamoSession(SecureCookieSession, SessionDict):
    """Flask's `session`, with the additional method `regenerate`."""

    stored: WebSession


class DynamoSessionInterface(SessionInterface):
    """Stores sessions in `store`: a bucket, a URL or a directory. The default is DYNAMO_URL.

    Assign an instance to `app.session_interface`. The keywords are client options.
    """

    serializer: Serializer = session_json_serializer

    def __init__(self, store: Store = None, **options: Any) -> None:
        self._location = Location(store, BUCKET, options)
        self._has_store = bool(store)
        self._environment_url = os.environ.get("DYNAMO_URL")
        self._checked_apps: WeakSet[Flask] = WeakSet()
        if not self._has_store and not self._location.is_bucket_named:
            check_separation(self._environment_url)

    def _check_settings(self, app: Flask) -> None:
        """Flask shows its settings to a session interface only with a request."""
        url = None if self._has_store else app.config.get("DYNAMO_URL")
        if url and not self._environment_url:
            raise ConfigurationError(
                "sessions would use the default ring, and not DYNAMO_URL in Flask's configuration",
                hint="Pass the URL to DynamoSessionInterface",
            )
        if not self._location.is_bucket_named:
            check_separation(url, app.config.get("SESSION_KEY_PREFIX"))
        self._checked_apps.add(app)
        for name, advice in IGNORED_SETTINGS.items():
            if app.config.get(name):
                warnings.warn(f"dynamo sessions ignore the setting {name}: {advice}", stacklevel=1)

    def open_session(self, app: Flask, request: Request) -> DynamoSession:
        if app not in self._checked_apps:
            self._check_settings(app)
        stored = WebSession(
            self._location.open(),
            request.cookies.get(self.get_cookie_name(app)),
            self.serializer,
            lambda _: app.permanent_session_lifetime.total_seconds(),
        )
        session = DynamoSession(stored.run(stored.load()))
        session.stored, session.new = stored, not stored.live
        return session

    def save_session(self, app: Flask, session: SessionMixin, response: Response) -> None:
        if not isinstance(session, DynamoSession):
            return  # this is the error response for a failed `open_session`
        if session.accessed:
            response.vary.add("Cookie")
        if session and app.config.get("SESSION_PERMANENT") and "_permanent" not in session:
            session.permanent = True
        stored = session.stored
        sliding = stored.live and self.should_set_cookie(app, session)
        refresh = sliding and stored.is_refresh_due(session)
        if session.modified or refresh or stored.is_dirty(session):
            cookie = stored.run(stored.commit(session))
        elif hasattr(app, "login_manager"):
            cookie = Cookie.KEEP  # Flask-Login may have changed the id during this request
        else:
            cookie = Cookie.SET if sliding else Cookie.KEEP
        if cookie is Cookie.KEEP:
            return
        response.vary.add("Cookie")
        name = self.get_cookie_name(app)
        attributes: dict[str, Any] = {
            "domain": self.get_cookie_domain(app),
            "path": self.get_cookie_path(app),
            "secure": self.get_cookie_secure(app),
            "httponly": self.get_cookie_httponly(app),
            "samesite": self.get_cookie_samesite(app),
            "partitioned": self.get_cookie_partitioned(app),
        }
        if cookie is Cookie.DELETE:
            response.delete_cookie(name, **attributes)
        else:
            expires = self.get_expiration_time(app, session)
            response.set_cookie(name, stored.cookie, expires=expires, **attributes)

    def regenerate(self, session: DynamoSession) -> None:
        """Call `session.regenerate()`. Code written for Flask-Session uses this form."""
        session.regenerate()

    def user_sessions(self, **fields: UserId) -> list[UserSession]:
        """Return the live sessions that have all of these fields, as in `user="ada"`.

        With Flask-Login, the field is `_user_id`. This scans the session bucket.
        """
        web = WebSession(self._location.open(), None, self.serializer, lambda _: 0)
        sessions: list[UserSession] = web.bucket._driver.run_batch(list_sessions(web, fields))
        return sessions

    def revoke_user_sessions(self, **fields: UserId) -> int:
        """Revoke the `user_sessions`, and return their number."""
        web = WebSession(self._location.open(), None, self.serializer, lambda _: 0)
        count: int = web.bucket._driver.run_batch(revoke_sessions(web, fields))
        return count
