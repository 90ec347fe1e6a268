"""Settings are checked against the host's memory and the limits of control groups."""

from __future__ import annotations

import logging
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from dynamo.server.config import Settings, load
from dynamo.server.startup import memory_check, memory_limit
from dynamo.server.startup.memory_check import MemoryCheck, memory_problem, needed_bytes
from dynamo.server.startup.memory_limit import CONTROL_GROUP, HOST, lowest_limit
from tests.support import ROOT
from tests.support.commands import run_json

pytestmark = pytest.mark.thorough

MIB, GIB = 1 << 20, 1 << 30
UNLIMITED_V1 = 9223372036854771712
V1 = "40 36 0:36 {} /cg rw,relatime shared:9 - cgroup cgroup rw,memory\n"
V2 = "46 36 0:42 {} /cg rw,relatime - cgroup2 cgroup2 rw,nsdelegate\n"


@pytest.fixture(autouse=True)
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A host of 24 GiB whose /proc and control groups are in `tmp_path`."""
    monkeypatch.setattr(memory_limit, "ROOT", tmp_path)
    monkeypatch.setattr(memory_limit, "host_bytes", lambda: 24 * GIB)


def write_groups(root: Path, groups: str, mounts: str, files: dict[str, object]) -> None:
    contents = {f"cg/{name}": value for name, value in files.items()}
    for name, value in {
        "proc/self/cgroup": groups,
        "proc/self/mountinfo": mounts,
        **contents,
    }.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{value}\n")


def settings_with(root: Path, node: str = "") -> Settings:
    identity = 'name = "n1"\nclient = "127.0.0.1:7001"\npeer = "127.0.0.1:7101"'
    (root / "n1.toml").write_text(f"[node]\n{identity}\n{node}\n[[members]]\n{identity}\n")
    return load(root / "n1.toml", {}, make=False)


@pytest.mark.parametrize(
    ("groups", "mounts", "files"),
    [
        ("0::/a/b", V2.format("/"), {"a/b/memory.max": GIB, "a/memory.max": "max"}),
        ("0::/a/b", V2.format("/"), {"a/b/memory.max": 2 * GIB, "a/memory.max": GIB}),
        ("0::/a", V2.format("/"), {"a/memory.max": "max", "a/memory.high": GIB}),
        ("0::/", V2.format("/"), {"memory.max": GIB}),
        ("0::/../elsewhere", V2.format("/"), {"memory.max": GIB}),
        ("4:memory:/a/b\n0::/", V1.format("/"),
         {"a/b/memory.limit_in_bytes": UNLIMITED_V1, "a/memory.limit_in_bytes": GIB}),
        ("4:cpu,memory:/my pod/b", V1.format("/my\\040pod"), {"b/memory.limit_in_bytes": GIB}),
        ("4:memory:/docker/1f", V1.format("/docker/1f"),
         {"memory.stat": f"rss 1\nhierarchical_memory_limit {GIB}"}),
    ],
    ids=["v2", "v2 parent", "v2 high", "v2 container", "v2 outside its namespace", "v1 parent",
         "v1 mounted subtree", "v1 hidden parent"],
)  # fmt: skip
def test_the_lowest_limit_of_a_control_group_applies(
    tmp_path: Path, groups: str, mounts: str, files: dict[str, object]
) -> None:
    write_groups(tmp_path, groups, mounts, files)
    assert lowest_limit() == (GIB, CONTROL_GROUP)


@pytest.mark.parametrize("limit", [UNLIMITED_V1, "", "unreadable"])
def test_the_hosts_memory_applies_without_a_lower_limit(tmp_path: Path, limit: object) -> None:
    assert lowest_limit() == (24 * GIB, HOST)
    files = {"a/memory.limit_in_bytes": limit, "sibling/memory.limit_in_bytes": GIB}
    write_groups(tmp_path, "4:memory:/a\n3:cpu:/sibling", V1.format("/") + "garbage", files)
    assert lowest_limit() == (24 * GIB, HOST)


def test_the_default_settings_need_what_the_manual_says(tmp_path: Path) -> None:
    assert GIB - 2 * MIB < needed_bytes(settings_with(tmp_path)) <= GIB
    assert "Allow 1 GiB per node" in (ROOT / "dynamo/docs/operating/deploy.md").read_text()


def test_an_in_memory_node_needs_no_cache(tmp_path: Path) -> None:
    node = f'cache_bytes = {512 * GIB}\ndurability = "memory"'
    assert memory_problem(settings_with(tmp_path, node)) == ""


def test_config_check_warns_of_a_cache_that_exceeds_the_hosts_memory(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = str(tmp_path / "n1.toml")
    settings_with(tmp_path)
    assert run_json(capsys, "config", "check", file)["warnings"] == []
    settings_with(tmp_path, f"cache_bytes = {512 * GIB}")
    (warning,) = run_json(capsys, "config", "check", file)["warnings"]
    assert "525,280 MiB of memory, but the host has 24,576 MiB" in warning


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(memory_check, "log", logging.getLogger("memory"))
    return SimpleNamespace(configured={}, stats=Counter())


def test_a_node_warns_once_of_a_low_limit_and_notices_when_it_is_raised(
    tmp_path: Path, node: Any, caplog: pytest.LogCaptureFixture
) -> None:
    write_groups(tmp_path, "0::/", V2.format("/"), {"memory.max": 512 * MIB})
    check = MemoryCheck(settings_with(tmp_path), node)
    check.poll(0)
    check.poll(memory_check.LIMIT_CHECK_MS)
    assert "the control group's limit is 512 MiB" in node.configured["memory_problem"]
    assert len(caplog.records) == 1
    write_groups(tmp_path, "0::/", V2.format("/"), {"memory.max": GIB})
    check.poll(2 * memory_check.LIMIT_CHECK_MS)
    assert node.configured["memory_problem"] == ""


def test_a_full_budget_is_reported_until_the_rejections_have_stopped(
    tmp_path: Path, node: Any, caplog: pytest.LogCaptureFixture
) -> None:
    check, reported = MemoryCheck(settings_with(tmp_path), node), []
    for now_ms, rejections in [(0, 0), (1_000, 5), (9_000, 6), (18_000, 6), (19_000, 6)]:
        node.stats["over_budget"] = rejections
        check.poll(now_ms)
        reported.append(node.configured["over_budget"])
    assert reported == [False, True, True, True, False]
    assert len(caplog.records) == 1
