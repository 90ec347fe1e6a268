"""`dynamo config` and the setting `cluster.first_site`."""

from __future__ import annotations

from pathlib import Path

import pytest

from dynamo.cli.common import exits
from dynamo.server.config import ConfigError, load
from tests.support.commands import Out, run_json, run_text

pytestmark = pytest.mark.thorough


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_joining_nodes_inherit_the_first_site_and_unpinned_quorums(capsys: Out) -> None:
    files = run_json(capsys, "config", "init", "ring", "--nodes", "2", "--site", "eu")["files"]
    report = run_json(capsys, "config", "init", "--join", files[0], "--nodes", "2", "--site", "us")
    assert report["next"][-4:] == [
        "dynamo cluster join n3 n4 --site us",
        "dynamo cluster replicas us=3",
        "dynamo cluster plan",
        "dynamo cluster commit",
    ]
    files += report["files"]
    for file in files:
        config = load(Path(file), {}, make=False).config
        assert (config.first_site, config.n, config.r, config.w) == ("eu", 3, 0, 0)
    assert run_json(capsys, "config", "check", *files)["differences"] == []
    report = run_json(capsys, "config", "init", "--join", files[-1], "--site", "eu")
    assert report["next"][-3:-1] == ["dynamo cluster join n5 --site eu", "dynamo cluster plan"]


def test_joining_nodes_inherit_the_ports_metrics_and_engine(capsys: Out) -> None:
    ports = ["--client-port", "8001", "--peer-port", "8101"]
    run_json(capsys, "config", "init", "--hosts", "127.0.0.2", "--engine", "sqlite", *ports)
    first = Path("dynamo.toml")
    first.write_text(first.read_text().replace('# metrics = "127.0.0.1', 'metrics = "127.0.0.2'))
    hosts = "127.0.0.3,127.0.0.3,127.0.0.2"
    report = run_json(
        capsys, "config", "init", "--join", first.name, "--hosts", hosts, "--site", "us"
    )
    nodes = [load(Path(file), {}, make=False) for file in report["files"]]
    assert {node.engine for node in nodes} == {"sqlite"}
    assert all("--site us" in Path(file).read_text() for file in report["files"])
    for node in nodes:
        assert 8001 <= node.client.port == node.peer.port - 100 < 8010
        assert (node.metrics.host, node.metrics.port) == (node.client.host, node.client.port + 1100)
    assert len({node.metrics for node in [*nodes, load(first, {}, make=False)]}) == 4


def test_files_without_a_named_site_omit_the_setting(capsys: Out) -> None:
    run_json(capsys, "config", "init")
    run_json(capsys, "config", "init", "--join", "dynamo.toml", "--site", "us")
    for file in ("dynamo.toml", "n2.toml"):
        assert "first_site" not in Path(file).read_text()


def test_the_environment_overrides_the_first_site(
    capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_json(capsys, "config", "init", "--site", "eu")
    monkeypatch.setenv("DYNAMO_CLUSTER_FIRST_SITE", "1")
    assert run_json(capsys, "config", "show")["settings"]["cluster.first_site"]["value"] == "1"
    assert load(Path("dynamo.toml"), {"DYNAMO_CLUSTER_FIRST_SITE": "1"}).config.first_site == "1"


def test_check_reports_files_with_different_first_sites(capsys: Out) -> None:
    files = run_json(capsys, "config", "init", "--nodes", "2", "--site", "eu")["files"]
    Path(files[1]).write_text(Path(files[1]).read_text().replace('"eu"', '"us"'))
    (difference,) = run_json(capsys, "config", "check", *files, code=exits.USAGE)["differences"]
    assert "first site" in difference


@pytest.mark.parametrize("name", ["", "a b", "*", "@n1", 'e"u', "x" * 33])
def test_an_invalid_site_name_is_rejected(name: str, capsys: Out) -> None:
    assert "site name" in run_text(capsys, "config", "init", "--site", name, code=exits.USAGE)[1]
    assert list(Path().iterdir()) == []
    run_json(capsys, "config", "init")
    with pytest.raises(ConfigError, match="site name"):
        load(Path("dynamo.toml"), {"DYNAMO_CLUSTER_FIRST_SITE": name})


def test_a_site_in_the_node_section_is_rejected_with_the_command_to_use(capsys: Out) -> None:
    run_json(capsys, "config", "init")
    file = Path("dynamo.toml")
    file.write_text(file.read_text().replace("[node]", '[node]\nsite = "us"'))
    with pytest.raises(ConfigError, match="cluster join NODE --site"):
        load(file, {})
