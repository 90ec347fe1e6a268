"""`dynamo config init` makes each host a zone if hosts have several nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from dynamo.cli.common import exits
from dynamo.core.cluster.hosts import ZONE_CHARS_MAX
from dynamo.core.cluster.items import KINDS
from dynamo.core.cluster.ring import OwnershipTable
from dynamo.server.config import load
from tests.support.commands import run_json, run_text

pytestmark = pytest.mark.thorough

A, B, C, D = (f"127.0.0.{number}" for number in range(2, 6))


@pytest.fixture
def init(tmp_path, monkeypatch, capsys):
    """Return a function that runs the command, and returns its result with each node's settings."""
    monkeypatch.chdir(tmp_path)

    def run(hosts, *options):
        result = run_json(capsys, "config", "init", "--hosts", ",".join(hosts), *options)
        return result | {"nodes": [load(Path(file), {}, make=False) for file in result["files"]]}

    return run


def zones(result):
    return [node.me.zone for node in result["nodes"]]


def test_nodes_per_host_puts_the_replicas_of_each_partition_on_different_hosts(init):
    result = init([A, B, C], "--nodes-per-host", "2")
    members = result["nodes"][0].members
    assert [(x.host, x.client_port, x.zone) for x in members] == [
        (host, port, host) for host in (A, B, C) for port in (7001, 7002)
    ]
    table = OwnershipTable(members, 3, 64)
    assert all(len({table.members[x].host for x in table.owners(p)}) == 3 for p in range(64))
    assert "dynamo cluster scatter-width 4" in result["next"]
    assert "warnings" not in result


@pytest.mark.parametrize("hosts", [[A, B, C], [A, A, A], ["localhost", "127.0.0.1"]])
def test_a_ring_with_one_host_or_one_node_per_host_has_no_zones(init, hosts):
    result = init(hosts)
    assert zones(result) == [""] * len(hosts)
    assert "warnings" not in result


def test_spellings_of_a_host_share_its_zone_and_ports(init):
    result = init(["db1", "DB1.", "db2", "db2", "db3", "db3"])
    assert zones(result)[:2] == ["db1", "db1"]
    assert [node.client.port for node in result["nodes"][:2]] == [7001, 7002]


def test_long_host_names_give_distinct_zones_that_other_nodes_accept(init):
    prefix = "a" * 60 + ".example."
    names = {*zones(init([f"{prefix}x", f"{prefix}y"], "--nodes-per-host", "2"))}
    assert [len(name) for name in names] == [ZONE_CHARS_MAX] * 2
    assert {KINDS["n"].parse([1, A, 1, 2, name]).zone for name in names} == names


@pytest.mark.parametrize(
    ("hosts", "text"), [([A, A, B, B], "at least 3 hosts"), ([A, A, A, B, C], "smaller hosts")]
)
def test_too_few_or_unequal_hosts_cause_a_warning(init, hosts, text):
    result = init(hosts)
    assert zones(result) == hosts
    assert text in result["warnings"][0]


def test_overwriting_the_files_of_a_ring_keeps_its_zones(init):
    hosts = [A, A, B, B, C, C]
    for file in map(Path, init(hosts)["files"]):
        lines = file.read_text().splitlines(keepends=True)
        file.write_text("".join(line for line in lines if not line.startswith("zone")))
    result = init(hosts, "--force")
    assert zones(result) == [""] * 6
    assert "may share a host" in result["warnings"][0]


def test_joining_nodes_get_host_zones_in_a_ring_that_has_them(init):
    init([A, B, C], "--nodes-per-host", "2")
    result = init([A, D, D], "--join", "n1.toml")
    assert zones(result) == [A, D, D]
    assert {seed.partition(":")[0] for seed in result["nodes"][0].seeds} == {A, B, C, D}
    assert zones(init(["127.0.0.6"], "--join", "n9.toml")) == ["127.0.0.6"]
    assert zones(init([A], "--join", "n1.toml", "--zone", "rack")) == ["rack"]


def test_joining_nodes_get_no_host_zone_in_a_ring_without_them(init):
    init([A, B, C])
    assert zones(init([A, D], "--join", "n1.toml", "--nodes-per-host", "2")) == [""] * 4


def test_a_joining_node_shares_the_rack_of_its_host(init):
    init([A, B, C], "--nodes-per-host", "2")
    first = Path("n1.toml")
    first.write_text(first.read_text().replace('zone = "127.0.0.', 'zone = "rack'))
    assert zones(init([B, D], "--join", "n1.toml")) == ["rack3", ""]


@pytest.mark.parametrize("options", [[], ["--hosts", f"{A},{A}"], ["--hosts", A, "--nodes", "2"]])
def test_nodes_per_host_needs_a_list_of_distinct_hosts(init, capsys, options):
    run_text(capsys, "config", "init", "--nodes-per-host", "2", *options, code=exits.USAGE)
    assert not [*Path().iterdir()]
