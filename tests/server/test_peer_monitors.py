"""A socket that is closed with its monitor running can block ZeroMQ's I/O thread."""

from __future__ import annotations

from collections import Counter
from unittest.mock import Mock, call

import pytest

from dynamo.server.network.peers import IDLE_MS, Peers

pytestmark = pytest.mark.thorough


def test_a_monitor_is_stopped_before_its_socket_is_closed() -> None:
    socket = Mock()
    peers = Peers(Mock(peers=list), lambda address: socket, Counter(), 1_000, lambda name: -1)
    peers.queue("@127.0.0.1:7101", 0)
    peers.maintain(IDLE_MS)
    assert socket.mock_calls[-2:] == [call.monitor(None, 0), call.close(linger=0)]
