"""Server-side sessions for Starlette, FastAPI and other ASGI frameworks that run on asyncio."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any, Literal, Self, overload

from dynamo.client.api.aio import AsyncBucket
from dynamo.client.calls.batch import Flow
from dynamo.client.calls.view import View
from dynamo.client.errors import ConfigurationError
from dynamo.client.options import Seconds, seconds_ms
from dynamo.integrations.connections import Location, Store, bucket_name, web_view
from dynamo.integrations.sessions import BUCKET, Cookie, SessionDict, WebSession, check_separation
from dynamo.integrations.threads import in_thread
from dynamo.integrations.user_sessions import (
    BulkFlow,
    UserId,
    UserSession,
    list_sessions,
    revoke_sessions,
)

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[Scope, Receive, Send], Awaitable[None]]
Headers = list[tuple[bytes, bytes]]

MAX_AGE = 14 * 86_400


class Session(SessionDict):
    """`request.session`: a dict of JSON values, with the additional method `regenerate`.

    The calls that mark it as modified are the same as in Starlette.
    """

    accessed = False
    modified = False

    def mark_accessed(self) -> None:
        """Add `Vary: Cookie` to the response. Starlette calls this from `request.session`."""
        self.accessed = True

    def mark_modified(self) -> None:
        """Save the session and renew its expiry, even if no field has changed."""
        self.accessed = self.modified = True

    def __setitem__(self, key: str, value: Any) -> None:
        self.mark_modified()
        super().__setitem__(key, value)

    def __delitem__(self, key: str) -> None:
        self.mark_modified()
        super().__delitem__(key)

    def __ior__(self, other: Any) -> Self:  # type: ignore[override,misc]
        self.update(other)
        return self

    def update(self, /, *others: Any, **fields: Any) -> None:
        self.mark_modified()
        super().update(*others, **fields)

    def setdefault(self, key: str, default: Any = None) -> Any:
        if key not in self:
            self[key] = default
        return self[key]

    def pop(self, key: str, *default: Any) -> Any:
        if key in self:
            self.mark_modified()
        return super().pop(key, *default)

    def popitem(self) -> tuple[str, Any]:
        item = super().popitem()
        self.mark_modified()
        return item

    def clear(self) -> None:
        self.mark_modified()
        super().clear()


class SessionStore:
    """The sessions of a `SessionMiddleware` that has the same `store` and client options."""

    def __init__(self, store: Store | AsyncBucket[Any] = None, **options: Any) -> None:
        self._store: Location | AsyncBucket[Any]
        if isinstance(store, AsyncBucket):
            name = options.pop("bucket", None) or bucket_name(store.name, BUCKET)
            self._store = web_view(store, name, options)
        else:
            self._store = Location(store, BUCKET, options)
            if not store and not self._store.is_bucket_named:
                check_separation(os.environ.get("DYNAMO_URL"))

    async def _open(self) -> View[Any]:
        return await self._store.open_async() if isinstance(self._store, Location) else self._store

    async def user_sessions(self, **fields: UserId) -> list[UserSession]:
        """Scan the bucket for the live sessions that have these fields, as in `user="ada"`."""
        web = WebSession(await self._open(), None, json, lambda _: 0)
        return await _run_bulk(web.bucket, list_sessions(web, fields))

    async def revoke_user_sessions(self, **fields: UserId) -> int:
        """Revoke the `user_sessions`, and return their number."""
        web = WebSession(await self._open(), None, json, lambda _: 0)
        return await _run_bulk(web.bucket, revoke_sessions(web, fields))


class SessionMiddleware:
    """Provides `request.session`, stored in `store`: a bucket, a URL or a directory.

    `store` defaults to DYNAMO_URL. The named options are those of Starlette's SessionMiddleware,
    and any others are client options.
    """

    # mypy accepts the class in `add_middleware` only if `app` cannot clash with an option.
    @overload
    def __init__(
        self,
        app: App,
        /,
        store: Store | AsyncBucket[Any] = None,
        *,
        session_cookie: str = "session",
        max_age: Seconds | None = MAX_AGE,
        path: str = "/",
        same_site: Literal["lax", "strict", "none"] = "lax",
        https_only: bool = False,
        domain: str | None = None,
        partitioned: bool = False,
        **options: Any,
    ) -> None: ...
    @overload
    def __init__(self, *, app: App, **options: Any) -> None: ...
    def __init__(  # type: ignore[misc]
        self,
        app: App,
        store: Store | AsyncBucket[Any] = None,
        *,
        session_cookie: str = "session",
        max_age: Seconds | None = MAX_AGE,
        path: str = "/",
        same_site: Literal["lax", "strict", "none"] = "lax",
        https_only: bool = False,
        domain: str | None = None,
        partitioned: bool = False,
        **options: Any,
    ) -> None:
        if same_site.lower() not in ("lax", "strict", "none"):
            raise ConfigurationError(f"same_site must be lax, strict or none, not {same_site!r}")
        for text in session_cookie, path, *([domain] if domain else []):
            if not re.fullmatch(r"[!#-:>-~]+", text):
                raise ConfigurationError(f"{text!r} is not a valid cookie name, path or domain")
        self.app = app
        self._store = SessionStore(store, **options)
        self._name = session_cookie
        self._lifetime = MAX_AGE if max_age is None else -(-seconds_ms("max_age", max_age) // 1000)
        self._expiry = "" if max_age is None else f"; Max-Age={self._lifetime}"
        self._attributes = (
            f"; path={path}; httponly; samesite={same_site}"
            + ("; secure" if https_only else "")
            + (f"; domain={domain}" if domain else "")
            + ("; partitioned" if partitioned else "")
        )

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] not in ("http", "websocket"):
            await self.app(scope, receive, send)
            return
        bucket = await self._store._open()
        key = _cookie(scope["headers"], self._name)
        stored = WebSession(bucket, key, json, lambda _: self._lifetime)
        data = await _run(bucket, stored.load()) if stored.key else {}
        scope["session"] = session = Session(data)

        async def send_with_cookie(message: Message) -> None:
            if message["type"] == "http.response.start":
                if scope.get("session") is not session:  # the application replaced the dict
                    dict.clear(session)
                    session.update(scope.get("session") or {})
                    session.cleared |= not session
                headers = list(message.get("headers", ()))
                await self._save(bucket, stored, session, headers)
                message = {**message, "headers": headers}
            await send(message)

        await self.app(scope, receive, send_with_cookie)

    async def _save(
        self, bucket: View[Any], stored: WebSession, session: Session, headers: Headers
    ) -> None:
        cookie = Cookie.KEEP
        if session.modified or stored.is_dirty(session):
            cookie = await _run(bucket, stored.commit(session))
        if cookie is not Cookie.KEEP:
            value = stored.cookie + self._expiry if cookie is Cookie.SET else "; Max-Age=0"
            headers.append((b"set-cookie", f"{self._name}={value}{self._attributes}".encode()))
        # Not every framework reports access, so any response for a live session may be personal.
        if session.accessed or stored.live or cookie is not Cookie.KEEP:
            _vary_on_cookie(headers)


async def _run[R](bucket: View[Any], flow: Flow[R]) -> R:
    if isinstance(bucket, AsyncBucket):
        return await bucket._driver.run(flow)
    result: R = await in_thread(bucket._driver.run, flow)
    return result


async def _run_bulk[R](bucket: View[Any], flow: BulkFlow[R]) -> R:
    if isinstance(bucket, AsyncBucket):
        return await bucket._driver.run_batch(flow)
    result: R = await in_thread(bucket._driver.run_batch, flow)
    return result


def _cookie(headers: Headers, name: str) -> str | None:
    """Find a cookie. `SimpleCookie` would stop at the first malformed one."""
    text = b";".join(value for header, value in headers if header == b"cookie").decode("latin-1")
    pairs = (pair.strip().partition("=") for pair in text.split(";"))
    return next((value for key, _, value in pairs if key == name), None)


def _vary_on_cookie(headers: Headers) -> None:
    values = [value for name, value in headers if name.lower() == b"vary"]
    if not {b"cookie", b"*"} & {part.strip() for part in b",".join(values).lower().split(b",")}:
        headers[:] = [(name, value) for name, value in headers if name.lower() != b"vary"]
        headers.append((b"vary", b", ".join([*values, b"Cookie"])))
