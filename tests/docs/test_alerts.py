"""The shipped Prometheus alerts: each fires on its fault, and none on a healthy ring.

Needs `promtool` (Debian: apt-get install prometheus).
"""

from __future__ import annotations

import math
import re
import shlex
import shutil
import subprocess
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from dynamo.admin.health import disk_checks, link_checks, node_checks
from dynamo.admin.health.checks import (
    CONNECTION_LIMIT_RATIO_MAX,
    LOG_BLOCKED_S,
)
from dynamo.cli.manual import slug
from dynamo.core.base.config import Config
from dynamo.server.disk import forecast
from dynamo.server.monitoring.timing import BOUNDS_MS
from tests.support.commands import Out, run_text
from tests.support.docs.pages import DOCS, ROOT, blocks

pytestmark = pytest.mark.thorough

yaml = pytest.importorskip("yaml", reason="needs the test extra")
PROMTOOL = shutil.which("promtool")
RULES = ROOT / "dynamo" / "deploy" / "alerts.yaml"
PAGE = (DOCS / "reference/metrics.md").read_text("utf-8")
NODES = ("n1", "n2", "n3")

# Metric and its other labels -> the series that each healthy node reports, one sample per minute.
WELL = {
    'up{job="dynamo"': "1x100",
    "dynamo_ready{": "1x100",
    'dynamo_peers{state="up"': "2x100",
    'dynamo_peers{state="down"': "0x100",
    "dynamo_late_seconds{": "0.001x100",
    'dynamo_probe_round_trip_seconds{peer="n4"': "0.001x100",
    'dynamo_probes_lost_ratio{peer="n4"': "0x100",
    "dynamo_clock_ahead_seconds{": "0.01x100",
    'dynamo_requests_total{kind="get",outcome="ok"': "0+6000x100",
    'dynamo_requests_total{kind="get",outcome="timed_out"': "0+6x100",
    'dynamo_request_duration_seconds_bucket{kind="get",le="0.1"': "0+6000x100",
    'dynamo_request_duration_seconds_bucket{kind="get",le="1"': "0+6000x100",
    'dynamo_request_duration_seconds_bucket{kind="get",le="+Inf"': "0+6000x100",
    'dynamo_hint_bytes{home="n4"': "1000000x100",
    "dynamo_oldest_hint_age_seconds{": "600x100",
    'dynamo_site_lag_seconds{source="eu",target="us"': "0.2x100",
    "dynamo_oldest_unverified_arc_age_seconds{": "60x100",
    "dynamo_damaged_keys{": "0x100",
    "dynamo_conflicted_keys{": "0x10 3x5 0x85",
    'dynamo_avoided_nodes{peer="others"': "0x100",
    "dynamo_secret_rotating{": "0x10 1x30 0x60",
    "dynamo_restart_blocked{": "0x100",
    "dynamo_quarantined_keys{": "0x10 5x10 0x80",
    "dynamo_last_backup_timestamp_seconds{": "-86400x100",  # the test begins at time 0
    'dynamo_lost_keys{state="gone"': "0x100",
    'dynamo_lost_keys{state="healing"': "3x100",
    "dynamo_unreadable_ranges_total{": "0x100",
    "dynamo_oldest_tombstone_age_seconds{": "60x100",
    'dynamo_transfers{state="moving"': "4x100",
    'dynamo_transfers{state="waiting"': "0x10 2x10 0x80",
    "dynamo_disk_free_bytes{": "5000000000x100",
    "dynamo_disk_room_bytes{": "4280000000x100",
    "dynamo_disk_size_bytes{": "9000000000x100",
    "dynamo_disk_full_in_seconds{": "600000x100",
    'process_start_time_seconds{job="dynamo"': "1700000000x100",
    'dynamo_connection_limit_ratio{job="dynamo"': "0.2x100",
    'dynamo_ports_shut_total{job="dynamo"': "0x100",
    "dynamo_log_blocked_seconds{": "0.001x100",
    "dynamo_log_lines_dropped_total{": "0x100",
    'dynamo_gateway_requests_total{protocol="http",outcome="ok"': "0+600000x100",
    'dynamo_gateway_requests_total{protocol="http",outcome="not_found"': "0+600000x100",
    'dynamo_gateway_requests_total{protocol="redis",outcome="ok"': "0+6000x100",
    'dynamo_gateway_requests_total{protocol="redis",outcome="unsupported"': "0+600x100",
    'dynamo_gateway_requests_total{protocol="redis",outcome="unavailable"': "0+6x100",
}
# Alert -> the series that n1 reports instead.
ILL = {
    "DynamoNodeDown": {'up{job="dynamo"': "0x100"},
    "DynamoNodeNotReady": {"dynamo_ready{": "0x100"},
    "DynamoSplit": {'dynamo_peers{state="down"': "1x100"},
    "DynamoEventLoopLagHigh": {"dynamo_late_seconds{": "0.2x100"},
    "DynamoLinkLatencyHigh": {'dynamo_probe_round_trip_seconds{peer="n4"': "0.001x80 0.2x20"},
    "DynamoLinkPacketLoss": {'dynamo_probes_lost_ratio{peer="n4"': "0.2x100"},
    "DynamoClockSkew": {"dynamo_clock_ahead_seconds{": "-3x100"},
    "DynamoErrorRateHigh": {'dynamo_requests_total{kind="get",outcome="timed_out"': "0+600x100"},
    "DynamoGatewayErrorRateHigh": {  # below 1 % of all gateways, and of this one's two protocols
        'dynamo_gateway_requests_total{protocol="redis",outcome="unavailable"': "0+100x100"
    },
    "DynamoRequestLatencyHigh": {
        'dynamo_request_duration_seconds_bucket{kind="get",le="0.1"': "0+5000x100"
    },
    "DynamoHintBacklogHigh": {'dynamo_hint_bytes{home="n4"': "600000000x100"},
    "DynamoReplicationLagHigh": {'dynamo_site_lag_seconds{source="us",target="eu"': "0+60x100"},
    "DynamoAntiEntropyStalled": {"dynamo_oldest_unverified_arc_age_seconds{": "4000x100"},
    "DynamoCorruptKeys": {"dynamo_damaged_keys{": "1x100"},
    "DynamoKeysLost": {'dynamo_lost_keys{state="gone"': "28x100"},
    "DynamoDiskReadErrors": {"dynamo_unreadable_ranges_total{": "0x90 1x10"},
    "DynamoTombstonePurgeBlocked": {
        "dynamo_oldest_tombstone_age_seconds{": "90000x100",
        'dynamo_tombstones_kept_by{blocker="n4"': "1x100",
    },
    "DynamoRebalanceStalled": {'dynamo_transfers{state="waiting"': "2x100"},
    "DynamoDiskFillingUp": {"dynamo_disk_full_in_seconds{": "_x90 3600-60x10"},
    "DynamoDiskFull": {"dynamo_disk_free_bytes{": "800000000x100"},
    "DynamoFrequentRestarts": {
        'process_start_time_seconds{job="dynamo"': "1700000000x70 1700000100+100x30"
    },
    "DynamoFileDescriptorsLow": {'dynamo_connection_limit_ratio{job="dynamo"': "0.2x98 0.81x2"},
    "DynamoLogBlocked": {"dynamo_log_blocked_seconds{": "30+60x100"},
    "DynamoHintsOld": {"dynamo_oldest_hint_age_seconds{": "600+60x100"},
    "DynamoNodeAvoided": {'dynamo_avoided_nodes{peer="n2"': "1x100"},
    "DynamoUnresolvedSiblings": {"dynamo_conflicted_keys{": "1x100"},
    "DynamoSecretRotationUnfinished": {"dynamo_secret_rotating{": "1x100"},
    "DynamoKeysQuarantined": {"dynamo_quarantined_keys{": "5x100"},
    "DynamoBackupOverdue": {"dynamo_last_backup_timestamp_seconds{": "-172800x100"},
    "DynamoRestartBlocked": {"dynamo_restart_blocked{": "1x100"},
}


