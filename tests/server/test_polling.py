"""The poller never sleeps on input, although ZeroMQ's descriptors are edge-triggered."""

from __future__ import annotations

import select
from collections.abc import Iterator

import pytest
import zmq

from dynamo.server.network.polling import Poller

pytestmark = pytest.mark.thorough

Link = tuple[Poller, zmq.Socket, zmq.Socket]


@pytest.fixture
def link() -> Iterator[Link]:
    with zmq.Context() as context, context.socket(zmq.PAIR) as a, context.socket(zmq.PAIR) as b:
        a.linger = b.linger = 0
        a.bind("inproc://link")
        b.connect("inproc://link")
        poller = Poller([a])
        assert poller.wait(0, []) == []
        yield poller, a, b


def test_a_socket_is_reported_until_it_is_drained(link: Link) -> None:
    poller, ours, theirs = link
    for _ in range(3):
        theirs.send(b"x")
    for _ in range(3):
        assert poller.wait(5_000, []) == [ours]
        ours.recv()
    assert poller.wait(0, []) == []


def test_input_is_reported_after_another_operation_consumed_its_edge(link: Link) -> None:
    poller, ours, theirs = link
    theirs.send(b"x")
    ours.get(zmq.EVENTS)  # always consumes the edge, as a send does now and then
    assert not select.select([ours.fileno()], [], [], 0)[0]
    poller.mark_used(ours)
    assert poller.wait(0, []) == [ours]


def test_waiting_for_a_writable_socket_loses_no_input(link: Link) -> None:
    poller, ours, theirs = link
    theirs.send(b"x")
    assert poller.wait(0, [(theirs, int(zmq.POLLOUT))]) == [ours, theirs]
    assert poller.wait(0, []) == [ours]
