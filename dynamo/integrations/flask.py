"""Server-side sessions for Flask."""

from __future__ import annotations

import os
import warnings
from typing import Any

from flask import Flask, Request, Response
from flask.sessions import (
    SecureCookieSession,
    SessionInterface,
    SessionMixin,
    session_json_serializer,
)

from dynamo.integrations.connections import Location, Store
from dynamo.integrations.sessions import BUCKET, Cookie, Serializer, SessionDict, WebSession

# Settings that a reader of Flask-Session's or Flask-Caching's manual would expect to apply.
IGNORED_SETTINGS = {
    "SESSION_KEY_PREFIX": "give each application its own bucket",
    "SESSION_SERIALIZATION_FORMAT": "set the interface's `serializer`",
    "SESSION_ID_LENGTH": "ids have 160 random bits",
    "SESSION_USE_SIGNER": "the cookie holds only a random id",
    "DYNAMO_URL": "pass it to DynamoSessionInterface",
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
        self._unchecked = dict(IGNORED_SETTINGS)  # until the first request
        if store is not None or "DYNAMO_URL" in os.environ:
            del self._unchecked["DYNAMO_URL"]

    def open_session(self, app: Flask, request: Request) -> DynamoSession:
        unchecked, self._unchecked = self._unchecked, {}
        for name, advice in unchecked.items():
            if app.config.get(name):
                warnings.warn(f"dynamo sessions ignore the setting {name}: {advice}", stacklevel=1)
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