def scraped_series(instead: dict[str, str]) -> dict[str, str]:
    """Return the series that Prometheus scrapes when the first node reports `instead`."""
    series = {}
    for node in NODES:
        for start, values in (WELL | (instead if node == NODES[0] else {})).items():
            comma = "" if start.endswith("{") else ","
            series[f'{start}{comma}instance="{node}"}}'] = values
    return series


def promtool(folder: Path, *arguments: str) -> str:
    """Return promtool's errors, or "" if it succeeds."""
    if PROMTOOL is None:
        pytest.skip("needs promtool: apt-get install prometheus")
    shutil.copy(RULES, folder)
    done = subprocess.run(
        [PROMTOOL, *arguments], cwd=folder, capture_output=True, text=True, check=False, timeout=60
    )
    return done.stdout + done.stderr if done.returncode else ""


def run_rules(series: dict[str, str], checks: dict[str, Any], folder: Path) -> str:
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    case = {"interval": "1m", "input_series": inputs, **checks}
    page = {"rule_files": [RULES.name], "evaluation_interval": "1m", "tests": [case]}
    (folder / "test.yaml").write_text(yaml.safe_dump(page), "utf-8")
    return promtool(folder, "test", "rules", "test.yaml")


def fired(series: dict[str, str], expected: list[str], folder: Path) -> str:
    """Return promtool's errors, or "" if the expected alerts fire at the end and no other ever."""
    firing = 'ALERTS{alertstate="firing"}'
    samples = [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in expected]
    checks = [
        {"expr": f"group by (alertname) ({x})", "eval_time": "99m", "exp_samples": samples}
        for x in (firing, f"max_over_time({firing}[100m])")
    ]
    return run_rules(series, {"promql_expr_test": checks}, folder)


