"""How the handshakes with several nodes add up to a verdict on an access key."""

import json
from types import SimpleNamespace

import pytest

from dynamo.admin.transport import ACCEPTED, MISMATCH, UNKNOWN_KEY, AdminTransport
from dynamo.operations.hosts.ring import Ring
from dynamo.server.security.keyring import new_pair
from tests.operations.hosts.placements import node, placement


@pytest.mark.parametrize(
    ("outcomes", "verdict"),
    [
        ([ACCEPTED, MISMATCH], True),
        ([UNKNOWN_KEY, MISMATCH], False),
        ([ACCEPTED, ACCEPTED, UNKNOWN_KEY], None),  # one node has just revoked it
        ([], None),
    ],
)
def test_a_verdict_needs_the_agreement_of_the_rings_nodes(monkeypatch, outcomes, verdict):
    monkeypatch.delenv("DYNAMO_URL", raising=False)
    monkeypatch.setattr(
        AdminTransport, "handshakes", lambda *_, of_peers: dict(enumerate(outcomes))
    )
    pair = new_pair()
    key = json.dumps({"public": pair.public, "secret": pair.secret}).encode()
    secret = json.dumps({"id": "00" * 8, "secret": "11" * 32}).encode()
    ring = Ring(SimpleNamespace(url=None))
    assert ring.accepts_key(key, placement(node(secret=secret))) is verdict
