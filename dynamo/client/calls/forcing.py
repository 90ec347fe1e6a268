"""Decides whether a `modify` that keeps losing the race may store its result as a sibling.

That is safe only if a merge keeps the changes of both siblings. The other sibling does not exist
yet, so the merge function is tried on the race that the call has just lost, and on a race with the
same change.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Set
from copy import deepcopy
from functools import partial
from typing import Any

from dynamo.client.encoding.layouts import layout_of
from dynamo.client.merge import Merge


def keeps_both_changes(
    merge: Merge, mine: Any, theirs: list[Any], serial: Any, maybe_applied: bool
) -> bool:
    """Whether merging a rejected value with the winners equals making the changes in turn.

    `serial` is the result of applying the rejected change to `theirs`. If they may include that
    change already, `serial` may have its items twice.
    """
    if not theirs:  # a sibling would bring back a deleted value
        return False
    contents = partial(_contents, collect=set if maybe_applied else list)
    expected = contents(serial)
    for originals in ([mine, *theirs], [*theirs, mine]):  # either may be the newest
        siblings = [deepcopy(value) for value in originals]  # the function may change them
        merged = merge(list(siblings))
        if contents(merged) != expected:
            return False
        for sibling, original in zip(siblings, originals, strict=True):
            if merged is sibling and contents(original) == expected:
                return False  # a function that chooses one sibling is right only by chance
    return True


def keeps_equal_changes(merge: Merge, mine: Any, twice: Any) -> bool:
    """Whether merging a value with itself equals making its change twice, unlike an increment."""
    return _contents(merge([deepcopy(mine), deepcopy(mine)]), set) == _contents(twice, set)


def _contents(value: Any, collect: Callable[[Iterable[str]], Iterable[str]]) -> str:
    """Return text that is equal for values which differ only in the order of their items."""
    if isinstance(value, list | tuple | Set) and not layout_of(type(value)):
        return f"[{','.join(sorted(collect(_contents(item, collect) for item in value)))}]"
    if layout := layout_of(type(value)):
        value = {name: getattr(value, name, None) for name in layout.compared}
    if isinstance(value, Mapping):
        items = (f"{key!r}:{_contents(item, collect)}" for key, item in value.items())
        return f"{{{','.join(sorted(items))}}}"
    return repr(value)
