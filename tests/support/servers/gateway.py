"""A gateway in a thread or a process, and an HTTP client for one of its buckets."""

import json
from base64 import urlsafe_b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import quote

import dynamo
from dynamo.frontends.asgi.serving import LOOPBACK, listen, serve_in_thread
from dynamo.frontends.gateway.app import Gateway
from tests.support.servers.http_client import Reply, fetch

NO_BODY: Any = object()


@contextmanager
def running(gateway: Gateway) -> Iterator[str]:
    with serve_in_thread(
        gateway.app, listen(LOOPBACK, 0), on_shutdown=gateway.worker.stopping.set
    ) as url:
        yield url


def gateway_for(url: str, tokens: Any = None, **options: Any) -> Gateway:
    """Unlike the command, this uses the URL's access key for requests that have none."""
    return Gateway(
        lambda key: dynamo.connect_async(url, key=key or None, timeout=10, **options), tokens
    )


def key_path(key: str | bytes) -> str:
    return "/keys/" + quote(key, safe="")


def base64url(name: str | bytes) -> str:
    return urlsafe_b64encode(name.encode() if isinstance(name, str) else name).decode().rstrip("=")


class Api:
    """Paths are relative to the bucket. Keywords are headers, as in `if_match=...`."""

    def __init__(self, url: str, bucket: str) -> None:
        self.url, self.root = url, f"/v1/buckets/{quote(bucket, safe='')}"

    def send(self, method: str, path: str, value: Any = NO_BODY, **named: str) -> Reply:
        """Send bytes unchanged, and any other value as JSON."""
        headers = {name.replace("_", "-"): text for name, text in named.items()}
        if value is not NO_BODY and not isinstance(value, bytes):
            headers.setdefault("content-type", "application/json")
            value = json.dumps(value).encode()
        body = None if value is NO_BODY else value
        return fetch(self.url, self.root + path, method, headers, body)

    def get(self, path: str, **headers: str) -> Reply:
        return self.send("GET", path, **headers)

    def put(self, path: str, value: Any, **headers: str) -> Reply:
        return self.send("PUT", path, value, **headers)

    def post(self, path: str, value: Any, **headers: str) -> Reply:
        return self.send("POST", path, value, **headers)

    def delete(self, path: str, **headers: str) -> Reply:
        return self.send("DELETE", path, **headers)

    def batch(self, *operations: dict[str, Any], below: str = "") -> list[dict[str, Any]]:
        reply = self.post(f"{below}/batch", {"operations": operations})
        assert reply.status == 200, reply.body
        return reply.json()["results"]

    def pages(self, path: str) -> list[list[dict[str, Any]]]:
        """Follow a listing to its end. `path` must have a query."""
        pages, after = [], ""
        while after is not None:
            page = self.get(f"{path}&after={after}").json()
            pages.append(page["entries"])
            after = page["next"]
        return pages


def cause(reply: Reply) -> tuple[int, str]:
    """Return the status and cause of an error after which nothing was done."""
    body = reply.json()
    assert body["message"]
    assert body["maybe_applied"] is False
    return reply.status, body["error"]
