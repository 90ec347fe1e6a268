"""Settings from the environment alone, and edits to settings that a ring has stored."""

from __future__ import annotations

import socket
import time
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from dynamo.core.base.config import Config
from dynamo.core.base.spaces import RING
from dynamo.core.cluster import fixed_settings
from dynamo.core.cluster.ring import Member, OwnershipTable
from dynamo.core.node import Node
from dynamo.server.config import DEFAULT_FILE, ConfigError, load
from dynamo.server.lifecycle import Lifecycle
from dynamo.server.network import discovery
from dynamo.server.security.key_generation import shared_secrets
from dynamo.storage import MemoryStore, open_store
from tests.support.commands import Out, run_json
from tests.support.fakes.cluster_state import cluster_state

pytestmark = pytest.mark.thorough


@pytest.fixture
def environ(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(socket, "gethostname", lambda: "dynamo-4.example")
    assert len(shared_secrets(tmp_path / "secrets")) == 3
    assert shared_secrets(tmp_path / "secrets") == []
    return {
        "DYNAMO_CLUSTER_SEEDS": "dynamo",
        "DYNAMO_CLUSTER_BOOTSTRAP_EXPECT": "3",
        "DYNAMO_CLUSTER_SECRET_FILE": "secrets/cluster.secret",
    }


def members(zones: str) -> list[Member]:
    return [Member(f"n{i}", "127.0.0.1", i, 10 + i, zone) for i, zone in enumerate(zones, 1)]


def test_a_node_needs_no_file(environ: dict[str, str]) -> None:
    settings = load(DEFAULT_FILE, environ)
    assert (settings.name, settings.seeds, settings.auth_mode) == (
        "dynamo-4",
        ["dynamo:7101"],
        "keys",
    )
    assert settings.founders == ("dynamo-0", "dynamo-1", "dynamo-2")
    with pytest.raises(ConfigError, match="no configuration file"):
        load(Path("misspelled.toml"), environ)


@pytest.mark.parametrize(
    ("variable", "value", "message"),
    [
        ("NODE_KEY_FILE", "", "no authentication"),
        ("NODE_NAME", "3fa9c1", "DYNAMO_CLUSTER_FOUNDERS"),
        ("NODE_LISTEN", "eth0", "IPv4 address"),
        ("CLUSTER_BOOTSTRAP_EXPECT", "10", "1 to 9 founders"),
        ("CLUSTER_FOUNDERS", "a,a,b", "3 distinct names"),
        ("CLUSTER_SEEDS", "10.0.0", "host name"),
        ("CLUSTER_SEEDS", "a..b", "host name"),
    ],
)
def test_invalid_variables(
    environ: dict[str, str], variable: str, value: str, message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        load(DEFAULT_FILE, environ | {f"DYNAMO_{variable}": value})


@pytest.mark.parametrize("service", ["DYNAMO_NODE", "DYNAMO_NODE_0", "DYNAMO_CLUSTER_PORT"])
def test_the_variables_of_a_kubernetes_service_are_not_settings(
    environ: dict[str, str], service: str
) -> None:
    suffixes = ["SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_CLIENT_PORT", "PORT"]
    suffixes += [f"PORT_7001_TCP{x}" for x in ("", "_PROTO", "_PORT", "_ADDR")]
    links = {f"{service}_{suffix}": "7001" for suffix in suffixes}
    settings = load(DEFAULT_FILE, environ | links | {"DYNAMO_NODE_NAME": "dynamo-1"})
    assert settings.name == "dynamo-1"
    for mistake in ("DYNAMO_NODE_DRAIN", "DYNAMO_NODE_PEER_PORT"):
        with pytest.raises(ConfigError, match=mistake):
            load(DEFAULT_FILE, environ | links | {mistake: "1"})
    with pytest.raises(ConfigError, match="DYNAMO_NODE_PORT"):
        load(DEFAULT_FILE, environ | {"DYNAMO_NODE_PORT": "7001"})


@pytest.mark.parametrize(
    ("host", "listens"), [("dynamo-4", "0.0.0.0"), ("DYNAMO-4.lan", "0.0.0.0"), ("x", "127.0.1.1")]
)
def test_a_host_name_that_the_machine_maps_to_loopback_stays_reachable(
    environ: dict[str, str], host: str, listens: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(discovery, "_resolve", lambda host: ["127.0.1.1"])
    settings = load(DEFAULT_FILE, environ | {"DYNAMO_NODE_CLIENT": f"{host}:7001"})
    with closing(discovery.Discovery(settings)) as resolver:
        while not (address := resolver.own_address()):
            time.sleep(0.001)
        placed = resolver.settings_at(address)
    assert (placed.bound(placed.peer).host, placed.me.host) == (listens, host)


@pytest.mark.parametrize(
    ("addresses", "message"), [(["127.0.0.9"], "same cluster name and secret"), ([], "no seed")]
)
def test_a_node_that_finds_no_other_node_logs_why(
    environ: dict[str, str],
    addresses: list[str],
    message: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(discovery, "_resolve", lambda host: addresses)
    settings = load(DEFAULT_FILE, environ | {"DYNAMO_NODE_CLIENT": "127.0.0.1:7001"})
    node = Node(settings.config, settings.me, [], settings.cluster, MemoryStore(), Random(1))
    with closing(discovery.Discovery(settings)) as resolver:
        while len(resolver.seeds()) < len(addresses):
            time.sleep(0.001)
        lifecycle = Lifecycle(settings, node, resolver, "127.0.0.1")
        for now_ms in range(0, 60_000, 1_000):
            lifecycle.is_over(now_ms)
    assert caplog.text.count(message) == 1


@pytest.mark.parametrize(("name", "value"), [("n", "5"), ("n", "2"), ("partitions", "64")])
def test_config_check_names_an_edited_fixed_setting(
    environ: dict[str, str], name: str, value: str, monkeypatch: pytest.MonkeyPatch, capsys: Out
) -> None:
    settings = load(DEFAULT_FILE, environ)
    store = open_store(settings.data_dir, "fsync", settings.label, settings.name)
    cluster_state(settings.config, settings.me, [settings.me], store)
    store.commit(sync=True)
    store.close(clean=True)
    for variable, text in environ.items():
        monkeypatch.setenv(variable, text)
    assert run_json(capsys, "config", "check")["differences"] == []
    monkeypatch.setenv(f"DYNAMO_CLUSTER_{name.upper()}", value)
    (difference,) = run_json(capsys, "config", "check", code=2)["differences"]
    assert difference.startswith("environment: ")
    assert f"n = {value} is ignored" in difference or f"{value} partitions" in difference


@pytest.mark.parametrize(("nodes", "configured"), [(4, 5), (4, 2), (3, 1), (2, 3)])
def test_n_is_derived_from_a_store_that_has_not_recorded_it(nodes: int, configured: int) -> None:
    store, ring = MemoryStore(), members("a" * nodes)
    cluster_state(Config(partitions=8), ring[0], ring, store)
    rows = dict(store.scan(RING))
    assert fixed_settings.KEY not in rows
    assert fixed_settings.with_stored_n(Config(n=configured, partitions=8), rows).n == 3


@pytest.mark.parametrize(("zones", "share"), [("aabb", 0.5), ("aabbcc", 0), ("abc", 0)])
def test_the_share_of_keys_without_a_read_quorum_when_a_zone_fails(
    zones: str, share: float
) -> None:
    table = OwnershipTable(members(zones), 3, 1024)
    left = [sum(table.members[x].zone != "a" for x in each.current) for each in table.ownerships]
    assert sum(count < 2 for count in left) / 1024 == share
