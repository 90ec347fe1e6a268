"""Measures the repeats of `rebuild`, with the dynamo package that is on the path."""

from __future__ import annotations

import json
import random
import runpy
import sys
import time
from pathlib import Path
from typing import Any

import dynamo

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "compare" / "side.py"))["use_this_harness"]()

from bench.common import bulk
from bench.common.monitor import QUERY_TIMEOUT_S
from dynamo.admin.transport import AdminTransport
from dynamo.bench.target import PRODUCTION

NODE, TIMEOUT_S = "n3", 30.0
ROUND_S = 0.5  # of gets between two queries of the progress
WARM_UP_GETS = 5


class Trial:
    """Gets through one node of a filled ring, which is killed repeatedly."""

    def __init__(self, ring: Any, given: dict[str, Any]) -> None:
        self._ring, self._given, self._rng = ring, given, random.Random(1)

    def measure(self) -> dict[str, Any]:
        seconds = self._given["seconds"]
        with self._connect() as kv:
            result = {"usual": self._gets(kv, seconds), "rebuilding": [], "rows": 0, "seconds": 0.0}
        while result["seconds"] < seconds:
            self._ring.kill(NODE)
            bulk.launch(self._ring, NODE)
            self._ring._process(NODE).await_serving()
            with self._connect() as kv:
                rounds = self._rounds(kv, seconds - result["seconds"])
            if not rounds:
                sys.exit("the rebuild ended too soon to measure: use more --keys")
            for times, rows, took_s in rounds:
                result["rebuilding"] += times
                result["rows"] += rows
                result["seconds"] += took_s
        bulk.await_trees(self._ring)
        return result

    def _rounds(self, kv: Any, seconds: float) -> list[tuple[list[float], int, float]]:
        """Return the latencies, rebuilt rows and length of each round that ends in the rebuild."""
        rounds, before, began = [], self._status(), time.monotonic()
        while seconds > 0:
            times = self._gets(kv, ROUND_S)
            after, ended = self._status(), time.monotonic()
            if not after["counting"]:
                break
            rounds.append((times, after["keys"] - before["keys"], ended - began))
            seconds -= ended - began
            before, began = after, ended
        return rounds

    def _connect(self) -> Any:
        kv = dynamo.connect(self._ring.url, key="", timeout=TIMEOUT_S, via=NODE)
        for number in range(WARM_UP_GETS):
            kv.get(bulk.key_of(number))
        return kv

    def _gets(self, kv: Any, seconds: float) -> list[float]:
        times, until = [], time.monotonic() + seconds
        while time.monotonic() < until:
            time.sleep(self._rng.uniform(0.5, 1.5) / self._given["rate"])
            key, began = bulk.key_of(self._rng.randrange(self._given["keys"])), time.monotonic()
            if kv.get(key) is None:
                sys.exit(f"{key} is missing")
            times.append(time.monotonic() - began)
        return times

    def _status(self) -> dict[str, Any]:
        address = self._ring._process(NODE).client
        return AdminTransport().status({NODE: address}, "status", QUERY_TIMEOUT_S)[NODE]


def main(given: dict[str, Any]) -> None:
    with dynamo.local(3, durability="fsync", auth=False, **PRODUCTION) as ring:
        bulk.fill(ring, given["keys"], given["size"], lambda text, share: None)
        bulk.start_all(ring)
        bulk.await_trees(ring)
        trial = Trial(ring, given)
        print(json.dumps({"module": dynamo.__file__}), flush=True)
        for _ in sys.stdin:
            print(json.dumps(trial.measure()), flush=True)


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
