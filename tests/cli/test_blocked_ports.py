"""A command names the possible causes when nodes drop its connection attempts."""

from __future__ import annotations

import socket
import sys

import pytest

from dynamo.cli.common import exits
from dynamo.server.network.connection_limit import CLIENTS_SHARE, ListeningPort
from tests.support.commands import run_text

pytestmark = pytest.mark.thorough


@pytest.mark.skipif(sys.platform != "linux", reason="needs socket filters")
@pytest.mark.parametrize("is_blocked", [True, False])
def test_health_suggests_a_shortage_of_descriptors_only_for_a_blocked_port(capsys, is_blocked):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"dynamo://127.0.0.1:{listener.getsockname()[1]}"
        ListeningPort("client", listener, CLIENTS_SHARE).set_blocked(is_blocked)
        argv = "health", "--url", url, "--timeout", "100ms"
        _, error = run_text(capsys, *argv, code=exits.UNREACHABLE)
    assert ("descriptors" in error) is is_blocked
