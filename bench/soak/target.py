"""What a soak needs from the store under test. Its last node is the one that is killed."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import NamedTuple, Protocol

from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.summary import Json

NODES = 3


class NodeState(NamedTuple):
    """What a node reports about itself."""

    rows: int  # including those that have expired
    is_current: bool  # it has caught up with the others
    tombstones: int = 0  # deleted and expired keys that it has yet to purge
    hints: int = 0


class Comparison(NamedTuple):
    """Whether the replicas are equal after a run."""

    is_equal: bool | None  # None if they could not be compared
    reason: str = ""  # unless they are equal
    rebuild_wait_s: float = 0.0  # how long the comparison waited for Merkle trees


class SoakClient(Protocol):
    """Reads and writes bytes. A call that fails raises an exception."""

    async def get(self, bucket: str, key: str) -> bytes | None: ...
    async def put(self, bucket: str, key: str, value: bytes, ttl_s: float) -> None: ...
    async def touch(self, bucket: str, key: str, ttl_s: float) -> bool: ...
    async def clear(self, bucket: str) -> int:
        """Delete all keys of a bucket, and return their number."""


class SoakTarget(Protocol):
    """A running store. Its methods block, except for `connect`."""

    about: str
    folders: list[Path]  # the data directory of each node
    pids: list[int]  # of the running nodes, and possibly of one that has exited

    def connect(self, timeout_s: float) -> AbstractAsyncContextManager[SoakClient]: ...
    def kill(self) -> None: ...
    def restart(self) -> None:
        """Start the killed node, and return when it serves."""

    def states(self) -> list[NodeState]:
        """Return the state of each node that responds."""

    def compare(self, progress: Progress) -> Comparison:
        """Wait until the replicas can be compared, and for a limited time until they are equal."""

    def diagnostics(self) -> Json:
        """Return details for the result file that help to explain a failure."""
