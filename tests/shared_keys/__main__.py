"""`python -m tests.shared_keys`: compares the client with the model, on fresh or given seeds."""

import argparse
import random
import sys
import time
import traceback
from itertools import count

from tests.shared_keys.scenarios import BACKENDS, check

REPORT_EVERY = 500


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.shared_keys", description=__doc__)
    parser.add_argument("--backend", choices=BACKENDS, default="ring")
    parser.add_argument("--seed", type=int, help="the first seed; by default, a random one")
    parser.add_argument("--minutes", type=float, default=0, help="by default, it runs one seed")
    arguments = parser.parse_args()
    first = random.randrange(10**9) if arguments.seed is None else arguments.seed
    end, failed = time.monotonic() + 60 * arguments.minutes, []
    for seed in count(first):
        try:
            check(seed, arguments.backend)
        except Exception:
            failed.append(seed)
            traceback.print_exc()
        is_last = time.monotonic() >= end
        if is_last or (seed - first + 1) % REPORT_EVERY == 0:
            print(f"seeds {first} to {seed}: {len(failed)} failed {failed or ''}", flush=True)
        if is_last:
            break
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
