"""Commands that directly follow a change of a member's access key."""

import json
import re
from pathlib import Path

import pytest

from dynamo import admin
from dynamo.admin.progress import wait_until
from dynamo.admin.transport import AdminTransport
from dynamo.core.base import reports
from tests.support.rings.processes.operator_ring import remove_from_url, run, succeed
from tests.support.rings.processes.secure import ring as ring

pytestmark = [pytest.mark.net, pytest.mark.heavy, pytest.mark.timeout(300)]


def remove_with_client(name):
    with admin.connect() as client:
        client.remove(name)


@pytest.mark.parametrize(
    ("stolen", "stage"),
    [
        ("n1", lambda name: succeed(f"cluster remove {name} --yes")),
        ("n2", lambda name: succeed(f"cluster replace {name} n4")),
        ("n3", remove_with_client),
    ],
    ids=["remove", "replace", "admin client"],
)
def test_a_revoked_member_can_be_removed_before_its_probes_fail(ring, monkeypatch, stolen, stage):
    monkeypatch.setenv("DYNAMO_TUNING_PROBE_TIMEOUT_MS", "4000")
    ring.start("n1", "n2", "n3")
    ring.await_health()
    succeed("config init --join ring/n1.toml", "keys admit ring/n4.key")
    ring.start("n4")
    assert wait_until(lambda: run("cluster join n4 --dry-run").code == 0, 20, 0.2)

    remove_from_url(stolen)
    succeed(f"keys revoke {stolen}")
    assert wait_until(lambda: re.search(f"{stolen} .*DOWN", run("status").out), 60, 0.05)
    stage(stolen)
    succeed("cluster commit --yes --wait --timeout 60s")
    nodes = json.loads(succeed("status --json").out)["nodes"]
    assert stolen not in [node["name"] for node in nodes]


def test_a_revocation_is_not_sent_to_the_member_that_it_locks_out(ring):
    ring.start("n1", "n2", "n3")
    ring.await_health()
    succeed("keys revoke n1")
    assert wait_until(lambda: "verb=key" in Path("n2/log").read_text(), 20, 0.1)
    assert "verb=key" not in Path("n1/log").read_text()


def test_the_other_members_accept_a_new_key_as_soon_as_the_rotation_returns(ring):
    ring.start("n1", "n2", "n3")
    ring.await_health()
    # A node delays the gossip of a change that closely follows another.
    assert not succeed("keys new shop --allow read", "keys rotate n1").err
    ring.kill("n1")
    keys = {key["name"]: key for key in json.loads(succeed("keys list --json").out)["keys"]}
    assert json.loads(Path("n1.new.key").read_text())["public"] in keys["n1"]["publics"]


@pytest.mark.parametrize("option", ["", "--json"])
def test_a_rotation_names_a_member_that_the_key_has_not_reached(ring, monkeypatch, option):
    ring.start("n1", "n2", "n3")
    ring.await_health()
    outdated, status = json.loads(succeed("keys list --json").out), AdminTransport.status

    def status_with_outdated_n3(transport, nodes, what, *arguments):
        replies = status(transport, nodes, what, *arguments)
        is_outdated = what == reports.ACCESS_KEYS and "n3" in replies
        return replies | {"n3": outdated} if is_outdated else replies

    monkeypatch.setattr(AdminTransport, "status", status_with_outdated_n3)
    assert "the new key of n1 has not reached n3" in succeed(f"keys rotate n1 {option}").err
    assert Path("n1.new.key").exists()