def test_each_alert_has_a_case() -> None:
    rules = yaml.safe_load(RULES.read_text("utf-8"))["groups"][0]["rules"]
    assert sorted(rule["alert"] for rule in rules) == sorted(ILL)


def test_each_alert_has_a_severity_and_a_runbook_that_can_be_shown(capsys: Out) -> None:
    rules = yaml.safe_load(RULES.read_text("utf-8"))["groups"][0]["rules"]
    assert {rule["labels"]["severity"] for rule in rules} == {"warning", "critical"}
    for runbook in {rule["annotations"]["runbook"] for rule in rules}:
        program, *arguments = shlex.split(runbook)
        heading = run_text(capsys, *arguments)[0].splitlines()[0]
        assert (program, arguments[0]) == ("dynamo", "docs")
        assert slug(heading.lstrip("# ")) == runbook.partition("#")[2]


def test_the_manual_names_only_existing_alerts() -> None:
    assert {"DynamoNodeDown"} <= {*re.findall(r"Dynamo\w+", PAGE)} <= {*ILL}


def test_the_configurations_in_the_manual_are_valid(tmp_path: Path) -> None:
    configs = [yaml.safe_load(x.text) for x in blocks(PAGE) if "scrape_" in x.text]
    del configs[0]["scrape_configs"][0]["kubernetes_sd_configs"]  # not in Debian's build
    for config in configs:
        (tmp_path / "prometheus.yaml").write_text(yaml.safe_dump(config), "utf-8")
        assert promtool(tmp_path, "check", "config", "prometheus.yaml") == ""


def test_healthy_ring_fires_no_alert(tmp_path: Path) -> None:
    assert fired(scraped_series({}), [], tmp_path) == ""


@pytest.mark.heavy
@pytest.mark.parametrize("name", ILL)
def test_each_fault_fires_only_its_own_alert(name: str, tmp_path: Path) -> None:
    assert fired(scraped_series(ILL[name]), [name], tmp_path) == ""


def test_a_ring_that_never_had_a_backup_fires_no_alert(tmp_path: Path) -> None:
    series = {name: x for name, x in scraped_series({}).items() if "last_backup" not in name}
    assert fired(series, [], tmp_path) == ""


# --- Thresholds -----------------------------------------------------------------------------------

