"""The latency and node CPU time of single blocking calls, for `compare --what calls`."""

from __future__ import annotations

import time
from collections.abc import Callable
from itertools import count, cycle

import dynamo
from bench.common.machine import cpu_seconds
from dynamo.bench.results.hdr import Latencies
from dynamo.bench.workloads.values import CorruptValue

KEYS = 300
WARM_UP_SHARE = 0.1
# A client reads the keys that it has just written from their primary, which is not a typical get.
SETTLE_S = 2.1


class SingleCalls:
    """Times gets of stored keys, and puts of new keys."""

    def __init__(self, kv: dynamo.Client, size: int, node_pids: list[int]) -> None:
        self._kv, self._value, self._node_pids = kv, b"v" * size, node_pids
        self._stored, self._new = cycle(range(KEYS)), count(KEYS)
        kv.put_many({f"key-{number}": self._value for number in range(KEYS)})
        time.sleep(SETTLE_S)

    def measure(self, seconds: float) -> dict[str, float]:
        metrics = {}
        for name, call in (("get", self._get), ("put", self._put)):
            _durations(call, seconds / 2 * WARM_UP_SHARE)
            began_s = self._node_cpu_s()
            durations = _durations(call, seconds / 2)
            metrics[f"{name} cpu_us_nodes"] = (self._node_cpu_s() - began_s) / len(durations) * 1e6
            latencies = Latencies.of(durations).percentiles()
            metrics |= {f"{name} {each}": latencies[each] for each in ("p50_ms", "p99_ms")}
        return metrics

    def _node_cpu_s(self) -> float:
        return sum(map(cpu_seconds, self._node_pids))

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
