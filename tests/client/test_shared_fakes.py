"""Fakes that share their data."""

import asyncio
import threading

import pytest

import dynamo
from dynamo.testing import FakeAsyncClient, FakeClient


def test_data_time_and_faults_are_shared_but_closing_is_not():
    kv = FakeClient()
    other = FakeAsyncClient(share=kv.bucket("any"))
    kv.put("a", 1, ttl=10)
    assert asyncio.run(other.modify("a", lambda n: n + 1)) == kv["a"] == 2
    kv.fail("a", dynamo.Overloaded)
    with pytest.raises(dynamo.Overloaded):
        asyncio.run(other.get("a"))
    other.advance(11)
    asyncio.run(other.aclose())
    assert (kv.get("a"), FakeClient().get("a")) == (None, None)
    with pytest.raises(dynamo.ConfigurationError):
        FakeClient(share="dynamo://db1")


def test_a_write_in_another_thread_wakes_an_asyncio_watch():
    kv = FakeClient()

    async def main():
        watch = FakeAsyncClient(share=kv).watch("a")
        assert (await anext(watch)).value is None
        asyncio.get_running_loop().call_later(
            0.05, threading.Thread(target=kv.put, args=("a", 1)).start
        )
        return (await anext(watch)).value

    assert asyncio.run(main(), debug=True) == 1
