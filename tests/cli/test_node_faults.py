"""CLI output for mixed versions, duplicate nodes and unmounted disks, on a fake ring."""

from __future__ import annotations

import io
import json
import sys
from typing import Any

import pytest

from dynamo.admin.transport import Denied
from dynamo.cli.common import exits
from dynamo.cli.main import main
from dynamo.core.version import VERSION
from tests.support.commands import Out
from tests.support.fakes.admin_ring import AdminFakeRing
from tests.support.fakes.faulty_ring import DUPLICATE, FaultyFakeRing, run_twice
from tests.support.fakes.status_replies import hints_reply

pytestmark = pytest.mark.thorough


@pytest.fixture
def ring(monkeypatch: pytest.MonkeyPatch) -> FaultyFakeRing:
    ring = FaultyFakeRing()
    monkeypatch.setattr("dynamo.admin.transport.AdminTransport", lambda key=None: ring)
    monkeypatch.delenv("DYNAMO_URL", raising=False)
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys, "stdin", io.StringIO(""))
    return ring


def run_text(capsys: Out, *argv: str, code: int = exits.OK) -> str:
    """Return a command's output on one line, because wrapping depends on the terminal."""
    capsys.readouterr()
    assert main(list(argv)) == code
    out, err = capsys.readouterr()
    assert max(map(len, out.splitlines())) <= 80
    return " ".join((out + err).split())


def run_json(capsys: Out, *argv: str, code: int = exits.OK) -> dict[str, Any]:
    capsys.readouterr()
    assert main([*argv, "--json"]) == code
    output: dict[str, Any] = json.loads(capsys.readouterr().out)
    return output


# --- versions -------------------------------------------------------------------------------------


def test_status_reports_a_uniform_version_only_in_json(ring: FaultyFakeRing, capsys: Out) -> None:
    assert "ersion" not in run_text(capsys, "status")
    assert {node["version"] for node in run_json(capsys, "status")["nodes"]} == {VERSION}
    assert f"all 3 responding nodes run {VERSION}" in run_text(capsys, "version")
    assert run_text(capsys, "doctor").endswith("No problems found.")


def test_mixed_versions_are_listed_per_node(ring: FaultyFakeRing, capsys: Out) -> None:
    ring.extra_status["n2"] = {"version": "0.10.0"}
    ring.nodes["n3"].state = "down"
    who = f"n2 runs 0.10.0; n1 runs {VERSION}"
    assert f"Versions differ: {who}." in run_text(capsys, "status")
    versions = {node["name"]: node["version"] for node in run_json(capsys, "status")["nodes"]}
    assert versions == {"n1": VERSION, "n2": "0.10.0", "n3": None}
    assert f"Ring shop: {who}; n3: no response" in run_text(capsys, "version")
    assert run_json(capsys, "version")["nodes"] == versions
    output = run_text(capsys, "doctor", code=exits.UNHEALTHY)
    assert f"the nodes run different versions: n2: 0.10.0; n1: {VERSION}" in output


def test_versions_are_listed_in_numerical_order(ring: FaultyFakeRing, capsys: Out) -> None:
    for name, version in (("n1", "0.10.0"), ("n2", "0.100.0"), ("n3", "0.99.1")):
        ring.extra_status[name] = {"version": version}
    assert "n1 runs 0.10.0; n3 runs 0.99.1; n2 runs 0.100.0" in run_text(capsys, "status")


def test_mixed_version_ring_is_healthy_so_upgrades_can_proceed(
    ring: FaultyFakeRing, capsys: Out
) -> None:
    ring.extra_status["n2"] = {}
    assert run_json(capsys, "health")["healthy"] is True


def test_builds_of_the_same_version_are_distinguished(ring: FaultyFakeRing, capsys: Out) -> None:
    ring.extra_status["n2"] = {"version": VERSION, "build": "bb"}
    who = f"n1 and n3 run {VERSION} (build aa); n2 runs {VERSION} (build bb)"
    assert who in run_text(capsys, "status")


def test_a_version_needs_no_ring(monkeypatch: pytest.MonkeyPatch, capsys: Out) -> None:
    monkeypatch.setenv("DYNAMO_URL", "dynamo://127.0.0.1:1")
    output = run_json(capsys, "version")
    assert output["nodes"] is None
    assert (output["version"], output["format"], output["protocol"]) == (VERSION, 4, 1)


def test_version_is_printed_when_the_ring_denies_access(
    ring: FaultyFakeRing, monkeypatch: pytest.MonkeyPatch, capsys: Out
) -> None:
    def denied(*_: Any) -> Any:
        raise Denied("this ring has keys")

    monkeypatch.setattr(ring, "ring", denied)
    output = run_text(capsys, "version")
    assert output.startswith(f"dynamo {VERSION}")
    assert "this ring has keys" in output


