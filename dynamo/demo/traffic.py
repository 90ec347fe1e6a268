"""Background load that records its writes so that they can be verified.

Writer threads store numbered visits to cities, and reader threads read visits and cities.
`TrafficLog` tracks each key's last acknowledged and last attempted visit. A stored visit must lie
between the two: a lower number is a lost write, and any other value was never written.

Keys are reused, so the demo can run for hours. Each key has one writer thread. Writers share a
client that never reads, because a stale read during a network partition would turn the next put
into a sibling.
"""

from __future__ import annotations

import random
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from itertools import batched
from types import TracebackType
from typing import Any, NamedTuple, Self

from dynamo.admin.progress import wait_until
from dynamo.client.api.blocking import Client
from dynamo.demo.records import City
from dynamo.embedded.ring import LocalRing

THREADS = 4  # of either kind
KEYS = 4_000  # fewer than a client remembers (client.memory), and a multiple of THREADS
CALLS_PER_S = 200  # of either kind
# Longer than the client's default, because the demo checks availability rather than latency.
TIMEOUT_S = 5.0
WINDOW_S = 2.0
SAMPLES_MAX = 4_000
BATCH = 500
VISITS, CITIES = "visits", "cities"


class Rate(NamedTuple):
    """Recent throughput and latency of one kind of call. Latencies are None when idle."""

    per_s: float
    p50_ms: float | None
    p99_ms: float | None


IDLE = Rate(0.0, None, None)


