"""Errors name their cause and survive the trip to another process."""

from __future__ import annotations

import json
import pickle

import pytest

from dynamo.client import errors

KINDS = [x for x in vars(errors).values() if isinstance(x, type) and issubclass(x, Exception)]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("maybe_applied", [False, True])
def test_an_error_can_be_rebuilt_from_its_class_and_args(kind, maybe_applied):
    error = kind("it failed")
    error.hint, error.maybe_applied = "Try again", maybe_applied
    rebuilt = kind(*json.loads(json.dumps(error.args)))
    for found in (rebuilt, pickle.loads(pickle.dumps(rebuilt)), pickle.loads(pickle.dumps(error))):
        assert type(found) is kind
        assert str(found).startswith("it failed. Try again")
        assert found.maybe_applied is maybe_applied
        assert found.args == error.args
