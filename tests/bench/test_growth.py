"""`scale --cap`, the control groups that limit its nodes, and the list of goals."""

from __future__ import annotations

import errno
import json
from contextlib import suppress
from pathlib import Path

import pytest

from bench import __main__ as command
from bench import arguments, listing
from bench.common.cpu_limits import CpuLimits
from bench.scale import growth

pytestmark = pytest.mark.thorough


V1_MOUNT = "30 25 0:26 / {} rw shared:9 - cgroup cgroup rw,cpu,cpuacct"
V2_MOUNT = "31 25 0:27 / {} rw - cgroup2 cgroup2 rw"


def fake_proc(folder: Path, membership: str, mount: str) -> Path:
    """Describe a process in the group /user/session of a hierarchy in `folder`."""
    (folder / "user" / "session").mkdir(parents=True)
    (folder / "cgroup").write_text(f"3:cpuset:/\n{membership}:/user/session\n")
    (folder / "mountinfo").write_text(mount.format(folder))
    return folder


@pytest.fixture
def kernel_rmdir(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove a folder with its files, as the kernel does for a control group."""
    rmdir = Path.rmdir

    def remove(folder: Path) -> None:
        for file in folder.iterdir():
            file.unlink()
        rmdir(folder)

    monkeypatch.setattr(Path, "rmdir", remove)


@pytest.mark.usefixtures("kernel_rmdir")
@pytest.mark.parametrize(
    ("membership", "mount", "parent", "settings"),
    [
        ("1:cpu,cpuacct", V1_MOUNT, "user/session", ["50000", "5000"]),
        ("0:", V2_MOUNT, "user", ["5000 50000"]),
    ],
)
def test_a_process_is_limited_by_a_new_group_that_an_interrupt_removes(
    tmp_path: Path, membership: str, mount: str, parent: str, settings: list[str]
) -> None:
    proc = fake_proc(tmp_path, membership, mount)
    (tmp_path / "user" / "cgroup.subtree_control").write_text("cpu memory\n")
    before = sorted(tmp_path.rglob("*"))
    with suppress(KeyboardInterrupt), CpuLimits(0.1, 50, proc) as limits:
        limits.add(1234)
        (members,) = (tmp_path / parent).glob("*/cgroup.procs")
        written = [file.read_text() for file in sorted(members.parent.iterdir())]
        raise KeyboardInterrupt
    assert written == ["1234", *settings]
    assert sorted(tmp_path.rglob("*")) == before


def test_limits_without_the_controller_or_permission_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def deny(folder: Path) -> None:
        raise PermissionError(errno.EACCES, "Permission denied")

    proc = fake_proc(tmp_path, "0:", V2_MOUNT)
    with pytest.raises(ValueError, match="controller is not available"):
        CpuLimits(0.1, 100, proc)
    (tmp_path / "cgroup.subtree_control").write_text("cpu\n")
    with pytest.raises(ValueError, match="longer period"):
        CpuLimits(0.1, 5, proc)
    monkeypatch.setattr(Path, "mkdir", deny)
    with pytest.raises(ValueError, match="Permission denied; run as root"), CpuLimits(1, 9, proc):
        pass


@pytest.mark.parametrize(
    ("gets", "good", "valid"),
    [
        ({}, True, True),
        ({"ops_s": 349}, False, True),
        ({"wrong": 1}, False, True),
        ({"failed": 1}, False, True),
        ({"ops_s": 200, "generator_cores": 0.9}, True, False),
        ({"idle_share": 0.05}, True, False),
        ({"node_cores": [0.05, 0.08]}, True, False),
    ],
)
def test_the_goal_is_judged_only_if_the_nodes_were_the_limit(
    gets: dict, good: bool, valid: bool
) -> None:
    errors = {"failed": 0, "wrong": 0}
    small = errors | {"ops_s": 100, "generator_cores": 0.5, "idle_share": 0.2, "node_cores": [0.1]}
    large = small | {"ops_s": 350}
    rings = [
        {"checkout": "this", "nodes": 3, "put": [small], "get": [small], "check": errors},
        {"checkout": "this", "nodes": 12, "put": [large], "get": [large | gets], "check": errors},
    ]
    verdicts = growth.judge(rings, 0.1)
    assert (verdicts["good"], verdicts["valid"]) == (good, valid)


@pytest.mark.parametrize("goal", listing.GOALS, ids=lambda goal: goal.arguments)
def test_the_command_of_each_listed_goal_is_valid(goal: listing.Goal) -> None:
    assert arguments.parse(goal.arguments.split()).command in command.SUITES
    assert f"python -m bench {goal.arguments}" in listing.text()


@pytest.mark.net
@pytest.mark.slow
@pytest.mark.timeout(300)
def test_limited_rings_are_measured_and_plotted(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    words = f"scale --cap 0.2 --nodes 1,3 --keys 100 --seconds 1 --repeats 1 --out {tmp_path} --png"
    code = command.main(words.split())
    if code == command.USAGE and "cannot limit CPU time" in capsys.readouterr().err:
        pytest.skip("control groups are not available")
    result = json.loads((tmp_path / "result.json").read_text())
    assert (result["failed"], result["wrong"]) == (0, 0)
    assert all(ring["put"][0]["turns"] and ring["check"]["ok"] for ring in result["rings"])
    assert (tmp_path / "growth.png").exists()
