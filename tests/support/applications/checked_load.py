"""A client process that writes, deletes and checks keys until SIGTERM, and then checks them all.

It prints a line for each acknowledged write, and fails if one is lost or a deleted key returns.
Writes are acknowledged by a quorum without fallback nodes, so every read must see them.
With the argument `strict`, it also fails if any request does.
"""

from __future__ import annotations

import random
import signal
import sys
import time
from contextlib import suppress
from itertools import count

import dynamo


def main() -> None:
    stop: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, frame: stop.append(number))
    rng = random.Random(1)
    expected: dict[str, int | None] = {}  # without the keys whose last write has an unknown outcome
    tolerated = () if "strict" in sys.argv else (dynamo.DynamoError,)
    with dynamo.connect(timeout=2 if tolerated else 5) as kv:
        for number in count():
            if stop:
                break
            time.sleep(0.02)
            with suppress(*tolerated):
                kv.put(f"k{number}", number, pw="quorum")
                expected[f"k{number}"] = number
                print("put", flush=True)
                key = rng.choice(list(expected))
                assert kv.get(key, pr="quorum") == expected[key], key
                if number % 3 == 0 and expected[key] is not None:
                    del expected[key]
                    kv.delete(key, pw="quorum")
                    expected[key] = None
                    print("delete", flush=True)
    with dynamo.connect(timeout=10) as kv:
        wrong = {key: value for key, value in expected.items() if kv.get(key, r="all") != value}
    assert not wrong, wrong
    print("verified", len(expected))


if __name__ == "__main__":
    main()