# Situation -> the alert, and the series that differ from those of a healthy ring.
SITUATIONS = {
    "a burst of connections closes a port": (
        "DynamoFileDescriptorsLow",
        {'dynamo_ports_shut_total{job="dynamo",instance="n1"}': "0x97 1x3"},
    ),
    "a slow log drops lines": (
        "DynamoLogBlocked",
        {'dynamo_log_lines_dropped_total{instance="n1"}': "0x97 40x3"},
    ),
    "most nodes stall": (
        "DynamoEventLoopLagHigh",
        {f'dynamo_late_seconds{{instance="{name}"}}': "0.2x100" for name in NODES[:2]},
    ),
    "most links are slow": (
        "DynamoLinkLatencyHigh",
        {
            f'dynamo_probe_round_trip_seconds{{peer="n4",instance="{name}"}}': "0.001x80 0.2x20"
            for name in NODES[:2]
        },
    ),
    "the reserve exceeds a tenth of the disk": (
        "DynamoDiskFull",
        {'dynamo_disk_room_bytes{instance="n1"}': "400000000x100"},
    ),
}


@pytest.mark.parametrize("situation", SITUATIONS)
def test_alerts_fire_in_the_other_situations_that_they_cover(
    situation: str, tmp_path: Path
) -> None:
    name, series = SITUATIONS[situation]
    assert fired(scraped_series({}) | series, [name], tmp_path) == ""


def thresholds(name: str) -> list[float]:
    """Return the numbers, other than 0, with which an alert compares its metrics."""
    rules = yaml.safe_load(RULES.read_text("utf-8"))["groups"][0]["rules"]
    (expression,) = (rule["expr"] for rule in rules if rule["alert"] == name)
    products = re.findall(r"[<>] ([\d.]+(?: \* [\d.]+)*)", expression)
    return [math.prod(map(float, x.split(" * "))) for x in products if x != "0"]


def test_thresholds_match_the_limits_of_a_node_and_the_checks_of_doctor() -> None:
    defaults, slow_s = Config(), link_checks.SLOW_MS / 1000
    ratio_max = CONNECTION_LIMIT_RATIO_MAX
    expected = {
        "DynamoFileDescriptorsLow": [ratio_max],
        "DynamoLogBlocked": [LOG_BLOCKED_S],
        "DynamoHintBacklogHigh": [defaults.hint_bytes_max / 2],
        "DynamoHintsOld": [defaults.hint_window_ms / 1000 / 2],
        "DynamoDiskFull": [disk_checks.DISK_FREE_MIN, disk_checks.DISK_ROOM_MIN],
        "DynamoClockSkew": [node_checks.SKEW_S],
        "DynamoLinkPacketLoss": [link_checks.LOSS_RATIO],
        "DynamoLinkLatencyHigh": [slow_s],
        "DynamoEventLoopLagHigh": [
            slow_s,
            link_checks.OUTLIER_FACTOR,
            link_checks.SEVERE_LAG_MS / 1000,
        ],
    }
    assert {name: thresholds(name) for name in expected} == expected
    assert ratio_max < 1


def test_thresholds_are_within_what_the_metrics_can_report() -> None:
    (latency_s,) = thresholds("DynamoRequestLatencyHigh")
    assert latency_s * 1000 in BOUNDS_MS[:-1]
    (full_in_s,) = thresholds("DynamoDiskFillingUp")
    assert full_in_s * 1000 < forecast.PERIODS_MS[-1] * forecast.RISES_MAX * forecast.REACH


# --- Stopped nodes and network partitions ---------------------------------------------------------

DOWN, SPLIT = "DynamoNodeDown", "DynamoSplit"
GONE, FAILS = "is not discovered", "fails its scrapes"


class Reports(NamedTuple):
    """The numbers of peers that a running node reports."""

    up: int
    down: int = 0
    ready: bool = True


def ring_series(*phases: list[Reports | str]) -> dict[str, str]:
    """Return the series of nodes that spend five minutes in each phase and stay in the last."""
    series = {}
    for number, states in enumerate(zip(*phases, strict=True)):
        minutes = [state for state in states for _ in range(5)]
        minutes += states[-1:] * (100 - len(minutes))
        labels = f'job="dynamo",instance="n{number}"'
        series[f"up{{{labels}}}"] = " ".join(
            {GONE: "stale", FAILS: "0"}.get(x, "1") for x in minutes
        )
        for field, name in [
            ("up", f'dynamo_peers{{{labels},state="up"}}'),
            ("down", f'dynamo_peers{{{labels},state="down"}}'),
            ("ready", f"dynamo_ready{{{labels}}}"),
        ]:
            values = ("stale" if x in (GONE, FAILS) else int(getattr(x, field)) for x in minutes)
            series[name] = " ".join(map(str, values))
    return series


