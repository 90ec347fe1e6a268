"""A joined context covers what its parts cover, and each part must be sealed."""

import pytest

from dynamo.core.base.messages import Malformed
from dynamo.core.values.context import JOINED, JOINED_MAX, join, peek, seal_context, unseal

SECRET, KEY, A, B = b"secret", b"key", b"a" * 12, b"b" * 12
FIRST, SECOND = seal_context(SECRET, KEY, {A: 2, B: 1}), seal_context(SECRET, KEY, {B: 3})


def test_a_joined_context_is_the_union_of_its_parts():
    token = join([FIRST, SECOND])
    assert unseal(SECRET, KEY, token) == peek(token) == {A: 2, B: 3}
    assert join([FIRST]) == FIRST


INVALID = {
    "other key": join([FIRST, seal_context(SECRET, b"other", {B: 3})]),
    "other secret": join([FIRST, seal_context(b"other", KEY, {B: 3})]),
    "nested": join([FIRST, join([FIRST, SECOND])]),
    "too many": join([FIRST] * (JOINED_MAX + 1)),
    "truncated": join([FIRST, SECOND])[:-1],
    "empty": JOINED + b"\x90",
    "no list": JOINED,
}


@pytest.mark.parametrize("name", INVALID)
def test_an_invalid_joined_context_is_rejected(name):
    with pytest.raises(Malformed):
        unseal(SECRET, KEY, INVALID[name])
