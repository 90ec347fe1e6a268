"""Advice on starting and stopping a node fits how that node runs."""

import shlex
from pathlib import Path

import pytest

from dynamo.admin.health.findings import CheckInput
from dynamo.admin.health.node_checks import availability, nodes
from dynamo.admin.membership import Membership
from dynamo.admin.node_advice import RESTART, RETIRE, START, STOP, node_advice
from dynamo.cli.common import exits
from dynamo.net.launch import CONTAINER, KUBERNETES, MANUAL, PROGRAM, SYSTEMD, Launch, decode_launch
from dynamo.net.tcp_probe import REFUSED
from dynamo.server.startup import launch_detection
from tests.support.commands import run_json, run_text
from tests.support.fakes.status_replies import healthy_replies, survey_of
from tests.support.rings.processes.secure import SecureProcessRing
from tests.support.rings.processes.secure import ring as ring


@pytest.mark.parametrize("action", [START, STOP, RESTART, RETIRE])
@pytest.mark.parametrize("manager", [SYSTEMD, KUBERNETES, CONTAINER, PROGRAM])
def test_a_managed_node_is_never_run_by_hand(action: str, manager: str) -> None:
    launch = Launch(manager, unit="dynamo@n2", hostname="db-2", config="/n2.toml")
    assert "dynamo node" not in node_advice(action, "n2", launch, "10.0.0.2")


def test_text_from_another_node_stays_text() -> None:
    launch = decode_launch(Launch(SYSTEMD, unit="a; b $(c)").encode())
    assert shlex.split(node_advice(START, "n2", launch))[1:] == ["systemctl", "start", "a; b $(c)"]
    for unit in ("--root=/", "a\nb", "\x1b[2J", "x" * 1000):
        assert decode_launch(Launch(SYSTEMD, unit=unit).encode()) == Launch()
    for description in ("", "[]", '{"manager": 1}', "\udcff"):
        assert decode_launch(description) == Launch()
    assert "only if there is none" in node_advice(START, "n2", decode_launch('{"manager":"new"}'))


def test_findings_use_the_latest_launch_that_any_node_knows() -> None:
    replies = healthy_replies(5)
    survey = survey_of(replies)
    del replies["n3"], replies["n4"], replies["n5"]
    for reply in replies.values():
        reply["peers"] |= dict.fromkeys(("n3", "n4", "n5"), "down")
    replies["n1"]["launches"] = {"n3": Launch(MANUAL, config="/n3.toml", started_s=1).encode()}
    replies["n2"]["launches"] = {
        "n3": Launch(SYSTEMD, unit="dynamo@n3", started_s=2).encode(),
        "n4": Launch(KUBERNETES, hostname="dynamo-4", namespace="shop").encode(),
    }
    survey = survey._replace(replies=replies, ring=survey.ring._replace(w=3))
    inputs = CheckInput(survey, Membership({}, {}, []))
    (finding,) = availability(inputs)
    assert "run systemctl start dynamo@n3; " in finding.fix
    assert "kubectl describe pod dynamo-4 --namespace shop" in finding.fix
    assert "start n5 with the service manager" in finding.fix
    assert "run systemctl start dynamo@n3, then" in next(nodes(inputs)).fix


def test_a_node_that_has_just_stopped_is_to_be_started() -> None:
    replies = healthy_replies(3)
    survey = survey_of(replies)._replace(probes={"n3": REFUSED})
    del replies["n3"]
    replies["n1"]["launches"] = {"n3": Launch(SYSTEMD, unit="dynamo@n3").encode()}
    (finding,) = nodes(CheckInput(survey._replace(replies=replies), Membership({}, {}, [])))
    assert "systemctl start dynamo@n3" in finding.fix
    assert "cluster remove" not in finding.fix, "the advice changes once the node is down"


@pytest.mark.thorough
def test_commands_advise_how_real_nodes_run(ring: SecureProcessRing, capsys, monkeypatch, tmp_path):
    ring.start("n1", "n2", "n3")
    ring.await_health()
    config = shlex.quote(str(Path("n3/n3.toml").absolute()))
    assert f"dynamo node stop -c {config}" in run_text(capsys, "node", "drain", "n3")[1]
    run_text(capsys, "backup", "saved", "--fetch", "--node", "n3")

    unit = tmp_path / "etc/systemd/system/kv@.service"
    unit.parent.mkdir(parents=True)
    unit.write_text(f"WorkingDirectory={tmp_path}\nExecStart=dynamo node start -c %i/%i.toml")
    monkeypatch.setattr(launch_detection, "ROOT", tmp_path)
    restore = "restore", "saved/n3", "-c", "n3/n3.toml"
    assert "Next: systemctl stop kv@n3" in run_text(capsys, *restore, code=exits.REFUSED)[1]
    stopped = run_text(capsys, "node", "stop", "-c", "n3/n3.toml", "--force")[1]
    assert "systemctl start kv@n3" in stopped
    run_text(capsys, *restore)

    ring.kill("n2")
    assert f"dynamo node start -c {config}" in run_json(capsys, "status")["findings"][0]["fix"]
