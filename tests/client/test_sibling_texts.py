"""Different values never look the same, and JSON has a limit on nesting."""

from decimal import Decimal

import pytest

import dynamo
from dynamo.client.formatting import sibling_texts
from dynamo.testing import FakeClient

LONG = "x" * 5_000


@pytest.mark.parametrize(
    "values",
    [
        [42, "42", Decimal(42), '"42"', b"42"],
        [None, "null", [1], (1,), "[1]"],
        [LONG + "a", LONG + "b", LONG],
        ["a" + LONG + "1", "a" + LONG + "2", "b" + LONG, LONG[:1_500] + "y" + LONG],
        [{"notes": LONG, "total": 1}, {"notes": LONG, "total": 2}],
    ],
)
def test_different_siblings_have_different_short_texts(values):
    texts = sibling_texts(values)
    assert len(set(texts)) == len(values)
    assert max(map(len, texts)) < 2_100


@pytest.mark.parametrize("text", ["", "]]", "[[", '"]', "\\", '\\"}'])
def test_json_is_nested_at_most_64_levels_whatever_its_strings(text):
    bucket, value = FakeClient().bucket("b", codec="json"), text
    for level in range(64):
        value = [text, value] if level % 2 else {text: value, "other": 1}
    bucket["k"] = value
    with pytest.raises(dynamo.CodecError, match="64 levels"):
        bucket["k"] = [value]
    assert bucket["k"] == value
