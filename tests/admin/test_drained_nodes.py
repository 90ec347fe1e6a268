"""Drained nodes count as unavailable, and draining the last node of a site causes a warning."""

from __future__ import annotations

import json

import pytest

from dynamo.cli.common import exits
from tests.support.commands import run_json, run_text
from tests.support.fakes.site_ring import SiteFakeRing
from tests.support.rings.manual.transport import use_transport

pytestmark = pytest.mark.thorough


class DrainableFakeRing(SiteFakeRing):
    def __init__(self) -> None:
        super().__init__()
        self.drained: set[str] = set()

    def _status(self, name):
        return super()._status(name) | {"draining": name in self.drained}

    def _do_drain(self, body):
        self.drained.add(body["node"])
        return {}


@pytest.fixture
def ring(monkeypatch):
    ring = DrainableFakeRing()
    use_transport(monkeypatch, ring)
    return ring


def test_a_drained_node_blocks_the_restart_of_other_nodes_of_its_site(ring, capsys):
    ring.drained = {"n1"}
    report = run_json(capsys, "health", "--without", "n2", code=exits.UNHEALTHY)["availability"]
    assert (report["without"], report["down"], report["drained"]) == (["n2"], [], ["n1"])
    assert [(x["site"], x["unwritable"]) for x in report["buckets"]] == [("eu", 1), ("us", 0)]
    printed, _ = run_text(capsys, "health", "--without", "n2", code=exits.UNHEALTHY)
    assert "dynamo node drain n1 --off" in " ".join(printed.split())
    for allowed in ("n1", "n4", "site=eu"):
        run_json(capsys, "health", "--without", allowed)


def test_draining_the_last_node_of_a_site_warns_and_succeeds(ring, capsys):
    ring.nodes["n4"].state = "down"
    assert "warnings" not in run_json(capsys, "node", "drain", "n5")
    assert "no node of site us" in run_text(capsys, "node", "drain", "n6", "--dry-run")[1]
    result, risk = map(json.loads, run_text(capsys, "node", "drain", "n6", "--json"))
    (warning,) = result["warnings"]
    assert warning == f"{risk['warning']}. {risk['try']}"
    assert "n5 is drained" in warning
    assert ring.drained == {"n5", "n6"}
    assert "warnings" not in run_json(capsys, "node", "drain", "n6", "--off")
