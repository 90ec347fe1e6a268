"""The calls of a soak, and the check of every value that they read."""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from bench.soak.dataset import CACHE, SESSIONS, Sessions, key_of, value_of
from bench.soak.target import SoakClient
from dynamo.bench.engine.loops import ERROR, OK
from dynamo.bench.results.summary import Json

# Each kind's share of the calls. Logins are added, at the rate at which web sessions expire.
SHARES = {
    "session read": 0.45, "session touch": 0.10, "session write": 0.05,
    "cache read": 0.20, "cache write": 0.20,
}  # fmt: skip
LOGIN = "login"
CACHE_READ_TTLS = 1.25  # reads go back this far, so a fifth of them are of expired entries
EXPIRY_MARGIN_S = 1.0  # this close to its expiry, an entry may be present or absent
SESSION_MARGIN_S = 30.0  # web sessions that expire sooner are left alone
EXAMPLES_MAX = 30


class WrongValue(Exception):
    """A call returned something other than what the acknowledged writes imply."""


class CacheWrite(NamedTuple):
    """When the write of a cache entry was sent and acknowledged, on the monotonic clock."""

    sent: float
    acknowledged: float


class Failures:
    """Counts failed calls by kind and error, and keeps the first ones as examples."""

    def __init__(self) -> None:
        self.began = time.monotonic()
        self.counts: Counter[str] = Counter()
        self.examples: list[Json] = []

    def add(self, call: str, error: Exception) -> None:
        self.counts[f"{call}: {type(error).__name__}"] += 1
        if len(self.examples) < EXAMPLES_MAX:
            at_s = round(time.monotonic() - self.began, 1)
            self.examples.append({"at_s": at_s, "call": call, "error": repr(error)[:400]})


class Mix:
    """Web sessions, chosen uniformly, and cache entries that are written once and then expire."""

    def __init__(
        self, client: SoakClient, sessions: Sessions, rate: float, cache_size: int, ttl_s: float
    ) -> None:
        self._client, self._sessions = client, sessions
        self._cache_size, self._cache_ttl_s = cache_size, ttl_s
        self._rng = random.Random(2)
        self._calls: dict[str, Callable[[], Awaitable[None]]] = {
            "session read": lambda: self._use_session(self._read),
            "session touch": lambda: self._use_session(self._touch),
            "session write": lambda: self._use_session(self._write),
            "cache read": self._read_cache,
            "cache write": self._write_cache,
            LOGIN: self._log_in,
        }
        logins = min(0.5, sessions.keys / sessions.lifetime_s / rate)
        self._shares = {kind: share * (1 - logins) for kind, share in SHARES.items()}
        self._shares[LOGIN] = logins
        self.expiries_per_s = rate * (self._shares["cache write"] + logins)
        self._cache_reach = 1 + int(rate * self._shares["cache write"] * ttl_s * CACHE_READ_TTLS)
        self._next_session, self._next_entry = sessions.keys, 0
        self._versions: Counter[int] = Counter()
        self._unknown: set[int] = set()  # web sessions with a call that is running or has failed
        self._cache_writes: dict[int, CacheWrite] = {}
        self.failures = Failures()

    async def call(self, _: int) -> int:
        """Make one call, and return its outcome."""
        (kind,) = self._rng.choices(list(self._shares), list(self._shares.values()))
        try:
            await self._calls[kind]()
        except Exception as error:  # not even a bug in the client may end a long run
            self.failures.add(kind, error)
            return ERROR
        return OK

    async def _use_session(self, call: Callable[[int], Awaitable[None]]) -> None:
        first = self._sessions.expired_by(time.time() + SESSION_MARGIN_S)
        number = self._rng.randrange(min(first, self._next_session - 1), self._next_session)
        if number in self._unknown or number < first:
            await self._client.get(SESSIONS, key_of(number))
            return
        self._unknown.add(number)
        await call(number)
        self._unknown.remove(number)

    async def _read(self, number: int) -> None:
        value = await self._client.get(SESSIONS, key_of(number))
        if value != value_of(number, self._versions[number], self._sessions.size):
            raise WrongValue(f"{key_of(number)} {'is missing' if value is None else 'differs'}")

    async def _touch(self, number: int) -> None:
        if not await self._client.touch(SESSIONS, key_of(number), self._sessions.lifetime_s):
            raise WrongValue(f"{key_of(number)} is missing")

    async def _write(self, number: int) -> None:
        self._versions[number] += 1
        value = value_of(number, self._versions[number], self._sessions.size)
        await self._client.put(SESSIONS, key_of(number), value, self._sessions.lifetime_s)

    async def _log_in(self) -> None:
        number, self._next_session = self._next_session, self._next_session + 1
        self._unknown.add(number)
        await self._write(number)
        self._unknown.remove(number)

    async def _write_cache(self) -> None:
        number, self._next_entry = self._next_entry, self._next_entry + 1
        self._cache_writes.pop(number - self._cache_reach, None)
        value, sent = value_of(number, 0, self._cache_size), time.monotonic()
        await self._client.put(CACHE, key_of(number), value, self._cache_ttl_s)
        self._cache_writes[number] = CacheWrite(sent, time.monotonic())

    async def _read_cache(self) -> None:
        number = max(0, self._next_entry - 1 - self._rng.randrange(self._cache_reach))
        write, began = self._cache_writes.get(number), time.monotonic()
        value = await self._client.get(CACHE, key_of(number))
        if value is None:
            if write and time.monotonic() < write.sent + self._cache_ttl_s - EXPIRY_MARGIN_S:
                raise WrongValue(f"{key_of(number)} is missing before its expiry")
        elif value != value_of(number, 0, self._cache_size):
            raise WrongValue(f"{key_of(number)} differs")
        elif write and began > write.acknowledged + self._cache_ttl_s + EXPIRY_MARGIN_S:
            raise WrongValue(f"{key_of(number)} is present after its expiry")
