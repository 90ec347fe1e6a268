"""A signal handler or finalizer may use the client whose call it interrupts.

A trace function plays the handler, so that every line of a call is interrupted.
"""

from __future__ import annotations

import itertools
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

import dynamo
from tests.support.fakes.socket_ring import SocketFakeRing

pytestmark = pytest.mark.thorough


@contextmanager
def interrupted(handler, where="dynamo/client/"):
    """Call `handler(frame)` once at each line of the matching files."""
    seen = set()

    def trace(frame, event, arg):
        if where not in frame.f_code.co_filename:
            return None
        if (line := (frame.f_code, frame.f_lineno)) not in seen:
            seen.add(line)
            handler(frame)
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(before)


def test_a_handler_can_use_the_client_at_any_line_of_a_call():
    count = itertools.count()

    def handler(frame):
        kv.put_many({"position": (number := next(count))}).check()
        assert kv["position"] == number

    with SocketFakeRing() as ring, dynamo.connect(ring.url, timeout=30) as kv, interrupted(handler):
        kv["a"] = 1
        assert kv.get_many(["a"]).found["a"] == 1
    assert next(count) > 300


@pytest.mark.parametrize("function", ["_submit", "_lead", "_receive", "_poll_nodes", "_resign"])
def test_a_handler_can_close_the_client(function):
    closes = []

    def handler(frame):
        if frame.f_code.co_name == function:
            closes.append(kv.close())

    with SocketFakeRing() as ring:
        kv = dynamo.connect(ring.url, timeout=10)
        with interrupted(handler, "thread_driver"), suppress(dynamo.ClientClosed):
            while not closes:  # a response that arrives during the send skips the wait
                kv["a"] = 1
        assert kv._driver.closed


@pytest.mark.parametrize(
    ("function", "timeout", "outcome"),
    [
        ("_select", 10, type(None)),
        ("_poll_nodes", 10, type(None)),
        ("_submit", 0.1, dynamo.DeadlineExceeded),
    ],
)
def test_a_handler_can_wait_for_a_call_in_another_thread(function, timeout, outcome):
    values = []

    def handler(frame):
        if frame.f_code.co_name == function and not values:
            values.append(type(pool.submit(kv.put, "b", 2, timeout=timeout).exception(20)))

    with ThreadPoolExecutor() as pool, SocketFakeRing() as ring, dynamo.connect(ring.url) as kv:
        with interrupted(handler, "thread_driver"):
            while not values:
                kv.put("a", 1, timeout=10)
        assert values == [outcome]
        assert kv.get("a", timeout=10) == 1