class Meter:
    """Counts calls and keeps their recent latencies."""

    def __init__(self) -> None:
        self.count = 0
        self.slowest_ms = 0.0  # since `forget_slowest`
        self._latest: deque[tuple[float, float]] = deque(maxlen=SAMPLES_MAX)
        self._lock = threading.Lock()

    def add(self, took_s: float) -> None:
        with self._lock:
            self.count += 1
            self.slowest_ms = max(self.slowest_ms, took_s * 1000)
            self._latest.append((time.monotonic(), took_s * 1000))

    def forget_slowest(self) -> None:
        self.slowest_ms = 0.0

    def rate(self) -> Rate:
        since = time.monotonic() - WINDOW_S
        with self._lock:
            took_ms = sorted(ms for at, ms in self._latest if at >= since)
        if not took_ms:
            return IDLE
        last = len(took_ms) - 1
        return Rate(len(took_ms) / WINDOW_S, took_ms[last // 2], took_ms[round(last * 0.99)])


class Counts(NamedTuple):
    """Totals since the load started."""

    writes: int = 0  # acknowledged
    reads: int = 0
    failed: int = 0  # calls that raised; a failed write may still have been applied
    stale: int = 0  # stale reads
    wrong: int = 0  # reads of a value that was never written; must be 0

    def since(self, earlier: Counts) -> Counts:
        return Counts(*(now - then for now, then in zip(self, earlier, strict=True)))


NOTHING = Counts()


class Verification(NamedTuple):
    """The result of reading back every written key."""

    keys: int
    lost: tuple[str, ...]  # keys that hold less than what was acknowledged

    @property
    def kept(self) -> int:
        return self.keys - len(self.lost)


class TrafficLog:
    """The last acknowledged and last attempted visit of each key, or -1 if there is none."""

    def __init__(self) -> None:
        self.acked = [-1] * KEYS
        self.tried = [-1] * KEYS

    def written(self) -> list[tuple[int, int]]:
        """(slot, last acknowledged visit) of all keys that have one."""
        return [(slot, visit) for slot, visit in enumerate(self.acked) if visit >= 0]

    def plausible(self, slot: int, visit: object, at_least: int) -> bool:
        """Whether a key may hold this visit, given what was acknowledged before the read."""
        if type(visit) is not int or visit % KEYS != slot:
            return False
        return at_least <= visit <= self.tried[slot]


class Traffic:
    """The background load. A context manager that starts paused and joins its threads on exit."""

    def __init__(self, ring: LocalRing, cities: Mapping[str, City]) -> None:
        self.writes, self.reads = Meter(), Meter()
        self.write_log = TrafficLog()
        self.error = ""  # the latest failure, in words
        self._cities = cities
        self._names = list(cities)
        # A random key prefix separates this run from earlier runs on the same --path.
        self._run = random.SystemRandom().randrange(16**4)
        self._writer = ring.client(timeout=TIMEOUT_S, slow_call=0, merge=latest)
        self._reader = ring.client(timeout=TIMEOUT_S, slow_call=0)
        self._going, self._over = threading.Event(), threading.Event()
        self._lock = threading.Lock()
        self._failed = self._stale = self._wrong = self._in_flight = 0
        self._threads = [
            threading.Thread(target=self._work, args=(number, call), daemon=True)
            for number in range(THREADS)
            for call in (self._write, self._read)
        ]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._over.set()
        self._going.set()  # wakes those that pause
        # Closing makes calls in flight raise ClientClosed instead of waiting for a dead node.
        self._writer.close()
        self._reader.close()
        for thread in self._threads:
            thread.join()

    @property
    def on(self) -> bool:
        return self._going.is_set()

    def switch(self, on: bool) -> None:
        """Resume or pause the load."""
        if on:
            self._going.set()
        else:
            self._going.clear()

    def stop(self) -> Counts:
        """Pause the load, wait for calls in flight, and return the totals."""
        self.switch(False)
        wait_until(lambda: not self._in_flight, 2 * TIMEOUT_S, 0.01)
        return self.counts()

    def counts(self) -> Counts:
        with self._lock:
            failed, stale, wrong = self._failed, self._stale, self._wrong
        return Counts(self.writes.count, self.reads.count, failed, stale, wrong)

    # --- one thread -----------------------------------------------------------------------------

    def _work(self, number: int, call: Callable[[int, random.Random], None]) -> None:
        rng = random.Random(number)
        visit = number  # and every THREADS-th from here: no two writers share a key
        period_s = THREADS / CALLS_PER_S
        due = time.monotonic()
        while True:
            self._going.wait()
            self._count(in_flight=1)
            if self._over.is_set():
                return
            try:
                if self.on:
                    call(visit, rng)
            except Exception as error:  # a call that fails is counted, whatever it was
                if not self._over.is_set():
                    self.error = str(error)
                    self._count(failed=1)
            self._count(in_flight=-1)
            visit += THREADS
            # Skip missed calls instead of sending them in a burst.
            due = max(due + period_s, time.monotonic())
            self._over.wait(due - time.monotonic())

    def _count(self, failed: int = 0, stale: int = 0, wrong: int = 0, in_flight: int = 0) -> None:
        with self._lock:
            self._in_flight += in_flight
            self._failed += failed
            self._stale += stale
            self._wrong += wrong

    def _key(self, slot: int) -> str:
        return f"visit:{self._run:04x}-{slot:04}"

    def _value(self, visit: int) -> dict[str, Any]:
        return {"visit": visit, "city": self._names[visit % len(self._names)]}

    def _write(self, visit: int, rng: random.Random) -> None:
        slot = visit % KEYS
        self.write_log.tried[slot] = visit
        began = time.monotonic()
        self._writer.bucket(VISITS).put(self._key(slot), self._value(visit))
        self.writes.add(time.monotonic() - began)
        self.write_log.acked[slot] = visit

    def _read(self, visit: int, rng: random.Random) -> None:
        slot = rng.randrange(KEYS)
        if self.write_log.tried[slot] < 0 or rng.random() < 0.5:
            self._read_city(rng.choice(self._names))
        else:
            self._read_visit(slot)

    def _read_visit(self, slot: int) -> None:
        acked = self.write_log.acked[slot]
        began = time.monotonic()
        value = self._reader.bucket(VISITS).get(self._key(slot), merge=latest)
        self.reads.add(time.monotonic() - began)
        if value is None:
            self._count(stale=acked >= 0)
        elif not self._known(slot, value, 0):
            self._count(wrong=1)
        elif value["visit"] < acked:
            self._count(stale=1)

    def _read_city(self, name: str) -> None:
        began = time.monotonic()
        value = self._reader.bucket(CITIES).get(name)
        self.reads.add(time.monotonic() - began)
        if value is None:
            self._count(stale=1)
        elif value != self._cities[name]:
            self._count(wrong=1)

    def _known(self, slot: int, value: Any, at_least: int) -> bool:
        """Whether this is a visit that was written to this key, at or after `at_least`."""
        visit: Any = value.get("visit") if isinstance(value, dict) else None
        return self.write_log.plausible(slot, visit, at_least) and value == self._value(visit)

    # --- verification ---------------------------------------------------------------------------

    def verify(self, kv: Client) -> Verification:
        """Read back every acknowledged visit from all replicas. Writes may continue meanwhile."""
        written = self.write_log.written()
        visits = kv.bucket(VISITS, merge=latest).with_options(write_back=False)
        lost = []
        for batch in batched(written, BATCH, strict=False):
            part = {self._key(slot): (slot, visit) for slot, visit in batch}
            values = visits.get_many(list(part), r="all").found
            for key, (slot, visit) in part.items():
                if not self._known(slot, values.get(key), visit):
                    lost.append(key)
        return Verification(len(written), tuple(lost))


def latest(siblings: list[Any]) -> Any:
    """Return the sibling with the highest visit number."""
    return max(siblings, key=lambda value: int(value["visit"]))
