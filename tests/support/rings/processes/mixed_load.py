"""A thread that makes calls of every kind, and checks each read against the acknowledged writes.

Writes and reads need a quorum without fallback nodes, so every read must see every such write. A
key whose last write has failed may have either value, and is no longer checked.
"""

from __future__ import annotations

import random
import threading
from typing import NamedTuple

import dynamo

SMALL_BYTES, LARGE_BYTES = 400, 100_000
LARGE_KEYS = 8  # they are overwritten, so that the data stays small
PAUSE_S = 0.05  # between rounds

READS = ("get", "scan")
DELETES = ("delete",)
PUTS = ("put_small", "put_large", "put_expiring", "put_with_long_ttl", "increment", "add_to_set")
CALLS = (*PUTS, *READS, *DELETES)


class Failure(NamedTuple):
    """A call that raised an error."""

    call: str
    error: dynamo.DynamoError


class MixedLoad:
    """Makes each of `CALLS` once per round, from `start` until `stop`."""

    def __init__(self, kv: dynamo.Client) -> None:
        self.rounds = 0
        self._failures: list[Failure] = []
        self._crash: BaseException | None = None
        self._kv, self._rng = kv, random.Random(1)
        self._expected: dict[str, bytes | None] = {}  # None for a deleted key
        self._increments_sent = self._increments_acknowledged = 0
        self._large_keys: dict[int, str] = {}
        self._members: set[int] = set()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        self._thread.join()

    def check(self) -> None:
        """Fail if a read has returned a wrong result."""
        if self._crash is not None:
            raise self._crash

    def take_failures(self) -> list[Failure]:
        failures, self._failures = self._failures, []
        return failures

    def verify(self, kv: dynamo.Client) -> None:
        """Read everything that was acknowledged. The load must have been stopped."""
        self.check()
        assert [key for key, value in self._expected.items() if kv.get(key, r="all") != value] == []
        count = kv.get("counter", r="all")
        assert self._increments_acknowledged <= count <= self._increments_sent
        assert self._members <= kv.get("set", r="all")

    def _run(self) -> None:
        try:
            while not self._stopping.wait(PAUSE_S):
                for call in CALLS:
                    self._attempt(call)
                self.rounds += 1
        except BaseException as error:
            self._crash = error

    def _attempt(self, call: str) -> None:
        try:
            getattr(self, f"_{call}")()
        except dynamo.DynamoError as error:
            self._failures.append(Failure(call, error))

    # --- calls ------------------------------------------------------------------------------------

    def _put(self, key: str, size: int, ttl: float | None = None) -> None:
        value = self._rng.randbytes(size)
        self._expected.pop(key, None)
        self._kv.put(key, value, pw="quorum", ttl=ttl)
        self._expected[key] = value

    def _put_small(self) -> None:
        self._put(f"small:{self.rounds}", SMALL_BYTES)

    def _put_large(self) -> None:
        """Overwrite a key, unless its last put has failed and could still become a sibling."""
        slot = self.rounds % LARGE_KEYS
        if self._large_keys.get(slot) not in self._expected:
            self._large_keys[slot] = f"large:{self.rounds}"
        self._put(self._large_keys[slot], LARGE_BYTES)

    def _put_with_long_ttl(self) -> None:
        self._put(f"session:{self.rounds}", SMALL_BYTES, ttl=3_600)

    def _put_expiring(self) -> None:
        """Give the nodes background writes to do, in every shortage that follows."""
        self._kv.put(f"cached:{self.rounds}", bytes(50), ttl=1 + self.rounds % 20)

    def _increment(self) -> None:
        self._increments_sent += 1
        self._kv.counter("counter").increment()
        self._increments_acknowledged += 1

    def _add_to_set(self) -> None:
        self._kv.set("set").add(self.rounds)
        self._members.add(self.rounds)

    def _get(self) -> None:
        for key in self._rng.sample(list(self._expected), min(3, len(self._expected))):
            assert self._kv.get(key, pr="quorum") == self._expected[key], key

    def _scan(self) -> None:
        listed = {entry.key: entry.value for entry in self._kv.scan("small:")}
        for key, value in self._expected.items():
            assert not key.startswith("small:") or listed.get(key) == value, key

    def _delete(self) -> None:
        """Delete a stored key, but leave half of them, so that there is always some to check."""
        keys = [key for key in self._expected if key.startswith("small:")]
        stored = [key for key in keys if self._expected[key] is not None]
        key = self._rng.choice(stored) if 2 * len(stored) > len(keys) else "absent"
        self._expected.pop(key, None)
        self._kv.delete(key, pw="quorum")
        self._expected[key] = None
