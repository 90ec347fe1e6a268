"""`put_many` validates values before sending them, and reuses a bounded amount of that work."""

from __future__ import annotations

from typing import Any

import pytest

from dynamo.client.calls import operations
from dynamo.client.errors import BatchError, CodecError, ConfigurationError
from dynamo.testing import FakeClient

pytestmark = pytest.mark.thorough


class Counting:
    """A codec for bytes that counts its calls."""

    encoded = 0

    def encode(self, value: Any) -> Any:
        self.encoded += 1
        return value

    def decode(self, data: bytes) -> bytes:
        return data


@pytest.mark.parametrize(("budget", "encodings"), [(1_000, 10), (400, 16)])
def test_only_values_beyond_the_budget_are_encoded_twice(
    monkeypatch: pytest.MonkeyPatch, budget: int, encodings: int
) -> None:
    monkeypatch.setattr(operations, "BATCH_BYTES", budget)
    codec, items = Counting(), {f"k{i}": b"%099d" % i for i in range(10)}  # 100 bytes with the tag
    bucket = FakeClient().bucket("b", codec=codec)
    assert list(bucket.put_many(items).found) == list(items)
    assert codec.encoded == encodings
    assert bucket.get_many(items).found == items


def test_a_value_that_cannot_be_encoded_fails_only_its_own_key() -> None:
    bucket = FakeClient().bucket("b", codec="raw")
    with pytest.raises(BatchError, match="1 of 3 keys failed") as raised:
        bucket.put_many({"a": b"1", "b": 2, "c": b"3"}, raise_on_error=True)
    assert isinstance(raised.value.failed["b"], CodecError)
    assert bucket.get_many(["a", "b", "c"]).found == {"a": b"1", "c": b"3"}


def test_an_invalid_option_fails_every_key() -> None:
    failed = FakeClient().put_many({"a": 1, "b": 2}, w="most", raise_on_error=False).failed
    assert [type(error) for error in failed.values()] == [ConfigurationError] * 2
