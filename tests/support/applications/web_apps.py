"""One small application in Django, Flask and FastAPI, and real servers to run it.

The path lists the steps of a request, such as /set:user:ada/rotate. The response is the session.
The steps after /meanwhile run as a second request with the same cookie, before the first one ends.
"""

import http.client
import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from http.cookies import SimpleCookie
from pathlib import Path
from typing import Any, NamedTuple

from tests.support import ROOT

FRAMEWORKS = ("django", "flask", "fastapi")
UWSGI = Path(sys.executable).with_name("uwsgi")
urlpatterns: list[Any] = []


class Reply(NamedTuple):
    status: int
    session: Any
    cookie: str  # the Cookie header for the next request


def get(host: str, path: str, cookie: str = "") -> Reply:
    with closing(http.client.HTTPConnection(host, timeout=90)) as connection:
        connection.request("GET", path, headers={"Cookie": cookie})
        response = connection.getresponse()
        body = response.read()
    for morsel in SimpleCookie(response.getheader("Set-Cookie", "")).values():
        cookie = f"{morsel.key}={morsel.value}"
    return Reply(response.status, json.loads(body) if response.status == 200 else None, cookie)


def act(
    steps: str,
    session: Any,
    headers: Mapping[str, str],
    logout: Callable[[], None],
    rotate: Callable[[], None],
) -> dict[str, Any]:
    verbs: dict[str, Callable[..., Any]] = {
        "show": lambda: None,
        "set": session.__setitem__,
        "append": lambda name, item: session.setdefault(name, []).append(item),
        "pop": session.pop,
        "clear": session.clear,
        "logout": logout,
        "rotate": rotate,
    }
    own, _, concurrent = steps.partition("/meanwhile")
    for step in own.split("/"):
        verb, *arguments = step.split(":")
        verbs[verb](*arguments)
    if concurrent:
        assert get(headers["Host"], concurrent, headers["Cookie"]).status == 200
    return dict(session.items())


def django_app(decorate: Callable[[Any], Any] = lambda view: view, **more_settings: Any) -> Any:
    from django.conf import settings
    from django.core.wsgi import get_wsgi_application
    from django.http import JsonResponse
    from django.urls import path

    def view(request: Any, steps: str) -> Any:
        session = request.session
        return JsonResponse(act(steps, session, request.headers, session.flush, session.cycle_key))

    settings.configure(
        SECRET_KEY="test",
        ALLOWED_HOSTS=["127.0.0.1"],
        ROOT_URLCONF=__name__,
        MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
        SESSION_ENGINE="dynamo.integrations.django.sessions",
        SESSION_COOKIE_NAME="session",
        **more_settings,
    )
    urlpatterns.append(path("<path:steps>", decorate(view)))
    return get_wsgi_application()


def limited_app() -> Any:
    """The Django site, where all requests share one rate limit and also use the cache."""

    def limited(view: Any) -> Any:
        from django.core.cache import cache
        from django_ratelimit.decorators import ratelimit

        @ratelimit(key=lambda group, request: "everyone", rate="1000000/d")
        def with_cache(request: Any, steps: str) -> Any:
            cache.set("last path", steps)
            cache.get_or_set(steps, 1)
            cache.delete(steps)
            return view(request, steps)

        return with_cache

    options = {"always_available": True}
    backend = "dynamo.integrations.django.cache.DynamoCache"
    return django_app(
        limited,
        DYNAMO_SESSION_OPTIONS=options,
        CACHES={"default": {"BACKEND": backend, "OPTIONS": options}},
        LOGGING={
            "version": 1,
            "handlers": {"stderr": {"class": "logging.StreamHandler"}},
            "loggers": {"django.request": {"handlers": ["stderr"]}},
        },
    )


def flask_app(store: Any = None) -> Any:
    from flask import Flask, request, session

    from dynamo.integrations.flask import DynamoSessionInterface

    app = Flask(__name__)
    app.session_interface = DynamoSessionInterface(store)

    @app.get("/<path:steps>")
    def view(steps: str) -> Any:
        return act(steps, session, request.headers, session.clear, session.regenerate)

    return app


def fastapi_app(**options: Any) -> Any:
    from fastapi import FastAPI, Request

    from dynamo.integrations.asgi import SessionMiddleware

    app = FastAPI()
    app.add_middleware(SessionMiddleware, **options)

    @app.get("/{steps:path}")
    def view(steps: str, request: Request) -> Any:
        session = request.session
        return act(steps, session, request.headers, session.clear, session.regenerate)

    return app


@contextmanager
def serve(framework: str, url: str, uwsgi: bool = False, module: str = __name__) -> Iterator[str]:
    """Run the application with two worker processes, and yield its host:port."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        fd, factory = listener.fileno(), f"{module}:{framework}_app"
        host = f"127.0.0.1:{listener.getsockname()[1]}"
        if framework == "fastapi":
            command = f"uvicorn --fd {fd} --timeout-worker-healthcheck 60 --factory {factory}"
        else:
            command = f"gunicorn --bind fd://{fd} --threads 10 --preload {factory}()"
        argv = [sys.executable, "-m", *command.split(), "--log-level=warning"]
        if uwsgi:
            options = f"--http-socket fd://{fd} --master --die-on-term --module {factory}()"
            argv = [str(UWSGI), *options.split(), "--enable-threads", "--home", sys.prefix]
        server = subprocess.Popen(
            [*argv, "--workers=2"],
            cwd=ROOT,
            env=os.environ | {"DYNAMO_URL": url},
            pass_fds=[fd],
        )
    with server:
        try:
            yield host
        finally:
            server.terminate()
