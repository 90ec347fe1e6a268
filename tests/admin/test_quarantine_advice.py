"""The advice on quarantined keys fits their reason, and nodes that were not examined are named."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import msgspec
import pytest

from dynamo.admin.transport import Denied
from dynamo.cli.common import exits
from dynamo.cli.main import main
from dynamo.client.encoding.codec import AUTO
from dynamo.server.security.keyring import new_pair, write_key
from tests.support.commands import Out
from tests.support.docs.pages import DOCS, blocks, commands
from tests.support.docs.procedures import section
from tests.support.fakes.faulty_ring import FaultyFakeRing, run_twice
from tests.support.rings.manual.transport import (
    AddressedManualRing,
    ManualTransport,
    run_cli,
    use_transport,
)

pytestmark = pytest.mark.thorough

VALUE = (bytes([AUTO]) + msgspec.msgpack.encode(7)).decode()


class QuarantineFakeRing(FaultyFakeRing):
    """A fake ring that also reports removed nodes and revoked access keys."""

    def __init__(self) -> None:
        super().__init__()
        self.unlisted: dict[str, str] = {}  # the status of each node that the ring omits
        self.revoked: list[str] | None = []  # None if the caller may not list access keys

    def _members(self, name: str) -> dict[str, Any]:
        view = super()._members(name)
        for other, status in self.unlisted.items():
            view["members"].append({"node": other, "zone": "", "status": status, "state": "down"})
        return view

    def _keys(self, name: str) -> dict[str, Any]:
        if self.revoked is None:
            raise Denied("the admin role is required")
        return {"keys": [{"name": x, "publics": [], "allow": []} for x in self.revoked]}

    def _do_aside(self, body: dict[str, Any]) -> dict[str, Any]:
        return {"keys": 2, "more": False}

    def _do_key(self, body: dict[str, Any]) -> dict[str, Any]:
        return {"name": body["name"], "publics": [body["public"]], "allow": body["allow"]}


@pytest.fixture
def ring(monkeypatch: pytest.MonkeyPatch) -> QuarantineFakeRing:
    fake = QuarantineFakeRing()
    use_transport(monkeypatch, fake)
    return fake


def advised_options(capsys: Out) -> list[str]:
    """Return the options in the advice on the first node with quarantined keys, in their order."""
    capsys.readouterr()
    assert main(["doctor", "--json"]) == exits.UNHEALTHY
    findings = json.loads(capsys.readouterr().out)["findings"]
    fix = next(finding["fix"] for finding in findings if finding["check"] == "aside")
    return re.findall(r"--restore|--purge", fix)


def unexamined(capsys: Out, *options: str) -> dict[str, str]:
    output = run_cli(capsys, "quarantine", "--restore", "--json", *options, code=exits.ABSENT)
    return json.loads(output)["unexamined"]


# --- advice ---------------------------------------------------------------------------------------

HOLDS = {"set_aside": 2}
LOST = {"gone": {"keys": 1, "counted": True, "arcs": [3]}, "healing": {"arcs": []}}
RETURNED = {"keys": 2, "address": "127.0.0.1:7004", "outdated": 0, "state": "compared"}


@pytest.mark.parametrize(
    ("statuses", "options"),
    [
        ({"n1": HOLDS}, ["--purge", "--restore"]),
        ({"n1": HOLDS, "n2": HOLDS}, ["--purge", "--restore"]),
        ({"n1": HOLDS, "n2": {"gaps": LOST}}, ["--restore", "--purge"]),
        ({"n1": HOLDS | {"ready": False}}, []),
        ({"n1": HOLDS, "n2": {"unsynced": [3]}}, []),
        (
            {"n1": {"set_aside_by_removed": {"n4": RETURNED}, "returned": {"n4": RETURNED}}},
            ["--restore", "--purge"],
        ),
    ],
    ids=[
        *("one outdated disk", "one current disk", "lost keys"),
        *("holder syncing", "replica syncing", "removed node"),
    ],
)
def test_advice_leads_with_the_choice_that_fits_the_reason(
    ring: QuarantineFakeRing, capsys: Out, statuses: dict[str, Any], options: list[str]
) -> None:
    for name, status in statuses.items():
        ring.extra_status[name] |= status
    assert advised_options(capsys) == options


@pytest.mark.parametrize("count", [HOLDS, {"stats": {"rows_set_aside": 2}}], ids=["known", "late"])
def test_purge_on_a_syncing_member_needs_force(
    ring: QuarantineFakeRing, capsys: Out, count: dict[str, Any]
) -> None:
    ring.extra_status["n1"] |= HOLDS
    ring.extra_status["n2"] |= count | {"unsynced": [3]}
    run_cli(capsys, "quarantine", "--purge", code=exits.REFUSED)
    run_cli(capsys, "quarantine", "--force", code=exits.USAGE)
    assert not ring.done
    run_cli(capsys, "quarantine", "--purge", "--node", "n1")
    run_cli(capsys, "quarantine", "--purge", "--node", "n2", "--force")
    assert [name for name, *_ in ring.done] == ["n1", "n2"]


def test_restore_runbook_ends_healthy_and_a_purged_key_stays_deleted(
    monkeypatch: pytest.MonkeyPatch, capsys: Out
) -> None:
    manual_ring = AddressedManualRing(nodes=3, partitions=1)
    use_transport(monkeypatch, ManualTransport(manual_ring))
    for key in ("kept", "deleted"):
        manual_ring.write(key, VALUE)
    manual_ring.run(50)
    backup = manual_ring.stores["n2"].snapshot()
    manual_ring.end("deleted")
    manual_ring.collect()
    manual_ring.kill("n2")
    manual_ring.stores["n2"].restore(backup)
    manual_ring.start("n2")
    manual_ring.run(100)
    manual_ring.settle(6_000)
    report = " ".join(run_cli(capsys, "health", code=exits.UNHEALTHY).split())
    assert " >> kept-n2.jsonl" in report, "an earlier export may be the only copy of purged keys"

    page = DOCS / "operating/backup-and-repair.md"
    assert "(#quarantined-keys)" in section(page, "Restore one node")
    text = section(page, "Quarantined keys")
    export, purge, health = (x.text.partition(">>")[0].split()[1:] for x in commands(text))
    # This block has no mark, because the page's own test has no quarantined keys.
    (reason,) = (x.text for x in blocks(text) if x.language == "text" and not x.mark)
    exported = run_cli(capsys, *export)
    assert re.findall(r'"key":"(\w+)"', exported) == ["deleted"]
    assert " ".join(reason.split()[:-1]) in " ".join(exported.split())
    assert "n2: 1 key purged." in run_cli(capsys, *purge)
    assert "HEALTHY" in run_cli(capsys, *health)
    manual_ring.run(500)
    assert [manual_ring.read("n2", key, r=3) for key in ("kept", "deleted")] == [[VALUE], []]


# --- nodes that were not examined -----------------------------------------------------------------


def test_quarantine_names_each_node_that_it_cannot_examine(
    ring: QuarantineFakeRing, capsys: Out
) -> None:
    assert unexamined(capsys) == {}
    ring.nodes["n2"].state = "down"
    run_twice(ring, None)
    ring.unlisted = {"n4": "removed", "n5": "removed", "n6": "left", "n7": "in"}
    ring.revoked = ["n4", "n6"]
    reasons = {"n2": "down", "n3": "duplicate", "n4": "revoked", "n5": "removed", "n7": "omitted"}
    assert unexamined(capsys) == reasons
    assert unexamined(capsys, "--node", "n4") == {"n4": "revoked"}
    assert unexamined(capsys, "--node", "n1") == {}
    assert unexamined(capsys, "--node", "n9") == {"n9": "unknown"}
    export = run_cli(capsys, "quarantine", "--json", code=exits.ABSENT)
    assert json.loads(export) == {"unexamined": reasons}
    output = run_cli(capsys, "quarantine", code=exits.ABSENT)
    assert re.findall(r"Not examined: (\w+)", output) == [*reasons]
    assert "dynamo keys new n4 --allow node" in output


def test_a_quarantine_that_is_still_being_filled_is_not_examined(
    ring: QuarantineFakeRing, capsys: Out
) -> None:
    ring.extra_status["n1"] |= HOLDS | {"partitions_to_quarantine": 3}
    assert unexamined(capsys) == {"n1": "quarantining"}


def test_removed_node_is_named_without_the_admin_role(
    ring: QuarantineFakeRing, capsys: Out
) -> None:
    ring.unlisted, ring.revoked = {"n4": "removed"}, None
    assert unexamined(capsys) == {"n4": "removed"}


def test_removed_node_is_named_only_while_it_is_stopped_and_does_not_affect_health(
    monkeypatch: pytest.MonkeyPatch, capsys: Out
) -> None:
    manual_ring = AddressedManualRing("n4", nodes=4, partitions=1)
    use_transport(monkeypatch, ManualTransport(manual_ring))
    manual_ring.kill("n4")
    manual_ring.run(600)
    manual_ring.remove()
    assert unexamined(capsys) == {"n4": "removed"}
    assert "n4" not in run_cli(capsys, "health")
    manual_ring.start("n4")
    manual_ring.run(2_500)
    assert unexamined(capsys) == {}


def test_admitting_a_key_for_a_revoked_name_warns(
    ring: QuarantineFakeRing, capsys: Out, tmp_path: Path
) -> None:
    write_key(file := tmp_path / "n4.key", "n4", new_pair())
    assert "keys revoke n4" not in run_cli(capsys, "keys", "admit", str(file))
    ring.revoked = ["n4"]
    assert "keys revoke n4" in run_cli(capsys, "keys", "admit", str(file))
