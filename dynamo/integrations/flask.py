"""Server-side sessions for Flask."""

from __future__ import annotations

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


class DynamoSession(SecureCookieSession, SessionDict):
    """Flask's `session`, with the additional method `regenerate`."""

    stored: WebSession


class DynamoSessionInterface(SessionInterface):
    """Stores sessions in `store`: a bucket, a URL or a directory. The default is DYNAMO_URL.

    Assign an instance to `app.session_interface`.
    """

    serializer: Serializer = session_json_serializer

    def __init__(self, store: Store = None) -> None:
        self._location = Location(store, BUCKET)

    def open_session(self, app: Flask, request: Request) -> DynamoSession:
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
            response.set_cookie(name, stored.key, expires=expires, **attributes)

    def regenerate(self, session: DynamoSession) -> None:
        """Call `session.regenerate()`. Code written for Flask-Session uses this form."""
        session.regenerate()
