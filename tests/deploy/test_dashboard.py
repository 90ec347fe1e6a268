"""The Grafana dashboard and the alerts, against a real Prometheus that scrapes real nodes.

Needs `prometheus` (Debian: apt-get install prometheus).
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from itertools import combinations, dropwhile
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

import dynamo
from dynamo.admin.progress import wait_until
from dynamo.embedded.processes import NodeProcess, free_ports
from tests.support import ROOT
from tests.support.commands import Out, run_json, run_text
from tests.support.servers.gateway import Api
from tests.support.servers.serving import served

pytestmark = pytest.mark.thorough

yaml = pytest.importorskip("yaml", reason="needs the test extra")

DEPLOY = ROOT / "dynamo" / "deploy"
DASHBOARD = json.loads((DEPLOY / "dashboard.json").read_text("utf-8"))
PANELS = [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]
RULES = yaml.safe_load((DEPLOY / "alerts.yaml").read_text("utf-8"))["groups"][0]["rules"]
VARIABLES = {"$job": "dynamo", "$instance": ".*", "$__rate_interval": "5m"}
VARIABLES |= {"$gateway_job": "dynamo-gateway", "$gateway_instance": ".*"}
SELECTOR = re.compile(r"\b(?:(?:dynamo|process)_\w+|up(?=\{))(?:\{[^}]*\})?")
GROUPING = re.compile(r"\b(?:by|on) \(([^)]*)\)")
COMPARISON = re.compile(r" (>|<|==) ")
LABEL = re.compile(r"\{\{(\w+)\}\}|\$labels\.(\w+)")
ONLY_WITH_A_FAULT = "dynamo_disk_full_in_seconds"  # `tests/docs/test_operations.py` checks its name


def test_every_panel_is_described_and_uses_the_selected_data_source() -> None:
    source = {"type": "prometheus", "uid": "${datasource}"}
    variable = DASHBOARD["templating"]["list"][0]
    assert (variable["name"], variable["type"]) == ("datasource", "datasource")
    for panel in PANELS:
        assert panel["description"]
        assert panel["fieldConfig"]["defaults"]["unit"]
        assert all(each["datasource"] == source for each in (panel, *panel["targets"]))
        for target in panel["targets"]:
            for selector in SELECTOR.findall(target["expr"]):
                kind = "gateway_" if selector.startswith("dynamo_gateway_") else ""
                assert f'{{job="${kind}job", instance=~"${kind}instance"' in selector


def test_panels_have_distinct_ids_and_do_not_overlap() -> None:
    for one, other in combinations(DASHBOARD["panels"], 2):
        a, b = one["gridPos"], other["gridPos"]
        assert one["id"] != other["id"]
        assert not all(a[x] < b[x] + b[size] and b[x] < a[x] + a[size] for x, size in ("xw", "yh"))


def test_descriptions_point_to_existing_sections(capsys: Out) -> None:
    for topic in re.findall(r"dynamo docs ([\w#-]+)", json.dumps(DASHBOARD)):
        run_text(capsys, "docs", topic)


class Prometheus:
    """A client of the query API."""

    def __init__(self, port: int) -> None:
        self.port = port

    def query(self, expression: str) -> list[dict[str, Any]]:
        """Return the series that have a number, or none while the server is starting."""
        for name, value in VARIABLES.items():
            expression = expression.replace(name, value)
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=60)) as connection:
            try:
                connection.request("GET", f"/api/v1/query?{urlencode({'query': expression})}")
            except ConnectionRefusedError:
                return []
            response = connection.getresponse()
            body = response.read()
        if response.status == 503:
            return []
        assert response.status == 200, (expression, body)
        return [x for x in json.loads(body)["data"]["result"] if x["value"][1] != "NaN"]

    def has(self, expression: str, labels: set[str]) -> bool:
        """Return whether an expression has series, and these labels among them."""
        series = self.query(expression)
        return bool(series) and labels <= {name for x in series for name in x["metric"]}


@contextmanager
def scraping(jobs: dict[str, list[int]], port: int, folder: Path) -> Iterator[Prometheus]:
    scrapes = [
        {"job_name": job, "static_configs": [{"targets": [f"127.0.0.1:{x}" for x in ports]}]}
        for job, ports in jobs.items()
    ]
    config = {
        "global": {"scrape_interval": "1s"},
        "rule_files": [str(DEPLOY / "alerts.yaml")],
        "scrape_configs": scrapes,
    }
    (folder / "prometheus.yaml").write_text(yaml.safe_dump(config), "utf-8")
    options = [f"--web.listen-address=127.0.0.1:{port}", "--storage.tsdb.path=series"]
    command = ["prometheus", "--config.file=prometheus.yaml", "--log.level=warn", *options]
    with subprocess.Popen(command, cwd=folder) as process:
        try:
            yield Prometheus(port)
        finally:
            process.kill()


def expected_series() -> Iterator[tuple[str, set[str]]]:
    """Yield each expression that must have data, with the labels that it must have."""
    shown = [(x["expr"], x["legendFormat"]) for panel in PANELS for x in panel["targets"]]
    # As `bool` comparisons, the conditions of an alert have a result on a healthy ring too.
    shown += [(COMPARISON.sub(r" \1 bool ", x["expr"]), x["annotations"]["summary"]) for x in RULES]
    for expression, text in shown:
        if ONLY_WITH_A_FAULT in expression:
            continue
        yield expression, {"".join(names) for names in LABEL.findall(text)}
        # A misspelt selector or grouping label could hide in an `or` or an aggregation.
        selectors = SELECTOR.findall(expression)
        yield from ((selector, set()) for selector in selectors)
        grouped = {x for names in GROUPING.findall(expression) for x in re.findall(r"\w+", names)}
        yield " or ".join(selectors), grouped
    for variable in DASHBOARD["templating"]["list"][1:]:
        selector, label = re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]).groups()
        yield selector, {label}


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.skipif(not shutil.which("prometheus"), reason="needs prometheus")
def test_every_query_returns_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Out
) -> None:
    pytest.importorskip("prometheus_client", reason="needs the metrics extra")
    ports, launch = {}, NodeProcess.launch

    def launch_with_metrics(process: NodeProcess, sections: Any, *more: Any, **named: Any) -> None:
        (ports[process.name],) = free_ports(1)
        node = sections["node"] | {"metrics": f"127.0.0.1:{ports[process.name]}"}
        launch(process, sections | {"node": node}, *more, **named)

    monkeypatch.setattr(NodeProcess, "launch", launch_with_metrics)
    gateway_ports = free_ports(1)
    gateway = ("gateway", "--port", "0", "--metrics", f"127.0.0.1:{gateway_ports[0]}")
    with (
        dynamo.local(sites={"eu": 2, "us": 1}, n=1, r=1, w=1, partitions=4, auth=False) as ring,
        ring.client(timeout=60) as kv,
        served(*gateway, "--url", ring.url) as url,
        scraping(
            {"dynamo": [*ports.values()], "dynamo-gateway": gateway_ports},
            free_ports(1)[0],
            tmp_path,
        ) as prometheus,
    ):
        for value in 1, 2:
            kv.put("conflict", value, context=None)
        run_json(capsys, "backup", str(tmp_path / "saved"), "--fetch", "--url", ring.url)
        missing = [*expected_series(), ("max(dynamo_conflicted_keys) == 1", set())]

        def has_all_data() -> bool:
            for _ in range(16):  # latency is sampled
                kv.read("conflict")
            Api(url, "default").get("/keys/missing")
            missing[:] = dropwhile(lambda expected: prometheus.has(*expected), missing)
            return not missing

        assert wait_until(has_all_data, 100, 0.5), missing[0]
        assert "dynamo top --by conflicts" in run_text(capsys, "status", "--url", ring.url)[1]
        nodes = run_json(capsys, "status", "--url", ring.url)["nodes"]
        assert max(node["conflicts"] for node in nodes) == 1