THREE, FOUR, FIVE = ([Reports(size - 1)] * size for size in (3, 4, 5))
LEFT = Reports(3, ready=False)  # has left a ring in which three nodes remain, and is still running
SCENARIOS = {
    "a scrape fails": ([THREE, [Reports(1, 1)] * 2 + [FAILS]], [DOWN]),
    "a pod vanishes": ([THREE, [Reports(1, 1)] * 2 + [GONE]], [DOWN]),
    "a pod was never discovered": ([[Reports(1, 1)] * 2 + [GONE]], [DOWN]),
    "two pods vanish": ([THREE, [Reports(0, 2), GONE, GONE]], [DOWN]),
    "all pods vanish": ([THREE, [GONE] * 3], [DOWN]),
    "one pod vanishes and one fails": ([FIVE, [Reports(2, 2)] * 3 + [GONE, FAILS]], [DOWN]),
    "a running node is not discovered": ([THREE, [*THREE[:2], GONE]], []),
    "a pod gets a new address": ([[*THREE, GONE], [GONE, *THREE]], []),
    "two nodes leave and stop": ([FIVE, [*THREE, LEFT, LEFT], [*THREE, GONE, GONE]], []),
    "a pod vanishes after a scale-down": (
        [FIVE, [*THREE, GONE, GONE], [Reports(1, 1)] * 2 + [GONE] * 3],
        [DOWN],
    ),
    "a pod vanishes while a former member runs": (
        [FOUR, [Reports(1, 1)] * 2 + [GONE, Reports(2, 1, ready=False)]],
        [DOWN, "DynamoNodeNotReady"],
    ),
    "a node is isolated": ([THREE, [Reports(1, 1)] * 2 + [Reports(0, 2)]], [SPLIT]),
    "a link breaks": ([THREE, [Reports(1, 1)] * 2 + [Reports(2)]], [SPLIT]),
    "the sides have the same size": ([FOUR, [Reports(1, 2)] * 4], [SPLIT]),
    "a node is isolated after a scale-down": (
        [FIVE, [*THREE, GONE, GONE], [Reports(1, 1)] * 2 + [Reports(0, 2), GONE, GONE]],
        [SPLIT],
    ),
    "a pod vanishes in a partition": ([FIVE, [Reports(1, 3)] * 4 + [GONE]], [DOWN, SPLIT]),
    "a scrape fails in a partition": ([FIVE, [Reports(1, 3)] * 4 + [FAILS]], [DOWN, SPLIT]),
}


@pytest.mark.parametrize("name", SCENARIOS)
def test_stopped_nodes_are_distinguished_from_network_partitions(name: str, tmp_path: Path) -> None:
    phases, expected = SCENARIOS[name]
    assert fired(ring_series(*phases), expected, tmp_path) == ""


@pytest.mark.parametrize(
    ("states", "labels", "summary"),
    [
        ([Reports(2, 1)] * 3 + [GONE], {}, "a node is down and missing from service discovery"),
        ([GONE] * 4, {"job": "dynamo"}, "service discovery finds no nodes"),
        (
            [Reports(2, 1)] * 3 + [FAILS],
            {"job": "dynamo", "instance": "n3"},
            "n3 is down or stalled",
        ),
    ],
)
def test_node_down_describes_its_cause_and_clears_when_the_node_is_removed(
    states: list[Reports | str], labels: dict[str, str], summary: str, tmp_path: Path
) -> None:
    rules = yaml.safe_load(RULES.read_text("utf-8"))["groups"][0]["rules"]
    (annotations,) = (rule["annotations"] for rule in rules if rule["alert"] == DOWN)
    labels = labels | {"severity": "critical"}
    alert = {"exp_labels": labels, "exp_annotations": annotations | {"summary": summary}}
    checks = [
        {"alertname": DOWN, "eval_time": "7m", "exp_alerts": [alert]},
        {"alertname": DOWN, "eval_time": "10m", "exp_alerts": []},
    ]
    series = ring_series(FOUR, states, [*THREE, GONE])
    assert run_rules(series, {"alert_rule_test": checks}, tmp_path) == ""
