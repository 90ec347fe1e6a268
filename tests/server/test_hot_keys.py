"""Sampled request rates."""

import random

import pytest

from dynamo.core.base import messages as m
from dynamo.core.cluster.ring import full_key
from dynamo.server.monitoring.hot_keys import KEYS_MAX, WINDOW_MS, HotKeys

pytestmark = pytest.mark.thorough

HOT = full_key(b"shop", b"hot")


def get(key, flags=0):
    return m.Get(1, 1000, key, 0, 0, 0, 0, flags)


@pytest.mark.parametrize("frame", [1, 16, 1000])
def test_a_periodic_hot_key_is_found_among_many_cold_ones(frame):
    keys = HotKeys(random.Random(1), 0)
    requests = [get(HOT if i % 16 == 5 else full_key(b"b", b"%d" % i)) for i in range(64_000)]
    for at in range(0, len(requests), frame):
        keys.sample(requests[at : at + frame], 0)
    first = next(iter(keys.report(b"", 10_000)["rates"].items()))
    assert first == (HOT.hex(), pytest.approx(400, rel=0.2))
    assert len(keys._current) <= KEYS_MAX
    assert HOT.hex() not in keys.report(full_key(b"b", b""), 10_000)["rates"]


def test_counts_expire_after_two_windows():
    keys = HotKeys(random.Random(1), 0)
    keys.sample([get(HOT)] * 100, 0)
    assert list(keys.report(b"", 2 * WINDOW_MS - 1)["rates"]) == [HOT.hex()]
    assert keys.report(b"", 2 * WINDOW_MS)["rates"] == {}


def test_digest_reads_and_invalid_keys_are_not_reported():
    keys = HotKeys(random.Random(1), 0)
    keys.sample([get(HOT, m.BRIEF), get(b""), get(b"\xffx"), m.Ring(1, 1, 0)] * 500, 0)
    assert keys.report(b"", 0)["rates"] == {}
