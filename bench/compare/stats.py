"""Significance tests for a few noisy, non-normal measurements.

The estimate is the median of the log ratios, with a 95% bootstrap interval. The p-value comes from
a permutation test on Wilcoxon's signed ranks, which tolerates outliers. A difference is `real` if p
is below `alpha` and the interval excludes 1.
"""

from __future__ import annotations

import math
import random
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from statistics import fmean, median
from typing import Any

ROUNDS = 4_000
ALPHA = 0.01
CONFIDENCE = 0.95
# With more pairs, permutations are sampled instead of enumerated.
EXACT_PAIRS_MAX = 12


def paired(
    a: Sequence[float], b: Sequence[float], alpha: float = ALPHA, seed: int = 0
) -> dict[str, Any]:
    """Compare B with A. A ratio above 1 means that B's values are higher."""
    if len(a) != len(b) or not a:
        raise ValueError(f"pairs need two samples of equal length, not {len(a)} and {len(b)}")
    if min(*a, *b) <= 0:
        raise ValueError("ratios need values above 0")
    logs = [math.log(y / x) for x, y in zip(a, b, strict=True)]
    rng = random.Random(seed)
    drawn = sorted(median(rng.choices(logs, k=len(logs))) for _ in range(ROUNDS))
    test = _result(median(logs), drawn, _sign_flips(logs, rng), 2 ** len(logs), alpha)
    return test | {"pairs": len(logs), "range": [round(math.exp(f(logs)), 4) for f in (min, max)]}


def unpaired(
    a: Sequence[float], b: Sequence[float], alpha: float = ALPHA, seed: int = 0
) -> dict[str, Any]:
    """Compare independent samples. Drift between them counts as a difference."""
    if not a or not b or min(*a, *b) <= 0:
        raise ValueError("both sides need values above 0")
    x, y = ([math.log(value) for value in side] for side in (a, b))
    rng = random.Random(seed)
    drawn = sorted(
        median(rng.choices(y, k=len(y))) - median(rng.choices(x, k=len(x))) for _ in range(ROUNDS)
    )
    pool = _signed_ranks([value - min(*x, *y) + 1 for value in (*x, *y)])
    observed = abs(fmean(pool[len(x) :]) - fmean(pool[: len(x)]))
    as_extreme = 0
    for _ in range(ROUNDS):
        rng.shuffle(pool)
        as_extreme += abs(fmean(pool[len(x) :]) - fmean(pool[: len(x)])) >= observed - 1e-12
    p = (as_extreme + 1) / (ROUNDS + 1)
    return _result(median(y) - median(x), drawn, p, math.comb(len(pool), len(x)), alpha)


def _result(
    estimate: float, bootstrap: Sequence[float], p: float, permutations: int, alpha: float
) -> dict[str, Any]:
    tail = int(len(bootstrap) * (1 - CONFIDENCE) / 2)
    low, high = bootstrap[tail], bootstrap[-1 - tail]
    return {
        "pairs": 0,
        "enough": 2 / permutations < alpha,  # otherwise no result can be significant
        "ratio": round(math.exp(estimate), 4),
        "low": round(math.exp(low), 4),
        "high": round(math.exp(high), 4),
        "p": round(p, 5),
        "real": bool(p < alpha and (low > 0 or high < 0)),
    }


def _signed_ranks(logs: Sequence[float]) -> list[float]:
    """Rank the magnitudes, averaging ties, and keep the signs."""
    sizes = sorted(abs(x) for x in logs)
    ranks = {s: (bisect_left(sizes, s) + bisect_right(sizes, s) + 1) / 2 for s in sizes}
    return [math.copysign(ranks[abs(x)], x) if x else 0.0 for x in logs]


def _sign_flips(values: Sequence[float], rng: random.Random) -> float:
    """Return the two-sided p-value of the signed ranks."""
    logs = _signed_ranks(values)
    observed = abs(math.fsum(logs)) - 1e-12
    count = len(logs)
    if count <= EXACT_PAIRS_MAX:
        hits = sum(
            abs(math.fsum(-x if mask >> i & 1 else x for i, x in enumerate(logs))) >= observed
            for mask in range(1 << count)
        )
        return hits / (1 << count)
    hits = sum(
        abs(math.fsum(x if rng.random() < 0.5 else -x for x in logs)) >= observed
        for _ in range(ROUNDS)
    )
    return (hits + 1) / (ROUNDS + 1)


def ratio_and_range(test: dict[str, Any]) -> str:
    """Format the median ratio, with the lowest and highest of the pairs if there are several."""
    span = (
        " ({:.2f}-{:.2f})".format(*test["range"]) if test["pairs"] > 1 and "range" in test else ""
    )
    return f"{test['ratio']:.2f}{span}"


def sentence(test: dict[str, Any], higher_is_better: bool, relevant: float) -> str:
    """Describe the result of a test."""
    change = test["ratio"] - 1
    span = f"{test['low'] - 1:+.1%} to {test['high'] - 1:+.1%}"
    if not test["enough"]:
        return f"{change:+.1%} ({span}): too few repeats to tell"
    if not test["real"]:
        return f"{change:+.1%} ({span}): within noise"
    better = (change > 0) == higher_is_better
    word = "better" if better else "worse"
    size = "" if abs(change) >= relevant else f", though by less than {relevant:.0%}"
    return f"{change:+.1%} ({span}): {word}{size}"
