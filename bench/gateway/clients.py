"""Minimal clients for HTTP and the Redis protocol, with the method names of the native client.

They use asyncio streams alike, so that the load generator favours neither protocol.
"""

from __future__ import annotations

import asyncio
import base64
import json
import re

from bench.peers.servers import PeerFailed

BUCKET = "gateway"
_PATH = f"/v1/buckets/{BUCKET}"
_LENGTH = re.compile(rb"content-length: (\d+)")


class RespClient:
    """One connection. Concurrent calls are pipelined, with a write for each."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._turn = asyncio.Lock()  # it is fair, so callers read in the order of their requests

    async def get(self, key: str) -> bytes | None:
        return await self._call(b"GET", key.encode())

    async def put(self, key: str, value: bytes) -> None:
        await self._call(b"SET", key.encode(), value)

    async def increment(self, key: str) -> bytes | None:
        return await self._call(b"INCR", key.encode())

    async def _call(self, *words: bytes) -> bytes | None:
        arguments = b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)
        self._writer.write(b"*%d\r\n%b" % (len(words), arguments))
        async with self._turn:
            line = await self._reader.readuntil(b"\r\n")
            kind, text = line[:1], line[1:-2]
            if kind == b"-":
                raise PeerFailed(f"{words[0].decode()} failed: {text!r}")
            if kind != b"$":
                return text
            return None if text == b"-1" else (await self._reader.readexactly(int(text) + 2))[:-2]


class HttpClient:
    """One connection, for one call at a time."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    async def get(self, key: str) -> bytes | None:
        return await self._call("GET", f"keys/{key}")

    async def put(self, key: str, value: bytes) -> None:
        await self._call("PUT", f"keys/{key}", value)

    async def get_batch(self, keys: list[str]) -> list[bytes]:
        """Return the values of all siblings of the keys, in order."""
        request = json.dumps({"operations": [{"op": "get", "key": key} for key in keys]})
        response = await self._call("POST", "batch", request.encode(), "application/json")
        batch = json.loads(response or "")
        if batch["failed"]:
            raise PeerFailed(f"{batch['failed']} gets of a batch failed")
        entries = [result["entry"] for result in batch["results"]]
        return [base64.b64decode(each["b64"]) for entry in entries for each in entry["siblings"]]

    async def _call(
        self, method: str, path: str, body: bytes = b"", media: str = "application/octet-stream"
    ) -> bytes | None:
        head = f"{method} {_PATH}/{path} HTTP/1.1\r\nHost: localhost\r\n"
        if body:
            head += f"Content-Type: {media}\r\nContent-Length: {len(body)}\r\n"
        self._writer.write(b"%b\r\n%b" % (head.encode(), body))
        response = await self._reader.readuntil(b"\r\n\r\n")
        length = _LENGTH.search(response)
        body = await self._reader.readexactly(int(length[1])) if length else b""
        if response.startswith((b"HTTP/1.1 404", b"HTTP/1.1 409")):  # no value, or siblings
            return None
        if not response.startswith(b"HTTP/1.1 20"):
            raise PeerFailed(f"{method} failed: {response + body!r:.500}")
        return body