# --- duplicate nodes ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("alone", "fix"),
    [
        (20, f"20 keys have writes stored only on the duplicate: "
             f"dynamo quarantine --url dynamo://{DUPLICATE} > "
             f"taken.jsonl, dynamo import taken.jsonl; then stop the one at {DUPLICATE}"),
        (1, "1 key has a write stored only on the duplicate"),
        (0, f"stop the one at {DUPLICATE}; it has no record of unreplicated writes"),
        (None, f"stop the one at {DUPLICATE}, and check its data directory before you delete it"),
    ],
)  # fmt: skip
def test_duplicate_node_is_reported_with_both_addresses(
    alone: int | None, fix: str, ring: FaultyFakeRing, capsys: Out
) -> None:
    run_twice(ring, alone)
    what = "n3 is running twice: the ring uses the process at 127.0.0.1:7003, "
    what += f"and the duplicate at {DUPLICATE}"
    for argv, code in (("status", exits.OK), ("doctor", exits.UNHEALTHY)):
        output = run_text(capsys, argv, code=code)
        assert f"{what} is not serving requests" in output
        assert fix in output
    assert what in run_text(capsys, "health", code=exits.UNHEALTHY)
    assert run_json(capsys, "status")["duplicates"] == [
        {"name": "n3", "member": "127.0.0.1:7003", "address": DUPLICATE, "taken_alone": alone}
    ]


@pytest.mark.parametrize("alone", [0, 20])
def test_duplicate_that_has_refused_hints_must_be_salvaged(
    alone: int, ring: FaultyFakeRing, capsys: Out
) -> None:
    run_twice(ring, alone)
    assert "salvage" not in run_text(capsys, "doctor", code=exits.UNHEALTHY)
    ring.duplicate["stats"] = {"hints_refused": 3}
    output = run_text(capsys, "doctor", code=exits.UNHEALTHY)
    assert "run dynamo salvage on its data directory before you delete it" in output
    assert "no record of unreplicated writes" not in output


@pytest.mark.parametrize("twin_is_member", [False, True])
def test_status_of_a_duplicate_starts_with_a_warning(
    twin_is_member: bool, ring: FaultyFakeRing, capsys: Out
) -> None:
    run_twice(ring, 20)
    ring.extra_status["n1"].pop("duplicates")  # no other node has noticed
    ring.duplicate_is_member = twin_is_member
    output = run_text(capsys, "status", "--url", f"dynamo://{DUPLICATE}")
    assert output.startswith(
        f"{DUPLICATE} IS NOT n3: it uses that name, but the ring's n3 is at 127.0.0.1:7003."
    )
    assert "20 keys have writes stored only on the duplicate" in output
    nodes = run_json(capsys, "status", "--url", f"dynamo://{DUPLICATE}")["nodes"]
    assert [node["address"] for node in nodes] == [
        f"127.0.0.1:{port}" for port in (7001, 7002, 7003)
    ]


# --- unmounted disks ------------------------------------------------------------------------------


def test_node_started_with_empty_data_directory_is_reported_until_restored(
    ring: FaultyFakeRing, capsys: Out
) -> None:
    ring.extra_status["n2"] |= {"began_empty": True}
    sentence = (
        "n2 started with an empty data directory, but is known to have stored data: if its "
        "disk is not mounted, stop the node, mount the disk and restart it. If you replaced or "
        "emptied the disk, this is expected and needs no action"
    )
    assert sentence in run_text(capsys, "status")
    output = run_text(capsys, "doctor", code=exits.UNHEALTHY)
    assert "n2 started with an empty data directory" in output
    assert "Fix: if its disk is not mounted, stop the node" in output
    assert run_json(capsys, "health")["healthy"] is True, (
        "a disk that was replaced keeps nobody waiting"
    )
    ring.extra_status["n2"]["began_empty"] = False
    assert "empty" not in run_text(capsys, "status")


# --- tables ---------------------------------------------------------------------------------------


def test_node_names_sort_naturally(
    monkeypatch: pytest.MonkeyPatch, ring: FaultyFakeRing, capsys: Out
) -> None:
    many = AdminFakeRing({f"n{number}": "" for number in range(1, 12)})
    monkeypatch.setattr("dynamo.admin.transport.AdminTransport", lambda key=None: many)
    names = [node["name"] for node in run_json(capsys, "status")["nodes"]]
    assert names == [f"n{number}" for number in range(1, 12)]


def test_hints_output_starts_with_totals(
    ring: FaultyFakeRing, monkeypatch: pytest.MonkeyPatch, capsys: Out
) -> None:
    for hint_targets, total in (
        (("n3", "n3"), "14 hints pending (4.0 KiB) for n3."),
        (("n3", "n10"), "14 hints pending (4.0 KiB): 7 for n3 and 7 for n10."),
    ):
        owed = [
            {"home": hint_target, "count": 7, "bytes": 2048, "oldest_wall_ms": 0}
            for hint_target in hint_targets
        ]
        answers = {"n1": hints_reply("n1", *owed[:1]), "n2": hints_reply("n2", *owed[1:])}
        answers["n3"] = hints_reply("n3")
        monkeypatch.setattr(ring, "_hints", answers.__getitem__)
        assert run_text(capsys, "hints").startswith(total)
