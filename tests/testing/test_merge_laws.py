"""`check_merge`: it accepts valid merge functions and shows small counterexamples for others."""

from __future__ import annotations

from typing import Any, NamedTuple

import pytest

import dynamo
from dynamo.testing import check_merge

pytestmark = pytest.mark.thorough

CARTS = ({"tea": True}, {"milk": True, "soap": False}, {"tea": False})


def together(carts: list[dict[str, bool]]) -> dict[str, bool]:
    items = {item for cart in carts for item in cart}
    return {item: all(cart.get(item, True) for cart in carts) for item in items}


def most(carts: list[Any]) -> Any:
    return max(carts, key=len)


def joined(lists: list[list[str]]) -> list[str]:
    return [item for items in lists for item in items]


def mean(numbers: list[int]) -> float:
    return sum(numbers) / len(numbers)


def taking_in(carts: list[dict[str, bool]]) -> dict[str, bool]:
    for cart in carts[1:]:
        carts[0].update(cart)
    return carts[0]


def first_two(sets: list[set[int]]) -> set[int]:
    return sets[0] | sets[1]


def caught(*args: Any) -> list[str]:
    with pytest.raises(AssertionError) as failure:
        check_merge(*args)
    return str(failure.value).splitlines()


@pytest.mark.parametrize(
    ("merge", "examples"),
    [
        (together, CARTS),
        (max, (1, 5)),
        (dynamo.merge.union, ({1, 2}, {3})),
        (dynamo.merge.intersection, ({1, 2}, {2, 3}, {2})),
        (dynamo.merge.longest, CARTS),
        (dynamo.merge.greatest(lambda user: user["at"]), ({"at": 1, "n": 1}, {"at": 1, "n": 2})),
        (
            dynamo.merge.by_field({"tags": dynamo.merge.union, "visits": max}),
            ({"name": "Ada", "tags": {"a"}, "visits": 1}, {"name": "Eve", "tags": {"b"}}),
        ),
    ],
)
def test_valid_merge_function_passes(merge: Any, examples: tuple[Any, ...]) -> None:
    check_merge(merge, *examples)


def test_a_list_may_be_compared_without_its_order() -> None:
    assert caught(dynamo.merge.union, ["tea"], ["jam"])[0].startswith("union is not commutative")
    check_merge(dynamo.merge.union, ["tea"], ["jam", "milk"], view=sorted)


def test_each_broken_law_is_shown_with_small_values() -> None:
    assert caught(most, *CARTS) == [
        "most is not commutative: clients that see the same values in a different order disagree",
        "    a = {'tea': True}",
        "    b = {'tea': False}",
        "    merge([a, b]) = {'tea': True}",
        "    merge([b, a]) = {'tea': False}",
    ]
    assert caught(joined, ["tea", "jam", "milk"], ["soap", "tea"]) == [
        "joined is not idempotent: merging a value with itself changes it",
        "    a = ['milk']",
        "    merge([a, a]) = ['milk', 'milk']",
    ]
    head, *_, left, right = caught(mean, 1, 5)
    assert head == "mean is not associative: the outcome depends on which values are merged first"
    assert left.startswith("    merge([merge([a, b]), c]) = ")
    assert right.startswith("    merge([a, merge([b, c])]) = ")
    assert "all are merged at once" in caught(first_two, {1}, {2}, {3})[0]
    assert "not commutative" in caught(dynamo.merge.newest, *CARTS)[0]


def test_merge_that_mutates_its_arguments_is_reported() -> None:
    assert caught(taking_in, *CARTS)[0].startswith("taking_in mutates its arguments")


def test_exception_from_the_merge_function_names_its_arguments() -> None:
    with pytest.raises(KeyError) as failure:
        check_merge(lambda users: max(users, key=lambda user: user["at"]), {"at": 1}, {"name": 1})
    assert "[{'at': 1}, {'name': 1}]" in failure.value.__notes__[0]
    with pytest.raises(ValueError, match="an example"):
        check_merge(max)


def test_named_tuples_keep_their_fields() -> None:
    class Cart(NamedTuple):
        version: int
        items: list[str]

    carts = Cart(1, ["tea"]), Cart(2, ["jam", "milk"])
    check_merge(max, *carts)
    with pytest.raises(AssertionError, match="not commutative"):
        check_merge(lambda siblings: siblings[0], *carts)
