"""A caller that is far away, or whose access key is rejected, does not blame the nodes."""

import json
import socket
import threading
from contextlib import closing, suppress
from pathlib import Path

import pytest
import zmq

from bench.sites.link import HOST, Link
from dynamo import admin
from dynamo.admin.connection import AdminConnection
from dynamo.admin.health.findings import CRITICAL, CheckInput
from dynamo.admin.health.node_checks import availability
from dynamo.admin.membership import Membership
from dynamo.admin.progress import wait_until
from dynamo.admin.transport import MISMATCH, AdminTransport
from dynamo.cli.common import exits
from dynamo.cli.main import main
from dynamo.client.errors import ConnectionFailed
from dynamo.core.base import reports
from dynamo.net.addresses import Address
from dynamo.net.key_files import ClientKey, KeyPair
from dynamo.net.tcp_probe import NO_RESPONSE, OPEN, REFUSED, REJECTED
from tests.support.commands import run_text
from tests.support.fakes.status_replies import healthy_replies, survey_of
from tests.support.rings.processes.secure import SecureProcessRing
from tests.support.rings.processes.secure import ring as ring

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize(
    ("probe", "peer_state", "levels"),
    [
        (OPEN, "up", []),
        (NO_RESPONSE, "up", []),
        (REJECTED, "up", []),
        (REFUSED, "up", [CRITICAL]),
        (OPEN, "suspect", [CRITICAL]),
        (NO_RESPONSE, "down", [CRITICAL]),
    ],
)
def test_silent_nodes_count_while_their_peers_reach_them(probe, peer_state, levels) -> None:
    replies = healthy_replies(3)
    replies["n1"]["peers"] = {"n2": peer_state, "n3": peer_state}
    probes = {"n2": probe, "n3": probe}
    survey = survey_of(replies)._replace(replies={"n1": replies["n1"]}, probes=probes)
    findings = availability(CheckInput(survey, Membership({}, {}, [])))
    assert [finding.level for finding in findings] == levels


def test_a_missing_key_is_always_a_failed_handshake() -> None:
    with zmq.Context() as context, context.socket(zmq.ROUTER) as server:
        server.curve_server, server.curve_secretkey = True, zmq.curve_keypair()[1]
        nodes = {"n1": Address("127.0.0.1", server.bind_to_random_port("tcp://127.0.0.1"))}
        for _ in range(10):  # ZeroMQ reports the cause only if it wins a race
            assert AdminTransport().handshakes(nodes, 30) == {"n1": MISMATCH}


def test_a_proxy_without_a_node_is_not_blamed_on_the_key() -> None:
    pair = KeyPair(*(key.decode() for key in zmq.curve_keypair()))
    with socket.create_server(("127.0.0.1", 0)) as proxy:

        def close_connections() -> None:
            with suppress(OSError):
                while True:
                    proxy.accept()[0].close()

        threading.Thread(target=close_connections, daemon=True).start()
        nodes = {"n1": Address(*proxy.getsockname())}
        assert AdminTransport(ClientKey("a", pair, pair.public)).handshakes(nodes, 30) == {}
        with suppress(OSError):
            proxy.shutdown(socket.SHUT_RDWR)


def test_a_distant_node_gets_time_to_connect(ring: SecureProcessRing) -> None:
    ring.start("n1", "n2", "n3")
    ring.await_health()
    with closing(AdminConnection(None, None)) as connection, closing(Link(rtt_s=0.6)) as link:
        port = connection.nodes()["n1"].port
        link.send("quiet")
        link.send(f"open {port}")
        nodes = {"n1": Address(HOST, port)}
        # The connection and the request take more than three round trips.
        assert wait_until(lambda: connection.transport.status(nodes, reports.STATUS, 1.5), 60, 0)


def test_commands_name_a_failed_handshake(ring: SecureProcessRing, capsys, monkeypatch) -> None:
    ring.start("n1", "n2", "n3")
    ring.await_health()
    key = json.loads(Path("ring/admin.key").read_text())
    Path("old.key").touch(0o600)
    Path("old.key").write_text(json.dumps(key | {"server": key["public"]}))
    with admin.connect(key="old.key") as client, pytest.raises(ConnectionFailed) as raised:
        client.status()
    assert "dynamo keys update SECRET " in str(raised.value)

    def names_n3() -> bool:
        main(["hints"])
        return "the handshake with n3 failed" in capsys.readouterr().err

    with closing(AdminConnection(None, None)) as connection:
        address = connection.nodes()["n3"]
    ring.kill("n3")
    with zmq.Context() as context, context.socket(zmq.ROUTER) as other_secret:
        other_secret.curve_server, other_secret.curve_secretkey = True, zmq.curve_keypair()[1]
        other_secret.bind(f"tcp://{address}")
        assert wait_until(names_n3, 60, 0)

    monkeypatch.delenv("DYNAMO_KEY")
    assert "handshake" in run_text(capsys, "tasks", "--wait", code=exits.UNREACHABLE)[1]
