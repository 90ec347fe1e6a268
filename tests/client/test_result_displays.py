"""Results explain common misreadings in their errors and representations."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from dynamo.testing import FakeClient


def test_indexing_the_results_of_a_batch_points_to_found() -> None:
    results = FakeClient().get_many(["a"])
    with pytest.raises(TypeError, match=r"results\.found\[key\]") as error:
        results["a"]
    assert error.type is TypeError
    assert not isinstance(results, Iterable)
    with pytest.raises(TypeError):
        iter(results)


@pytest.mark.parametrize(("prefix", "is_noted"), [("user:*", True), ("user:", False), ("", False)])
def test_a_scan_shows_that_an_asterisk_is_no_wildcard(prefix: str, is_noted: bool) -> None:
    assert ("* is not a wildcard" in repr(FakeClient().scan(prefix))) == is_noted
