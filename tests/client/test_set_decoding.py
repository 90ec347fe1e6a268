"""Reading a set gives the results and errors of `crdt.decode`, without its work per element."""

from __future__ import annotations

import random
from decimal import Decimal
from unittest.mock import patch

import msgspec
import pytest

from dynamo.client.calls import changes
from dynamo.client.encoding import codec
from dynamo.core.values import crdt as cv
from dynamo.testing import FakeClient

KNOWN = {b"a" * 12: 5, b"b" * 12: 2}
ELEMENTS = [1, 1.0, True, "a", b"a", None, (1, "a"), Decimal("1.5"), [1], {"a": 1}]
ENCODED = [changes.PLAIN.encode("k", element) for element in ELEMENTS]
UNUSUAL = [b"", b"\x01", b"\x01\xc1", b"\x01\x01\x01", b"\x02raw", b"\x031", b"\x06x", b"\xffx"]
INVALID = [-1, 0, 2, 3, 6, True, 1.0, None, "abc", b"\x00\x01\x00", [], [0, 1], {0: 0, 1: 0, 2: 0}]


def random_store(rng):
    store = []
    for element in rng.choices(ENCODED * 4 + UNUSUAL, k=rng.randrange(4)):
        store += [element, [rng.randrange(2), rng.randint(1, 2), 0] * rng.choice([0, 1, 1, 2])]
    lists = [each for each in (store, *store[1::2]) if each]
    if lists and rng.random() < 0.7:
        target = rng.choice(lists)
        at = rng.randrange(len(target))
        target[at : at + 1] = rng.choices(INVALID, k=rng.choice([0, 1, 1, 1, 2]))
    return store


def outcomes(payload):
    """What a set's `value` and a plain get return or raise."""
    results = []
    for read in (lambda: changes._shown("k", cv.SET, payload), lambda: _plain_get(payload)):
        try:
            results.append(sorted(map(repr, read())))
        except Exception as error:
            results.append((type(error), str(error)))
    return results


def _plain_get(payload):
    return changes.PLAIN.decode("k", payload)


def test_random_stores_have_the_results_and_errors_of_the_specification():
    rng, decoded = random.Random(1), 0
    for _ in range(3_000):
        store = msgspec.Raw(msgspec.msgpack.encode(random_store(rng)))
        payload = cv.join_payload(cv.SET, KNOWN, frozenset(), store)
        with (
            patch.object(codec, "decode_set", lambda _: None),
            patch.object(changes, "decode_set", lambda _: None),
        ):
            expected = outcomes(payload)
        assert outcomes(payload) == expected, payload
        decoded += bool(codec.decode_set(payload))
    assert 200 < decoded < 2_000


@pytest.mark.parametrize("read", [lambda kv: kv.set("k").value, lambda kv: kv["k"]])
def test_reading_a_set_expands_no_leaf(read):
    kv, elements = FakeClient(), {*range(50), "a", (1, 2), Decimal("1.5")}
    kv.set("k").add(*elements)
    with patch.object(cv, "unpack_leaf", wraps=cv.unpack_leaf) as expand:
        assert read(kv) == elements
    assert expand.call_count == 0
