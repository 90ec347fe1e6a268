"""`check_merge`: tests that a merge function is idempotent, commutative and associative.

Each client merges whichever siblings it sees, so clients converge only if the function obeys these
laws. A violation shows up in production only when clients merge concurrently. This module looks for
one in advance, using example values and recombinations of their parts.
"""

from __future__ import annotations

import copy
import random
from collections.abc import Callable, Iterator
from itertools import islice, product
from typing import Any, NamedTuple

from dynamo.client.merge import Merge, Undecided, fields_of, with_fields

Values = tuple[Any, ...]  # a, b, c


class _Law(NamedTuple):
    name: str
    left: str  # both sides, as expressions of merge, a, b, c
    right: str
    broken: str  # the consequence of a violation


_LAWS = (
    _Law("idempotent", "merge([a, a])", "a", "merging a value with itself changes it"),
    _Law(
        "commutative",
        "merge([a, b])",
        "merge([b, a])",
        "clients that see the same values in a different order disagree",
    ),
    _Law(
        "associative",
        "merge([merge([a, b]), c])",
        "merge([a, merge([b, c])])",
        "the outcome depends on which values are merged first",
    ),
    _Law(
        "associative",
        "merge([a, b, c])",
        "merge([merge([a, b]), c])",
        "the outcome depends on whether all are merged at once or one after the other",
    ),
)


def check_merge(
    merge: Merge,
    *examples: Any,
    view: Callable[[Any], Any] | None = None,
    tries: int = 500,
) -> None:
    """Raise AssertionError with a small counterexample if `merge` violates a merge law.

        check_merge(together, {"tea": True}, {"milk": True, "soap": False})

    `examples` are two or three different values that your application stores. `tries` more
    combinations are generated from their parts, keeping whatever all examples share. `view`
    normalises results for comparison: use `view=sorted` if list order does not matter. The function
    must not mutate its arguments. Raising `dynamo.merge.Undecided` is not a violation.
    """
    if not examples:
        raise ValueError("check_merge needs an example value, preferably two or three")
    test = _Test(merge, view or (lambda value: value))
    rng = random.Random(0)
    mixed = (tuple(_mix(rng, examples) for _ in "abc") for _ in range(tries))
    for values in (*islice(product(examples, repeat=3), 1_000), *mixed):
        for law in _LAWS:
            if test.broken(law, values):
                raise AssertionError(test.message(law, test.smallest(law, values)))


class _Test:
    def __init__(self, merge: Merge, view: Callable[[Any], Any]) -> None:
        self._merge = merge
        self._view = view
        self.name = getattr(merge, "__name__", repr(merge))

    def _side(self, side: str, values: Values) -> Any:
        names = dict(zip("abc", values, strict=True))
        return eval(side, {"merge": self._careful, "__builtins__": {}}, names)

    def _careful(self, siblings: list[Any]) -> Any:
        before = copy.deepcopy(siblings)
        try:
            merged = self._merge(list(siblings))
        except Undecided:
            raise
        except Exception as error:
            error.add_note(f"dynamo: from {self.name}({before!r})")
            raise
        if siblings != before:
            raise AssertionError(
                f"{self.name} mutates its arguments, which other code may still use: "
                f"{before!r} became {siblings!r}. Return a new value instead"
            )
        return copy.deepcopy(merged)  # so that mutating the result cannot affect its inputs

    def broken(self, law: _Law, values: Values) -> bool:
        """Whether these values show that the law does not hold."""
        try:
            left, right = (self._side(side, values) for side in (law.left, law.right))
        except Undecided:
            return False
        return bool(self._view(left) != self._view(right))

    def smallest(self, law: _Law, values: Values) -> Values:
        """Remove parts of the values for as long as the law is still violated."""
        for smaller in _smaller(values):
            try:
                still = self.broken(law, smaller)
            except Exception:  # a value that no application would store
                still = False
            if still:
                return self.smallest(law, smaller)
        return values

    def message(self, law: _Law, values: Values) -> str:
        """Format the failure message."""
        sides = {side: self._side(side, values) for side in (law.left, law.right)}
        named = dict(zip("abc", values, strict=True))
        known = {name: value for name, value in named.items() if any(name in s for s in _bare(law))}
        lines = [f"    {name} = {value!r}" for name, value in (known | sides).items()]
        head = f"{self.name} is not {law.name}: {law.broken}"
        return "\n".join([head, *lines])


def _bare(law: _Law) -> list[str]:
    return [side.replace("merge", "") for side in (law.left, law.right)]


def _mix(rng: random.Random, pool: Values) -> Any:
    """Generate a value from parts of the values in `pool`."""
    like = rng.choice(pool)
    pool = tuple(value for value in pool if type(value) is type(like))
    if hasattr(like, "_make"):  # a named tuple has a fixed length
        return like._make(_mix(rng, column) for column in zip(*pool, strict=True))
    if isinstance(like, list | tuple | set | frozenset):
        items: list[Any] = []
        for value in pool:
            items += [item for item in value if item not in items]
        return type(like)(rng.sample(items, rng.randint(0, len(items))))
    if isinstance(like, bool):
        return rng.random() < 0.5
    if isinstance(like, int):
        return like + rng.randint(-1, 1)
    try:
        parts = [fields_of(value) for value in pool]
    except TypeError:
        return like
    names = dict.fromkeys(name for part in parts for name in part)
    chosen = {}
    for name in names:
        items = [part[name] for part in parts if name in part]
        if len(items) == len(parts) or rng.random() < 0.5:
            chosen[name] = _mix(rng, tuple(items))
    return with_fields(like, chosen)


def _smaller(value: Any) -> Iterator[Any]:
    """Generate variants of a value with one part removed, at any depth."""
    if isinstance(value, dict):
        for name in value:
            yield {key: item for key, item in value.items() if key != name}
            yield from ({**value, name: less} for less in _smaller(value[name]))
    elif hasattr(value, "_make"):
        for name, item in value._asdict().items():
            yield from (value._replace(**{name: less}) for less in _smaller(item))
    elif isinstance(value, list | tuple | set | frozenset):
        items = list(value)
        for at, item in enumerate(items):
            yield type(value)(items[:at] + items[at + 1 :])
            if isinstance(value, list | tuple):
                for less in _smaller(item):
                    yield type(value)([*items[:at], less, *items[at + 1 :]])
