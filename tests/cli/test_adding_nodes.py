"""`keys admit` and `cluster join` take several nodes, and `join` and `replace` wait for them."""
# ruff: noqa: F811 - the `ring` fixture

from __future__ import annotations

import json
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

import dynamo.admin
from dynamo.admin import changes, progress
from dynamo.cli.common.exits import OK, REFUSED
from dynamo.server.security.keyring import new_pair, read_key, write_key
from tests.support.fakes.admin_ring import AdminFakeRing, FakeNode
from tests.support.rings.processes.operator_ring import ring, run, succeed  # noqa: F401


@pytest.fixture
def slow_start(monkeypatch):
    """A fake ring that discovers n4 after 60 simulated seconds, and n5 after 90."""
    fake, clock = AdminFakeRing({"n1": "", "n2": "", "n3": ""}), SimpleNamespace(now=0.0)

    def sleep(seconds: float) -> None:
        clock.now += 5 * seconds
        for name, port, start in ("n4", 7004, 60), ("n5", 7005, 90):
            if clock.now >= start:
                fake.nodes[name] = FakeNode(port, "", 1, "out")

    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: clock.now, sleep=sleep))
    monkeypatch.setattr("dynamo.admin.transport.AdminTransport", lambda key=None: fake)
    monkeypatch.setattr("dynamo.cli.common.progress.LINE_EVERY_S", 0)
    monkeypatch.delenv("DYNAMO_URL", raising=False)
    return fake


@pytest.mark.parametrize(
    ("change", "count"), [("join n4", 1), ("join n4 n5", 2), ("replace n2 n4", 1)]
)
def test_the_timeout_is_the_time_to_wait_for_new_nodes(slow_start, change, count):
    outcome = succeed(f"cluster {change} --timeout 2m")
    assert f"nodes discovered: {count} of {count}" in outcome.err
    assert [verb for _, verb, _ in slow_start.done].count("stage") == count


def test_the_default_wait_is_short_and_an_unknown_node_stages_nothing(slow_start):
    for options in "", "--timeout 70s":
        assert run(f"cluster join n4 n5 {options}").code == REFUSED
        assert ("n4" in slow_start.nodes) == bool(options)
    assert "stage" not in [verb for _, verb, _ in slow_start.done]


def test_a_long_wait_does_not_lengthen_the_queries(slow_start, monkeypatch):
    status, timeouts = slow_start.status, []

    def record(nodes, what, timeout, *rest):
        timeouts.append(timeout)
        return status(nodes, what, timeout, *rest)

    monkeypatch.setattr(slow_start, "status", record)
    succeed("cluster replace n2 n4 --timeout 2m")
    assert max(timeouts) == changes.CHANGE_S


def printed(line: str):
    return json.loads(succeed(f"{line} --json").out)


def valid_keys() -> set[str]:
    return {key["name"] for key in printed("keys list")["keys"] if key["publics"]}


@pytest.mark.net
@pytest.mark.thorough
class TestRealRing:
    def test_several_nodes_are_checked_first_and_can_be_added_again(self, ring):
        ring.create()
        succeed("config init --join ring/n1.toml --nodes 2")
        before, both = valid_keys(), "keys admit ring/n4.key ring/n5.key"
        write_key(Path("same-name.key"), "n4", new_pair())
        write_key(Path("same-key.key"), "n9", read_key(Path("ring/n4.key"))[1])
        write_key(Path("member.key"), "n1", new_pair())
        write_key(Path("bad-name.key"), "n 9", new_pair())
        for other in "missing", "same-name", "same-key", "member", "bad-name", "ring/admin":
            assert run(f"keys admit ring/n4.key {other}.key").code != OK
            assert valid_keys() == before

        n4 = printed("keys admit ring/n4.key")
        assert n4.keys() == {"name", "publics", "allow"}
        assert json.loads(run("keys admit ring/n4.key --json").err)["code"] == "already_exists"
        assert printed("keys admit ring/n4.key --if-needed") == n4
        keys = printed(both)["keys"]
        assert (keys[0], keys[1]["name"]) == (n4, "n5")
        assert printed(both) == {"keys": keys}

        ring.start("n4", "n5")
        assert run("cluster join n4 n5 n1 --timeout 1m").code == REFUSED
        assert printed("cluster plan")["staged"] == []
        joins = [{"verb": "join", "node": name, "weight": 2} for name in ("n4", "n5")]
        assert printed("cluster join n4 n5 --weight 2 --dry-run") == {"would_stage": joins}
        for nodes in "n4 n5", "n4 n5 n4", "n1 n4 n5 --if-needed":
            weight = "" if "n1" in nodes else "--weight 2"
            staged = printed(f"cluster join {nodes} {weight}")["staged"]
            assert [change["node"] for change in staged] == ["n4", "n5"]
        assert "did you mean n4?" in run("cluster join n44 --dry-run").err

    def test_a_forgotten_admission_is_named_with_its_command(self, ring, monkeypatch):
        monkeypatch.setattr(changes, "DISCOVERY_S", 0.01)
        ring.create()
        succeed("config init --join ring/n1.toml")
        for change in "join n4", "join n4 --dry-run", "replace n2 n4", "join n4 n1":
            outcome = run(f"cluster {change} --json")
            error = json.loads(outcome.err)
            assert (outcome.code, error["code"]) == (REFUSED, "not_found")
            assert error["try"].startswith(f"dynamo keys admit {Path.cwd()}/ring/n4.key --url")
        assert "In another terminal" in " ".join(run("cluster join n4 --timeout 1s").err.split())
        with dynamo.admin.connect() as admin, pytest.raises(dynamo.admin.Refused, match="admitted"):
            admin.join("n4")
        succeed(error["try"])
        assert "admit" not in run("cluster join n4").err

    def test_nodes_that_share_a_key_need_no_admission(self, ring):
        ring.create(shares_key=True)
        assert "config init --join" in run("cluster replace n2 n4 --dry-run").err

    def test_admitting_a_revoked_name_asks_at_a_terminal_and_warns_a_script(self, ring):
        ring.create()
        succeed("config init --join ring/n1.toml --nodes 2", "keys admit ring/n5.key")
        succeed("keys revoke n5")
        table = succeed("keys list").out
        assert re.search(r"NAME +STATUS .*n1 +valid .*n5 +revoked", table, re.DOTALL)
        declined = run("keys admit ring/n4.key ring/n5.key", typed="no")
        assert (declined.code, declined.has_asked) == (REFUSED, True)
        assert not {"n4", "n5"} & valid_keys()
        warning = json.loads(succeed("keys admit ring/n5.key --json").err)
        assert "dynamo keys revoke n5" in warning["try"]
        succeed("keys revoke n5")
        assert run("keys admit ring/n5.key --yes", typed="no").code == OK
