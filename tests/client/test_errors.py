"""Errors name their cause and can be pickled."""

from __future__ import annotations

import asyncio
import inspect
import json
import pickle
import time

import pytest

import dynamo
from dynamo.client import errors
from tests.support.fakes.socket_ring import SocketFakeRing, silent

pytestmark = pytest.mark.thorough

KINDS = [x for x in vars(errors).values() if isinstance(x, type) and issubclass(x, Exception)]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("maybe_applied", [False, True])
def test_an_error_can_be_rebuilt_from_its_class_and_args(kind, maybe_applied):
    error = kind("it failed")
    error.hint, error.maybe_applied = "Try again", maybe_applied
    rebuilt = kind(*json.loads(json.dumps(error.args)))
    for restored in (
        rebuilt,
        pickle.loads(pickle.dumps(rebuilt)),
        pickle.loads(pickle.dumps(error)),
    ):
        assert type(restored) is kind
        assert str(restored).startswith("it failed. Try again")
        assert restored.maybe_applied is maybe_applied
        assert restored.args == error.args


@pytest.mark.parametrize("connected", [False, True])
def test_a_value_larger_than_the_send_queue_is_too_large(connected):
    with SocketFakeRing() as ring, dynamo.connect(ring.url, timeout=10) as kv:
        if connected:
            kv.ping()
        results = kv.put_many({"a": 1, "huge": bytes(70_000_000), "b": 2}, raise_on_error=False)
        assert {key: type(x) for key, x in results.failed.items()} == {"huge": dynamo.ValueTooLarge}


def test_a_slow_modify_function_is_not_blamed_on_the_nodes():
    with SocketFakeRing() as ring, dynamo.connect(ring.url, wait=10) as kv:
        with pytest.raises(dynamo.DeadlineExceeded, match="modify") as caught:
            kv.modify("k", lambda _: time.sleep(0.6), default=0, timeout=0.5)
        assert not caught.value.maybe_applied


@pytest.mark.parametrize("turns", [1, 5])  # before and after the request is sent
@pytest.mark.parametrize("connected", [False, True])
def test_a_blocked_event_loop_is_not_blamed_on_the_nodes(turns, connected):
    async def story(url):
        async with dynamo.connect_async(url, timeout=10) as kv:
            if connected:
                await kv.ping()
            call = asyncio.ensure_future(kv.put("k", 1, timeout=0.3))
            for _ in range(turns):
                await asyncio.sleep(0)
            time.sleep(0.45)
            with pytest.raises(dynamo.DeadlineExceeded, match="blocked event loop"):
                await call

    with SocketFakeRing(answer=silent) as ring:
        asyncio.run(story(ring.url))


def test_maybe_applied_defaults_to_false_as_in_earlier_releases():
    assert inspect.signature(dynamo.DynamoError).parameters["maybe_applied"].default is False
    error = dynamo.KeyMissing(f"'a. {errors.MAYBE_APPLIED}' has no value", hint="Store it first")
    assert error.maybe_applied is False
