"""The Prometheus alerts on the metrics page: each fires on its fault, and none on a healthy ring.

Needs `promtool` (Debian: apt-get install prometheus).
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.pages import DOCS, blocks

yaml = pytest.importorskip("yaml", reason="needs the test extra")
PROMTOOL = shutil.which("promtool")
pytestmark = pytest.mark.skipif(
    PROMTOOL is None, reason="needs promtool: apt-get install prometheus"
)

RULES = next(
    block.text
    for block in blocks((DOCS / "metrics.md").read_text("utf-8"))
    if block.text.startswith("groups:")
)
MINUTES = 100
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
    'dynamo_site_lag_seconds{source="eu",target="us"': "0.2x100",
    "dynamo_oldest_unverified_arc_age_seconds{": "60x100",
    "dynamo_damaged_keys{": "0x100",
    "dynamo_unreadable_ranges_total{": "0x100",
    "dynamo_oldest_tombstone_age_seconds{": "60x100",
    'dynamo_transfers{state="moving"': "4x100",
    'dynamo_transfers{state="waiting"': "2x100",
    "dynamo_disk_free_bytes{": "5000000000x100",
    "dynamo_disk_size_bytes{": "9000000000x100",
    'process_start_time_seconds{job="dynamo"': "1700000000x100",
    'process_open_fds{job="dynamo"': "100x100",
    'process_max_fds{job="dynamo"': "1024x100",
}
# Alert -> the series that n1 reports instead.
ILL = {
    "DynamoNodeDown": {'up{job="dynamo"': "0x100"},
    "DynamoNodeNotReady": {"dynamo_ready{": "0x100"},
    "DynamoSplit": {'dynamo_peers{state="down"': "1x100"},
    "DynamoNodeStandsStill": {"dynamo_late_seconds{": "0.2x100"},
    "DynamoLinkIsSlow": {'dynamo_probe_round_trip_seconds{peer="n4"': "0.001x80 0.2x20"},
    "DynamoLinkLosesMessages": {'dynamo_probes_lost_ratio{peer="n4"': "0.2x100"},
    "DynamoClockIsOff": {"dynamo_clock_ahead_seconds{": "-3x100"},
    "DynamoRequestsFail": {'dynamo_requests_total{kind="get",outcome="timed_out"': "0+600x100"},
    "DynamoSlow": {'dynamo_request_duration_seconds_bucket{kind="get",le="0.1"': "0+5000x100"},
    "DynamoHintsPileUp": {'dynamo_hint_bytes{home="n4"': "600000000x100"},
    "DynamoSiteLags": {'dynamo_site_lag_seconds{source="us",target="eu"': "0+60x100"},
    "DynamoNotCompared": {"dynamo_oldest_unverified_arc_age_seconds{": "4000x100"},
    "DynamoDamagedKeys": {"dynamo_damaged_keys{": "1x100"},
    "DynamoDiskLosesRows": {"dynamo_unreadable_ranges_total{": "0x90 1x10"},
    "DynamoTombstonesStay": {
        "dynamo_oldest_tombstone_age_seconds{": "90000x100",
        'dynamo_tombstones_kept_by{blocker="n4"': "1x100",
    },
    "DynamoTransfersStandStill": {'dynamo_transfers{state="moving"': "0x100"},
    "DynamoDiskFull": {"dynamo_disk_free_bytes{": "800000000x100"},
    "DynamoRestarts": {
        'process_start_time_seconds{job="dynamo"': "1700000000x70 1700000100+100x30"
    },
    "DynamoFewDescriptors": {'process_open_fds{job="dynamo"': "900x100"},
}


def scraped_series(instead: dict[str, str]) -> list[dict[str, str]]:
    """Return the series that Prometheus scrapes when the first node reports `instead`."""
    series = []
    for node in NODES:
        values = WELL | (instead if node == NODES[0] else {})
        for start, shown in values.items():
            comma = "" if start.endswith("{") else ","
            series.append({"series": f'{start}{comma}instance="{node}"}}', "values": shown})
    return series


def fired(instead: dict[str, str], expected: list[str], folder: Path) -> str:
    """Return promtool's complaints, or "" if exactly the expected alerts fire."""
    (folder / "rules.yaml").write_text(RULES, "utf-8")
    firing = {
        "expr": 'group by (alertname) (ALERTS{alertstate="firing"})',
        "eval_time": f"{MINUTES - 1}m",
        "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in expected],
    }
    case = {"interval": "1m", "input_series": scraped_series(instead), "promql_expr_test": [firing]}
    page = {"rule_files": ["rules.yaml"], "evaluation_interval": "1m", "tests": [case]}
    (folder / "test.yaml").write_text(yaml.safe_dump(page), "utf-8")
    assert PROMTOOL is not None
    done = subprocess.run(
        [PROMTOOL, "test", "rules", "test.yaml"],
        cwd=folder, capture_output=True, text=True, check=False, timeout=60,
    )  # fmt: skip
    return done.stdout + done.stderr if done.returncode else ""


def test_each_alert_has_a_case() -> None:
    rules = yaml.safe_load(RULES)["groups"][0]["rules"]
    assert [rule["alert"] for rule in rules] == list(ILL)


def test_healthy_ring_fires_no_alert(tmp_path: Path) -> None:
    assert fired({}, [], tmp_path) == ""


@pytest.mark.parametrize("name", ILL)
def test_each_fault_fires_only_its_own_alert(name: str, tmp_path: Path) -> None:
    assert fired(ILL[name], [name], tmp_path) == ""
