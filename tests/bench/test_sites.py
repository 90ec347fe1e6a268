"""`python -m bench sites`, and the link that it puts between the sites."""

from __future__ import annotations

import json
import socket
import time
from contextlib import closing

import pytest

from bench import __main__ as command
from bench.sites.link import HOST, TOTAL, Link
from bench.sites.suite import PHASES

pytestmark = [pytest.mark.thorough, pytest.mark.net]


def test_the_link_delays_counts_and_holds_bytes_in_both_directions() -> None:
    with closing(Link(0.2)) as link, socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        link.send(f"open {port}")
        with socket.create_connection((HOST, port), 30) as near, server.accept()[0] as far:
            began = time.monotonic()
            near.sendall(b"ping")
            far.sendall(far.recv(10))
            assert near.recv(10) == b"ping"
            assert time.monotonic() - began >= 0.19
            assert link.send("cut")[TOTAL] == 8
            near.sendall(b"held")
            far.settimeout(0.3)
            with pytest.raises(TimeoutError):
                far.recv(10)
            link.send("heal")
            far.settimeout(30)
            assert far.recv(10) == b"held"


@pytest.mark.heavy
def test_the_suite_counts_the_data_once_and_no_call_fails(
    capsys: pytest.CaptureFixture[str],
) -> None:
    options = "--only random --nodes 2 --partitions 4 --keys 200 --size 10000 --seconds 0.5"
    code = command.main(["sites", *options.split(), "--timeout", "10", "--json"])
    result = json.loads(capsys.readouterr().out)
    assert code == (0 if result["good"] else 1)
    (traffic,) = result["traffic"]
    assert traffic["data_bytes"] < traffic["by_type"]["KeysAre"] < traffic["link_bytes"]
    assert traffic["ratio"] <= 1.3
    assert [(x["phase"], x["site"], x["errors"]) for x in result["latency"] if x["calls"]] == [
        (phase, site, {}) for phase in PHASES for site in ("eu", "us")
    ]
    assert len(command.report_of(result).tables) == 2
