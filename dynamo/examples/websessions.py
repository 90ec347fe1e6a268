"""Session middleware for any WSGI framework and any number of servers.

Browsers send requests in parallel, so several processes can change one session concurrently. A
store that writes back the whole session loses one of the changes: for example, a slow image request
can undo a logout. Here, each field has a version number, and siblings are merged field by field. A
change is lost only if two requests change the same field concurrently.

If the session cannot be read or saved, the request fails instead of silently losing a login.

This example demonstrates a merge function. For Django, Flask and ASGI, use `dynamo.integrations`,
which also revokes and rotates session ids, and loads the sessions stored here.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable
from copy import deepcopy
from http.cookies import SimpleCookie
from typing import Any
from wsgiref.util import setup_testing_defaults

import dynamo

Fields = dict[str, tuple[int, Any]]  # name -> (version, value); None marks a removed field
App = Callable[[dict[str, Any], Callable[..., Any]], Iterable[bytes]]


def merge_sessions(siblings: list[Fields]) -> Fields:
    """Merge siblings by keeping the highest version of each field."""
    fields: Fields = {}
    for sibling in siblings:
        for name, field in sibling.items():
            known = fields.get(name, field)
            fields[name] = max(known, field, key=lambda held: (held[0], repr(held[1])))
    return fields


class Sessions:
    """WSGI middleware that persists the dict `environ["session"]` between requests.

    A session expires `ttl` seconds after its last change, and can hold any value that dynamo can
    store. If you serve HTTPS, add "; Secure" to the cookie.
    """

    def __init__(self, app: App, kv: dynamo.Bucket[Any], ttl: float = 86_400) -> None:
        self._app = app
        self._sessions: dynamo.Bucket[Fields] = kv.bucket("sessions", merge=merge_sessions)
        self._ttl = ttl

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
        name = _cookie(environ.get("HTTP_COOKIE", ""))
        entry = self._sessions.read(name) if name else None
        if entry is None or not entry.exists:  # ignore unknown ids to prevent session fixation
            entry = self._sessions.read(secrets.token_urlsafe(24))
        stored = merge_sessions(entry.siblings)
        before = {name: value for name, (_, value) in stored.items() if value is not None}
        environ["session"] = session = deepcopy(before)

        begun: list[Any] = []
        written: list[bytes] = []

        def start(status: str, headers: list[tuple[str, str]], *more: Any) -> Any:
            begun[:] = status, headers, *more
            return written.append

        pages = self._app(environ, start)
        try:
            body = [*pages]  # generating the body may still change the session
        finally:
            getattr(pages, "close", lambda: None)()
        for name in before.keys() | session.keys():
            if before.get(name) != session.get(name):
                changes, _ = stored.get(name, (0, None))
                stored[name] = (changes + 1, session.get(name))
        if session != before:
            self._sessions.put(entry.key, stored, context=entry.context, ttl=self._ttl)
        status, headers, *more = begun
        if entry.exists or session:
            # An empty session gets no cookie, which could overwrite that of a concurrent login.
            value = f"session={entry.key!s}; Path=/; HttpOnly; SameSite=Lax"
            headers = [*headers, ("Set-Cookie", value)]
        start_response(status, headers, *more)
        return written + body


def _cookie(header: str) -> str:
    """Return the session cookie. `SimpleCookie` would fail on some unrelated cookies."""
    pairs = (part.strip().partition("=") for part in header.split(";"))
    return next((value for name, _, value in pairs if name == "session"), "")


def shop(environ: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
    """An application: /set/NAME/VALUE and /drop/NAME change the session, all pages show it."""
    session = environ["session"]
    verb, *words = environ["PATH_INFO"].strip("/").split("/")
    if verb == "set":
        session[words[0]] = words[1]
    elif verb == "drop":
        session.pop(words[0], None)
    environ.get("meanwhile", lambda: None)()  # simulates a concurrent request
    start_response("200 OK", [("Content-Type", "text/plain; charset=utf-8")])
    return [str(dict(sorted(session.items()))).encode()]


class Browser:
    """A minimal WSGI client that keeps cookies between requests."""

    def __init__(self) -> None:
        self._cookies = SimpleCookie()

    def get(self, server: App, path: str, meanwhile: Callable[[], Any] = lambda: None) -> str:
        """Request `path` and return the body, calling `meanwhile` during the request."""
        environ: dict[str, Any] = {"PATH_INFO": path, "meanwhile": meanwhile}
        environ["HTTP_COOKIE"] = self._cookies.output(attrs=[], header="", sep=";").strip()
        setup_testing_defaults(environ)

        def start(status: str, headers: list[tuple[str, str]]) -> None:
            self._cookies.load(dict(headers).get("Set-Cookie", ""))

        return b"".join(server(environ, start)).decode()


def main(ring: Any) -> None:
    """Log out while another page of the same session still loads."""
    with ring.client() as one, ring.client() as other:
        first, second = Sessions(shop, one), Sessions(shop, other)
        ada = Browser()
        print("Ada logs in:                     ", ada.get(first, "/set/user/ada"))
        print("Session on another server:       ", ada.get(second, "/"))

        def log_out() -> None:
            print("... and logs out before it loads:", ada.get(second, "/drop/user"))

        print("She selects the dark theme ...")
        ada.get(first, "/set/theme/dark", log_out)
        print("Both changes are kept:           ", ada.get(first, "/"))
        print("Another visitor:                 ", Browser().get(first, "/"))


if __name__ == "__main__":
    with dynamo.local(nodes=5) as ring:
        main(ring)
