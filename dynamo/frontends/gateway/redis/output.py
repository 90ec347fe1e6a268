"""The replies that wait for room in a connection's socket."""

from __future__ import annotations

from collections import deque

CHUNK_BYTES = 128 << 10  # per write. A connection can always hold this much


class Output:
    """A queue of bytes in chunks, so that a large reply is freed while it is sent."""

    def __init__(self) -> None:
        self.size = 0
        self._chunks: deque[bytearray] = deque()

    def add(self, data: bytes) -> None:
        size = len(data)
        self.size += size
        if self._chunks and len(self._chunks[-1]) + size <= CHUNK_BYTES:
            self._chunks[-1] += data
        elif size <= CHUNK_BYTES:
            self._chunks.append(bytearray(data))
        else:
            view = memoryview(data)
            for start in range(0, size, CHUNK_BYTES):
                self._chunks.append(bytearray(view[start : start + CHUNK_BYTES]))

    def take(self) -> bytearray:
        """Remove and return the next chunk."""
        chunk = self._chunks.popleft()
        self.size -= len(chunk)
        return chunk
