"""The metrics page, the alerts and the systemd unit agree with the node."""

from __future__ import annotations

import configparser
import random
import re
import shutil
import socket
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest

from dynamo.core.base.messages import SERVING, Site
from dynamo.core.node import Node
from dynamo.embedded.processes import free_ports
from dynamo.frontends.gateway import metrics as gateway_metrics
from dynamo.server import main
from dynamo.server.config import load
from dynamo.server.monitoring.exposition import aged, format_metrics
from dynamo.server.monitoring.metrics import NAMED_MAX, NodeMetrics
from dynamo.server.monitoring.timing import OUTCOMES, RequestStats
from dynamo.server.snapshots import last_backup
from dynamo.storage import MemoryStore
from tests.support.docs.pages import DOCS, ROOT
from tests.support.fakes.stub_node import write_settings

pytestmark = pytest.mark.thorough

yaml = pytest.importorskip("yaml", reason="needs the test extra")
pytest.importorskip("prometheus_client", reason="needs the metrics extra")

PAGE = (DOCS / "reference/metrics.md").read_text("utf-8")
UNIT = ROOT / "dynamo" / "deploy" / "dynamo@.service"
ALERTS = UNIT.with_name("alerts.yaml")
METRIC = re.compile(r"\b(?:dynamo|process)_[a-z_]+\b")


@pytest.fixture
def node_metrics(tmp_path: Path) -> NodeMetrics:
    """The metrics of a node that has not been started."""
    settings = write_settings(tmp_path, free_ports(4), False, "")
    made = Node(
        settings.config, settings.me, settings.members, settings.cluster, MemoryStore(),
        random.Random(1),
    )  # fmt: skip
    settings.data_dir.mkdir()
    return NodeMetrics(settings, made, RequestStats(10_000))


def exported(node_metrics: NodeMetrics) -> dict[str, str]:
    """Name -> type, as Prometheus sees them."""
    lines = format_metrics(node_metrics.report()["metrics"]).splitlines()
    return dict(line.split(" ")[2:4] for line in lines if line.startswith("# TYPE "))


def test_the_page_has_every_metric_that_a_node_exports_and_no_other(
    node_metrics: NodeMetrics,
) -> None:
    listed = re.findall(r"^\| `([a-z_]+)` \|", PAGE.partition("## Gateway m")[0], re.MULTILINE)
    assert len(listed) == len(set(listed))
    assert sorted(listed) == sorted(exported(node_metrics))


