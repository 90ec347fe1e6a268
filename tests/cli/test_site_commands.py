"""The commands that change the replication factor, scatter width and sites, on real nodes."""

from __future__ import annotations

import pytest

import dynamo
import dynamo.admin
from dynamo.admin.survey import collect_survey
from dynamo.cli.common import exits
from dynamo.frontends.console.keys import list_keys
from tests.support.commands import run_json, run_text
from tests.support.waiting import until

pytestmark = [pytest.mark.net, pytest.mark.timeout(400), pytest.mark.thorough]

ITEMS = {f"k{number}": number for number in range(40)}


@pytest.fixture
def run(capsys):
    """Return a function that runs a command line, and returns all that it printed."""
    return lambda line, code=exits.OK: "".join(run_text(capsys, *line.split(), code=code))


def test_lowering_the_replication_factor_needs_consent(run, capsys, monkeypatch) -> None:
    with dynamo.local(nodes=3, partitions=8) as ring, dynamo.admin.connect(ring.url) as admin:
        monkeypatch.setenv("DYNAMO_URL", ring.url)
        run("cluster replicas 2")
        plan = admin.plan()
        assert plan.replicas == {"default": (3, 2)}
        with pytest.raises(dynamo.admin.Refused):
            admin.commit(plan)
        assert "lowered" in run(f"cluster commit {plan.id}", exits.REFUSED)
        assert admin.tasks() == []
        assert "lowered" in run("cluster commit --yes --wait")
        assert admin.health(wait=60).ok
        assert run_json(capsys, "doctor")["findings"] == []
        assert "N=2 R=2 W=2" in run("status")
        run("cluster replicas 2", exits.REFUSED)
        ring.kill("n3")  # so that the task cannot finish
        admin.replicas(3)
        task = admin.commit(admin.plan())
        run(f"tasks {task.id} --abort")
        until(lambda: admin.status().n == 2)  # the abort spreads by gossip
        ring.start("n3")
        run(f"tasks {task.id} --resume --wait")
        assert admin.status().n == 3


@pytest.mark.heavy
def test_a_scatter_width_is_set_shown_and_removed(run, capsys, monkeypatch) -> None:
    with dynamo.local(nodes=6, partitions=32) as ring, dynamo.admin.connect(ring.url) as admin:
        monkeypatch.setenv("DYNAMO_URL", ring.url)
        with ring.client(timeout=20) as kv:
            kv.put_many(ITEMS).check()
        for width in ("0", "4097", "four", "4.0"):
            run(f"cluster scatter-width {width}", exits.USAGE)
        for width in (0, 4_097, "4", True):
            with pytest.raises(dynamo.ConfigurationError):
                admin.scatter_width(width)
        run("cluster scatter-width off", exits.REFUSED)
        run("cluster scatter-width 4 --site us", exits.REFUSED)
        run("cluster scatter-width 1")
        assert "is exceeded" in run("cluster plan")
        assert run_json(capsys, "cluster", "clear", "default")["staged"] == []

        run("cluster scatter-width 2")
        assert "off → 2" in run("cluster plan")
        plan = admin.plan()
        assert plan.peers == {"default": (5, 2)}
        assert plan.size > 0
        run(f"cluster commit {plan.id} --wait")
        assert admin.health(wait=60).ok
        assert run_json(capsys, "doctor")["findings"] == []
        assert "up to 2 peers per node, in 2 replica sets" in run("status")
        assert [(x["scatter_width"], x["peers"]) for x in run_json(capsys, "status")["sites"]] == [
            (2, 2)
        ]

        admin.scatter_width(None)
        assert admin.plan().peers == {"default": (2, 5)}
        run("cluster commit --yes --wait")
        assert admin.status().sites[0].scatter_width is None
        with ring.client(timeout=20) as kv:
            assert {key: kv[key] for key in ITEMS} == ITEMS


@pytest.mark.heavy
def test_a_site_is_added_cut_off_destroyed_and_removed(run, capsys, monkeypatch) -> None:
    with dynamo.local(sites={"eu": 3}, partitions=8) as ring, ring.client(timeout=20) as kv:
        kv.put_many(ITEMS).check()
        monkeypatch.setenv("DYNAMO_URL", ring.url)
        us = [ring.add_node() for _ in range(3)]
        for name in us:
            run(f"cluster join {name} --site us")
        run("cluster replicas asia=3", exits.REFUSED)
        run("cluster replicas us=3")
        assert run_json(capsys, "cluster", "plan")["bytes_between_sites"] > 0
        run("cluster commit --yes --wait")
        with ring.client(site="us", timeout=20) as remote:
            assert {key: remote[key] for key in ITEMS} == ITEMS

        monkeypatch.setenv("DYNAMO_URL", f"{ring.url}?site=us")
        run("health --wait 60s")
        run("cluster replicas 2", exits.REFUSED)
        run("cluster remove --site eu --force --yes", exits.REFUSED)
        run("health --without site=eu")
        run("health --without n4 --without n5", exits.UNHEALTHY)
        assert [x["keys"] for x in run_json(capsys, "bucket", "list", "--all")["buckets"]] == [40]
        until(lambda: all(x["seconds"] for x in run_json(capsys, "status")["lag"]))
        assert 'dynamo_site_lag_seconds{source="eu",target="us"}' in run("metrics n1")

        ring.cut_off("us")
        until(lambda: all(x["blockers"] for x in run_json(capsys, "status")["lag"]))
        until(lambda: "between sites" in run_json(capsys, "status")["message"])
        kv["unsent"] = 1
        assert [x["available"] for x in run_json(capsys, "status")["sites"]] == [True, True]
        assert run_json(capsys, "repair", code=exits.UNHEALTHY)["differing"]

        for name in ring.sites["eu"]:
            ring.kill(name)
        with dynamo.admin.connect(ring.url) as admin:
            connection = admin._connection
            listing = list_keys(connection, collect_survey(connection), "default", "", "")
            assert {entry["key"] for entry in listing["keys"]} == {*ITEMS}
        run("cluster remove --site eu --yes", exits.REFUSED)
        run("cluster remove --site eu --force --yes")
        assert run_json(capsys, "cluster", "clear", "eu")["staged"] == []
        run("cluster remove --site eu --force --yes")
        run("cluster commit --yes --wait")
        run("health --wait 60s")
        assert [node["name"] for node in run_json(capsys, "status")["nodes"]] == us
