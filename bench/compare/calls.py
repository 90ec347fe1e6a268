"""The latency of single blocking calls, as a web worker makes them, for `compare --what calls`."""

from __future__ import annotations

import time
from collections.abc import Callable
from itertools import count, cycle

import dynamo
from dynamo.bench.results.hdr import Latencies
from dynamo.bench.workloads.values import CorruptValue

KEYS = 300
WARM_UP_SHARE = 0.1
# A client reads the keys that it has just written from their primary, which is not a typical get.
SETTLE_S = 2.1


class SingleCalls:
    """Times gets of stored keys, and puts of new keys."""

    def __init__(self, kv: dynamo.Client, size: int) -> None:
        self._kv, self._value = kv, b"v" * size
        self._stored, self._new = cycle(range(KEYS)), count(KEYS)
        kv.put_many({f"key-{number}": self._value for number in range(KEYS)})
        time.sleep(SETTLE_S)

    def measure(self, seconds: float) -> dict[str, float]:
        metrics = {}
        for name, call in (("get", self._get), ("put", self._put)):
            _durations(call, seconds / 2 * WARM_UP_SHARE)
            latencies = Latencies.of(_durations(call, seconds / 2)).percentiles()
            metrics |= {f"{name} {each}": latencies[each] for each in ("p50_ms", "p99_ms")}
        return metrics

    def _get(self) -> None:
        if (value := self._kv.get(key := f"key-{next(self._stored)}")) != self._value:
            raise CorruptValue(f"{key} holds {value!r:.60}")

    def _put(self) -> None:
        self._kv.put(f"key-{next(self._new)}", self._value)


def _durations(call: Callable[[], None], seconds: float) -> list[float]:
    durations, until = [], time.perf_counter() + seconds
    while (began := time.perf_counter()) < until:
        call()
        durations.append(time.perf_counter() - began)
    return durations
