"""Commands against real nodes that are older than the oldest supported release."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from dynamo import admin
from dynamo.admin.connection import AdminConnection
from dynamo.admin.progress import wait_until
from dynamo.admin.transport import AdminTransport
from dynamo.cli.common import exits
from dynamo.cli.main import main
from dynamo.core.base import reports
from dynamo.core.version import VERSION
from tests.support.builds.releases import PREVIOUS, RELEASES, code_of, environment
from tests.support.commands import Out, run_json, run_text
from tests.support.rings.processes.secure import SecureProcessRing
from tests.support.rings.processes.secure import ring as ring

pytestmark = [pytest.mark.net, pytest.mark.thorough, pytest.mark.timeout(300)]

NAMES = ("n1", "n2", "n3")
ROUTES = ("with the commands of 0.10.0", "stop all nodes and start them with this release")
# One command for each way of reaching the nodes.
REFUSED_COMMANDS = (
    *("status", "ring", "metrics", "metrics n2", "top", "tasks", "repair", "explain k"),
    *("quarantine", "bucket list", "bucket set b --r 1", "cluster reweight n2 2", "keys list"),
    *("keys new shop --allow read", "node drain n1", "node compact n1", "health --without n1"),
    *("backup saved --fetch", "secret install ring/cluster.secret", "console"),
)


def start(ring: SecureProcessRing, **releases: str) -> None:
    """Start nodes of these releases, and wait until each responds."""
    for name, release in releases.items():
        env = None if release == VERSION else environment(code_of(RELEASES[release]))
        ring.start(name, env=env)
    assert wait_until(lambda: statuses().keys() >= releases.keys(), 60, 0.1)


def statuses(query: str = reports.STATUS) -> dict[str, Any]:
    """Return the replies of the running nodes, whatever their releases."""
    connection = AdminConnection(None, None)
    replies = AdminTransport(connection.transport.key).status(connection.seeds(), query, 0.3)
    return {reply["node"]: reply for reply in replies.values()}


def views() -> list[dict[str, Any]]:
    return [*statuses(reports.MEMBERS).values()]


def await_all_up() -> None:
    """Wait until all nodes have synced."""

    def is_settled(reply: dict[str, Any]) -> bool:
        return reply["ready"] and [*reply["peers"].values()] == ["up", "up"]

    assert wait_until(lambda: sum(map(is_settled, statuses().values())) == len(NAMES), 60, 0.1)


def await_lock_out(*old: str) -> None:
    """Wait until the other nodes treat only these as down."""

    def is_settled(reply: dict[str, Any]) -> bool:
        absent = [name for name, state in reply["peers"].items() if state != "up"]
        return reply.get("locked_out") == sorted(absent) == [*old]

    count = len(NAMES) - len(old)
    assert wait_until(lambda: sum(map(is_settled, statuses().values())) == count, 60, 0.1)
    assert wait_until(
        lambda: not any(x["closed"] for x in views() if x["node"] not in old), 60, 0.1
    )


def error_of(capsys: Out, line: str) -> dict[str, Any]:
    capsys.readouterr()
    assert main([*line.split(), "--json"]) == exits.REFUSED, line
    out, err = capsys.readouterr()
    assert out == "", line
    return json.loads(err)


def files() -> dict[Path, bytes]:
    return {x: x.read_bytes() for kind in ("*.secret", "*.key") for x in Path().rglob(kind)}


def check_health(capsys: Out, old: list[str], release: str, *options: str) -> None:
    """Check that `health` and `doctor` name the old nodes and the routes, and no other fault."""
    report = run_json(capsys, "health", *options, code=exits.UNHEALTHY)
    finding, *others = report["findings"]
    assert all(x["level"] in ("changing", "recovering") for x in others), others
    assert (finding["nodes"], finding["level"]) == (old, "degraded")
    assert release in finding["what"]
    assert all(route in finding["fix"] for route in ROUTES)
    findings = run_json(capsys, "doctor", *options, code=exits.UNHEALTHY)["findings"]
    assert [x["nodes"] for x in findings if x["check"] == "versions"] == [old]
    for command in ("health", "doctor"):
        screen = " ".join("".join(run_text(capsys, command, *options, code=5)).split())
        assert all(route in screen for route in ROUTES)
        assert "network partition" not in screen
        assert "no key can be written" not in screen


def check_refusals(capsys: Out, release: str) -> None:
    before = files()
    for line in REFUSED_COMMANDS:
        error = error_of(capsys, line)
        assert (error["code"], error["maybe_applied"]) == ("old_version", False), line
        assert all(part in error["message"] for part in (release, *ROUTES)), line
    assert files() == before
    assert not Path("saved").exists()
    assert not any(x["buckets"] for x in statuses(reports.BUCKETS).values())
    assert not any(x["staged"] for x in views())
    assert not any(x["draining"] for x in statuses().values())


def stop(capsys: Out, ring: SecureProcessRing, name: str, *options: str) -> None:
    assert run_json(capsys, "node", "stop", "-c", f"{name}/{name}.toml", *options)["was_running"]
    ring.processes.pop(name).wait()


@pytest.mark.parametrize(
    "release", ["0.9.0", *(pytest.param(x, marks=pytest.mark.heavy) for x in ("0.6.0", "0.1.0"))]
)
def test_an_old_ring_can_only_be_examined_and_stopped(
    ring: SecureProcessRing, capsys: Out, release: str
) -> None:
    start(ring, **dict.fromkeys(NAMES, release))
    await_all_up()
    check_health(capsys, [*NAMES], release)
    assert run_json(capsys, "version")["nodes"] == dict.fromkeys(NAMES, release)
    check_refusals(capsys, release)
    with admin.connect() as client:
        assert [x.nodes for x in client.health().findings] == [NAMES]
        with pytest.raises(admin.Refused) as refusal:
            client.status()
        assert refusal.value.code == "old_version"

        stop(capsys, ring, "n3")
        assert error_of(capsys, "node stop -c n2/n2.toml")["code"] == "unsafe"
        stop(capsys, ring, "n2", "--force")
        stop(capsys, ring, "n1", "--force")
        ring.start(*NAMES)
        assert client.health(wait=60).ok


@pytest.mark.heavy
@pytest.mark.parametrize("release", ["0.9.0", "0.6.0", "0.1.0"])
def test_a_ring_is_unsupported_until_most_nodes_are_upgraded(
    ring: SecureProcessRing, capsys: Out, release: str
) -> None:
    start(ring, **dict.fromkeys(NAMES, release))
    await_all_up()
    stop(capsys, ring, "n1")
    start(ring, n1=VERSION)
    await_lock_out("n2", "n3")
    seeds = [f"dynamo://{seed}" for seed in AdminConnection(None, None).seeds()]
    for url in seeds:
        check_health(capsys, ["n2", "n3"], release, "--url", url)
    versions = {"n1": VERSION, "n2": release, "n3": release}
    assert run_json(capsys, "version")["nodes"] == versions
    check_refusals(capsys, release)
    assert error_of(capsys, "node stop -c n2/n2.toml")["code"] == "unsafe"

    stop(capsys, ring, "n2", "--force")
    start(ring, n2=VERSION)
    await_lock_out("n3")
    for url in seeds:
        check_health(capsys, ["n3"], release, "--url", url)
    assert error_of(capsys, "node stop -c n2/n2.toml")["code"] == "unsafe"
    stop(capsys, ring, "n3")
    ring.start("n3")
    ring.await_health()


@pytest.mark.heavy
@pytest.mark.parametrize("release", ["0.9.0", "0.6.0", "0.1.0"])
def test_an_old_node_that_returns_counts_as_down(
    ring: SecureProcessRing, capsys: Out, release: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    start(ring, **dict.fromkeys(NAMES, release))
    await_all_up()
    ring.kill(*NAMES)
    start(ring, n1=VERSION, n2=VERSION, n3=release)
    await_lock_out("n3")
    monkeypatch.setenv("DYNAMO_URL", f"dynamo://{[*AdminConnection(None, None).seeds()][2]}")
    nodes = run_json(capsys, "status")["nodes"]
    expected = [("up", VERSION), ("up", VERSION), ("down", release)]
    assert [(x["state"], x["version"]) for x in nodes] == expected
    (warning,) = run_json(capsys, "bucket", "list")["warnings"]
    assert f"n3 runs {release}" in warning
    assert error_of(capsys, "metrics n3")["code"] == "old_version"
    assert f"n3 runs {release}" in error_of(capsys, "node drain n3")["message"]
    assert error_of(capsys, "secret install ring/cluster.secret")["code"] == "node_down"
    run_json(capsys, "backup", "saved", "--fetch", "--node", "n1")
    assert Path("saved/n1/backup.json").exists()
    run_text(capsys, "cluster", "remove", "n3", "--yes")
    run_text(capsys, "cluster", "commit", "--yes", "--wait")
    assert [x["name"] for x in run_json(capsys, "status")["nodes"]] == ["n1", "n2"]


@pytest.mark.heavy
def test_a_ring_on_its_way_to_the_previous_release_is_healthy_once_it_gets_there(
    ring: SecureProcessRing, capsys: Out
) -> None:
    start(ring, n1=PREVIOUS, n2=PREVIOUS, n3="0.9.0")
    await_all_up()
    check_health(capsys, ["n3"], "0.9.0")
    for name, release in (("n3", PREVIOUS), ("n1", VERSION)):
        stop(capsys, ring, name)
        start(ring, **{name: release})
        ring.await_health()
        for line in ("status", "top", "repair", "bucket set b --r 1", f"backup {name}.all --fetch"):
            assert not run_json(capsys, *line.split()).get("warnings")


@pytest.mark.heavy
@pytest.mark.parametrize("release", ["0.6.0", VERSION])
def test_a_key_without_the_metrics_role_is_never_denied_a_release_check(
    ring: SecureProcessRing, capsys: Out, release: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    start(ring, **dict.fromkeys(NAMES, release))
    await_all_up()
    with monkeypatch.context() as patch:  # to issue a key on the old ring
        patch.setattr("dynamo.admin.releases.is_supported", lambda version: True)
        run_json(capsys, "keys", "new", "shop", "--allow", "read")
    with monkeypatch.context() as patch:
        patch.setenv("DYNAMO_KEY", "shop.key")
        if release == VERSION:
            run_json(capsys, "top")
        else:
            assert error_of(capsys, "top --by conflicts")["code"] == "old_version"
    assert not any(x["stats"].get("refused_requests") for x in statuses().values())