def test_site_lag_is_infinite_without_a_bound_and_includes_the_age_of_a_cache(
    node_metrics: NodeMetrics, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, bounds = node_metrics._node, {"eu": {"us": 39}}
    sites = [Site("eu", 1, SERVING, ("n1",)), Site("us", 1, SERVING, ("n2",))]
    monkeypatch.setattr(node.cluster, "site_list", lambda: sites)
    monkeypatch.setattr(node.components.site_lag, "report", lambda now_ms=0: {"sites": bounds})
    node_metrics.report()
    bounds["eu"]["us"] = 250
    lines = format_metrics(aged(node_metrics.report()["metrics"], 0.5)).splitlines()
    assert [line for line in lines if line.startswith("dynamo_site_lag")] == [
        'dynamo_site_lag_seconds{source="eu",target="us"} 0.75',
        'dynamo_site_lag_seconds{source="us",target="eu"} +Inf',
    ]


def test_names_follow_the_conventions(node_metrics: NodeMetrics) -> None:
    for name, kind in exported(node_metrics).items():
        assert name.endswith("_total") == (kind == "counter"), name


def test_alerts_use_only_existing_metrics_and_outcomes(node_metrics: NodeMetrics) -> None:
    rules = yaml.safe_load(ALERTS.read_text("utf-8"))["groups"][0]["rules"]
    names = {*exported(node_metrics), *(name for name, *_ in gateway_metrics.families([]))}
    assert len(rules) > 10
    for rule in rules:
        assert set(rule) <= {"alert", "expr", "for", "labels", "annotations"}
        assert set(rule["annotations"]) == {"summary", "action", "runbook"}
        used = {name.removesuffix("_bucket") for name in METRIC.findall(rule["expr"])}
        assert used <= set(names), rule["alert"]
        assert used or 'up{job="dynamo"}' in rule["expr"]
        for outcomes in re.findall(r'outcome=~"([^"]+)"', rule["expr"]):
            is_gateway = "dynamo_gateway_" in rule["expr"]
            known = gateway_metrics.OUTCOMES["http"] if is_gateway else OUTCOMES
            assert set(outcomes.split("|")) <= set(known)


def test_label_cardinality_is_bounded_and_the_rest_is_summed(node_metrics: NodeMetrics) -> None:
    node = node_metrics._node
    counts = {f"n{number}": number for number in range(1, 101)}
    status = node.components.inspection.status() | {"hints": counts, "hint_bytes": counts}
    node.components.inspection.status = lambda: status  # type: ignore[method-assign]
    families: dict[str, Any] = {
        name: samples for name, *_, samples in node_metrics.report()["metrics"]
    }
    hints = {labels["home"]: value for labels, value in families["dynamo_hints"]}
    assert len(hints) == NAMED_MAX + 1
    assert hints["n100"] == 100
    assert sum(hints.values()) == sum(counts.values())


def test_slow_nodes_rotations_and_changed_files_are_exported(node_metrics: NodeMetrics) -> None:
    node = node_metrics._node
    node.configured |= {"rotating": True, "start_problem": "the secret file has changed"}
    outliers = {name: {"why": "it stalls", "for_ms": 1} for name in ("n2", "n3")}
    status = node.components.inspection.status() | {
        "outliers": outliers,
        "peers": {"n2": "up", "n3": "down"},
    }
    node.components.inspection.status = lambda: status | {"links": {}}
    lines = format_metrics(node_metrics.report()["metrics"]).splitlines()
    assert {"dynamo_secret_rotating 1.0", "dynamo_restart_blocked 1.0"} <= {*lines}
    assert [line for line in lines if line.startswith("dynamo_avoided_nodes")] == [
        'dynamo_avoided_nodes{peer="n2"} 1.0',
        'dynamo_avoided_nodes{peer="others"} 0.0',
    ]


def test_the_time_of_the_last_backup_is_exported_once_there_is_one(
    node_metrics: NodeMetrics, monkeypatch: pytest.MonkeyPatch
) -> None:
    def samples() -> list[str]:
        node_metrics._report = None
        lines = format_metrics(node_metrics.report()["metrics"]).splitlines()
        return [line for line in lines if line.startswith(("dynamo_last_b", "dynamo_quarantined"))]

    assert samples() == ["dynamo_quarantined_keys 0.0"]
    last_backup.record(node_metrics._settings.data_dir, 1_500)
    monkeypatch.setattr(type(node_metrics._node.components.quarantined_keys), "count", 3)
    assert samples() == ["dynamo_quarantined_keys 3.0", "dynamo_last_backup_timestamp_seconds 1.5"]


def test_metrics_are_cached_for_one_second(
    node_metrics: NodeMetrics, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = [1_000.0]
    monkeypatch.setattr("dynamo.server.monitoring.metrics.time.monotonic", lambda: now[0])
    first = node_metrics.report()
    now[0] += 0.9
    assert node_metrics.report() is first
    now[0] += 0.2
    assert node_metrics.report() is not first


def test_node_that_is_not_ready_reports_why(node_metrics: NodeMetrics) -> None:
    report = node_metrics.report()  # it has not heard from any peer yet
    assert report["ready"] is False
    assert report["why"] == "n1 has not heard from another node of its ring yet"


# --- systemd --------------------------------------------------------------------------------------


def test_unit_restarts_on_failure_but_not_on_configuration_errors() -> None:
    parser = configparser.ConfigParser(interpolation=None, strict=False)
    parser.optionxform = str  # type: ignore[assignment, method-assign]
    parser.read_string(UNIT.read_text("utf-8"))
    service = parser["Service"]
    assert service["Restart"] == "on-failure"
    assert service["RestartPreventExitStatus"] == str(main.REFUSED)
    assert (main.STOPPED, main.FAILED) == (0, 1)
    assert "node start -c" in service["ExecStart"]


@pytest.mark.parametrize(
    ("line", "variables", "drain_ms"),
    [
        ("", {}, 20_000),
        ("drain_ms = 0", {}, 0),
        ("drain_ms = 90_000", {}, 90_000),
        ("drain_ms = 90_000", {"DYNAMO_NODE_DRAIN_MS": "5"}, 5),
    ],
)
def test_the_unit_drains_its_node_unless_that_is_configured(tmp_path, line, variables, drain_ms):
    write_settings(tmp_path, free_ports(4), False, "")
    file = tmp_path / "n1.toml"
    file.write_text(file.read_text().replace("[node]\n", f"[node]\n{line}\n"))
    environment = dict(re.findall(r"(?m)^Environment=(\w+)=(.*)", UNIT.read_text("utf-8")))
    assert load(file, environment | variables).drain_ms == drain_ms


def test_the_unit_and_the_alerts_come_with_the_package() -> None:
    data = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]
    given = [
        path
        for pattern in data["package-data"]["dynamo"]
        for path in (ROOT / "dynamo").glob(pattern)
    ]
    assert {UNIT, ALERTS} <= {*given}


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="there is no systemd here")
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    unit = tmp_path / "dynamo@.service"
    # The executable must exist, and is not installed at the documented path here.
    unit.write_text(UNIT.read_text().replace("/opt/dynamo/bin/dynamo", sys.executable))
    command = ["systemd-analyze", "verify", "--man=no", str(tmp_path / "dynamo@n1.service")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (done.returncode, str(unit) in done.stderr) == (0, False), done.stderr


@pytest.mark.net
def test_node_notifies_systemd_when_ready_and_stopping(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(tmp_path / "notify"))
        manager.settimeout(60)
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        monkeypatch.setenv("DYNAMO_NODE_DRAIN_MS", "90000")
        write_settings(tmp_path, free_ports(4), False, "")
        command = [sys.executable, "-m", "dynamo", "node", "start", "-c", "n1.toml"]
        with subprocess.Popen(command, cwd=tmp_path) as node:
            try:
                assert manager.recv(100) == b"READY=1"
            finally:
                node.terminate()
        assert manager.recv(100) == b"EXTEND_TIMEOUT_USEC=150000000"
        assert manager.recv(100) == b"STOPPING=1"
