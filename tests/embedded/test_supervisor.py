"""Crashed nodes restart, stopped nodes stay down, and idle clients find new nodes."""

from __future__ import annotations

import os
import signal
import socket

import pytest

import dynamo
from dynamo.embedded.pidfile import until
from dynamo.embedded.supervisor import Backoff

pytestmark = pytest.mark.thorough


def crash(ring, name):
    os.kill(ring._process(name).pid, signal.SIGKILL)


def test_the_backoff_doubles_up_to_a_limit_and_resets_after_a_stable_run():
    backoff, delays = Backoff(), []
    for _ in range(8):
        backoff.attempted(backoff.due + 1)
        delays.append(backoff.delay)
    assert delays == [0.5, 1, 2, 4, 8, 16, 30, 30]
    backoff.attempted(backoff.due + 61)
    assert backoff.delay == 0.5


@pytest.mark.net
def test_only_crashed_nodes_restart_even_after_the_first_user_has_left(tmp_path, caplog):
    first = dynamo.local(nodes=4, path=tmp_path).open()
    with dynamo.local(path=tmp_path) as ring:
        first.kill("n1")
        first.stop("n2")
        os.kill(ring._process("n3").pid, signal.SIGTERM)
        assert until(lambda: not ring._process("n3").running, 30)
        first.close()
        crash(ring, "n4")  # checked last, so the others have been passed over when it restarts
        assert until(lambda: "n4 crashed" in caplog.text, 30)
        with ring.client(timeout=30) as kv:
            kv.ping()
        assert ring._reachable() == ["n4"]


@pytest.mark.net
def test_a_failed_restart_is_logged_and_retried(tmp_path, caplog):
    with dynamo.local(nodes=1, path=tmp_path) as ring, ring.client(timeout=30) as kv:
        kv["a"] = 1
        with ring._locked():
            crash(ring, "n1")
            ring._process("n1").await_end()
            squatter = socket.create_server(("127.0.0.1", ring._process("n1").peer.port))
        with squatter:
            assert until(lambda: "could not restart node n1" in caplog.text, 30)
        assert kv["a"] == 1


@pytest.mark.heavy
@pytest.mark.net
def test_an_idle_client_finds_nodes_that_another_user_added(tmp_path):
    with dynamo.local(nodes=1, path=tmp_path) as ring, ring.client(timeout=10) as kv:
        kv["a"] = 1
        with dynamo.local(path=tmp_path) as other:
            other.change([{"verb": "join", "node": other.add_node()} for _ in range(2)])
            other.wait_converged()
            other.kill("n1")
        assert kv["a"] == 1
